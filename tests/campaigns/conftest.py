"""A cluster for the files that need no special one."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.lab.clusters import cluster, owners_machines
from tests.lab.clusters.owners_machines import Site
from tests.lab.rig.lab import Lab


@pytest.fixture(scope="module")
def site(
    lab: Lab, request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Site]:
    """The machines in the file's `MACHINES`, or else three servers and a worker, ready."""
    addresses = getattr(request.module, "MACHINES", {**cluster.SERVERS, **cluster.WORKERS})
    with owners_machines.site(lab, tmp_path_factory.mktemp("owner")) as made:
        made.begin(addresses)
        yield made

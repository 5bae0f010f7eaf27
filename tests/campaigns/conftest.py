"""A cluster for the files that need no special one."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.lab.clusters import cluster, owners_machines
from tests.lab.clusters.owners_machines import Site
from tests.lab.rig.lab import Lab
from tests.lab.scenarios import volumes


@pytest.fixture(scope="module")
def site(
    lab: Lab, request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Site]:
    """The machines in the file's `MACHINES`, or else three servers and a worker, ready."""
    addresses = getattr(request.module, "MACHINES", {**cluster.SERVERS, **cluster.WORKERS})
    with owners_machines.site(lab, tmp_path_factory.mktemp("owner")) as made:
        made.begin(addresses)
        yield made


@pytest.fixture(scope="module")
def owner(lab, tmp_path_factory):
    """A laptop that has bootstrapped server1 and worker1. Files override this to add to it."""
    with volumes.owner(lab, tmp_path_factory.mktemp("laptop")) as made:
        made.rent({"server1": 11, "worker1": 21})
        made.laptop.must("nodeagent bootstrap demo machines.txt --open")
        yield made

"""Three servers and a worker, which know each other only by an A record."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.lab.clusters import servers_name
from tests.lab.clusters.owners_machines import Site
from tests.lab.rig.lab import Lab
from tests.lab.scenarios import backups


@pytest.fixture(scope="package")
def site(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with servers_name.site(lab, tmp_path_factory.mktemp("owner")) as made:
        yield made


@pytest.fixture(scope="package")
def stack(site: Site) -> None:
    """A stack whose `db` is on the worker. The drains come before it."""
    backups.deploy(site["server1"], "worker1")
    backups.wait_stack(site.all, "worker1")

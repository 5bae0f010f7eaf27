"""Three servers and a worker that know each other only by an SRV record."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.lab.clusters import cluster, owners_machines
from tests.lab.clusters.owners_machines import Site
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios.stolen_keys import Loot, search_worker

SRV = "_consul._tcp.names.lab"


@pytest.fixture(scope="package")
def site(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    hosts = {f"{name}.lab": [address] for name, address in cluster.SERVERS.items()}
    lab.dns(a=hosts, srv={SRV: [(name, 8301) for name in hosts]})
    with owners_machines.site(lab, tmp_path_factory.mktemp("owner"), join=[SRV]) as made:
        made.begin({**cluster.SERVERS, **cluster.WORKERS})
        yield made


@pytest.fixture(scope="module")
def loot(four: list[Machine]) -> Loot:
    """What root finds on the worker's disk."""
    return search_worker(four[-1])

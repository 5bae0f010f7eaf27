"""Three servers and a worker, and what root finds on the worker's disk."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.lab.clusters import cluster, owners_machines
from tests.lab.clusters.owners_machines import Site
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios.stolen_keys import Loot, search_worker


@pytest.fixture(scope="package")
def site(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with owners_machines.site(lab, tmp_path_factory.mktemp("owner")) as made:
        made.begin({**cluster.SERVERS, **cluster.WORKERS})
        yield made


@pytest.fixture(scope="module")
def loot(four: list[Machine]) -> Loot:
    return search_worker(four[-1])

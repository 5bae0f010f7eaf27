"""Three servers and a worker, and what root finds on the worker's disk."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.lab import (
    cluster,
    sites,
)
from tests.lab.lab import Lab, Machine
from tests.lab.sites import Site
from tests.lab.stolen_keys import Loot, search_worker


@pytest.fixture(scope="package")
def site(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with sites.site(lab, tmp_path_factory.mktemp("owner")) as made:
        made.begin({**cluster.SERVERS, **cluster.WORKERS})
        yield made


@pytest.fixture(scope="module")
def loot(four: list[Machine]) -> Loot:
    return search_worker(four[-1])

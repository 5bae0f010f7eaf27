"""A server and a worker, on which `diagnose` is asked from their first boot on."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.lab import (
    cluster,
    sites,
)
from tests.lab.diagnosis import be_well
from tests.lab.fault_table import PLACES
from tests.lab.lab import Lab
from tests.lab.looks import Looks, looking
from tests.lab.sites import Site


@pytest.fixture(scope="package")
def first_looks() -> list[Looks]:
    """What `diagnose` has said on each machine until it was well; `site` fills it in."""
    return []


@pytest.fixture(scope="package")
def site(
    lab: Lab, first_looks: list[Looks], tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Site]:
    with sites.site(lab, tmp_path_factory.mktemp("owner")) as made:
        made.user_data(PLACES)
        with looking(made.make(PLACES)) as looks:
            made.boot(made.all)
            cluster.wait_ready(made.all)
            for machine in made.all:
                be_well(machine, 180)
        first_looks[:] = looks
        yield made

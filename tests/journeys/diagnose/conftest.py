"""A server and a worker, on which `diagnose` is asked from their first boot on."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.lab.clusters import cluster, owners_machines
from tests.lab.clusters.owners_machines import Site
from tests.lab.faults.fault_table import ADDRESSES
from tests.lab.observers.diagnosis import wait_healthy
from tests.lab.observers.repeated_diagnosis import Looks, looking
from tests.lab.rig.lab import Lab


@pytest.fixture(scope="package")
def first_looks() -> list[Looks]:
    """What `diagnose` has said on each machine until it was well; `site` fills it in."""
    return []


@pytest.fixture(scope="package")
def site(
    lab: Lab, first_looks: list[Looks], tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Site]:
    with owners_machines.site(lab, tmp_path_factory.mktemp("owner")) as made:
        made.user_data(ADDRESSES)
        with looking(made.make(ADDRESSES)) as looks:
            made.boot(made.all)
            cluster.wait_ready(made.all)
            for machine in made.all:
                wait_healthy(machine, 180)
        first_looks[:] = looks
        yield made

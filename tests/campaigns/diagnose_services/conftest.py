"""Each file has a server and a worker of its own."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.lab.clusters import cluster, owners_machines
from tests.lab.faults.fault_table import ADDRESSES
from tests.lab.faults.trials import Pair
from tests.lab.observers.diagnosis import record_baseline
from tests.lab.rig import images
from tests.lab.rig.lab import Lab
from tests.lab.scenarios import volumes
from tests.lab.standins import registry

#: The tests remove their services with Docker's client. After a backup, `diagnose` would miss them.
NO_BACKUPS = {"every": "never"}


@pytest.fixture(scope="module")
def pair(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Pair]:
    """A server and a worker as tests/lab/faults/trials describes them, each with a baseline."""
    directory = tmp_path_factory.mktemp("owner")
    with (
        registry.started(lab, directory) as authority,
        owners_machines.site(lab, directory, backups=NO_BACKUPS) as site,
    ):
        registry.push(lab, images.box_archive(), f"{registry.ENDPOINT}/private:1")
        site.user_data(ADDRESSES)
        machines = site.make(ADDRESSES)
        for machine in machines:
            registry.trust(machine, authority)
        site.boot(machines)
        cluster.wait_ready(machines)
        for machine in machines:
            record_baseline(machine)
        yield Pair(*machines)


@pytest.fixture(scope="module")
def owner(lab, tmp_path_factory):
    with volumes.owner(lab, tmp_path_factory.mktemp("laptop")) as made:
        made.rent({"server1": 11, "worker1": 21})
        made.laptop.must("nodeagent bootstrap demo machines.txt --servers server1 --open")
        yield made

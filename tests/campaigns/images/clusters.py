"""The clusters of this campaign."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from pathlib import Path

from tests.lab.rig.lab import Lab
from tests.lab.scenarios import checkouts
from tests.lab.scenarios.volumes import Owner
from tests.lab.standins import laptop_docker

ONE_SERVER = {"server1": 11}
THREE_SERVERS = {"server1": 11, "server2": 12, "server3": 13}


@contextlib.contextmanager
def bootstrapped(
    lab: Lab,
    home: Path,
    machines: Mapping[str, int],
    *,
    has_storage: bool = False,
    has_containerds_store: bool = False,
) -> Iterator[Owner]:
    """Yield an owner whose laptop has Docker, and whose checkouts all find his cluster."""
    with checkouts.owner(lab, home, has_storage=has_storage) as owner:
        laptop = owner.laptop
        laptop.environment = {**laptop.environment, "NODEAGENT_CLUSTER": f"{home}/demo"}
        with laptop_docker.running(laptop, has_containerds_store=has_containerds_store):
            owner.rent(machines, stand_ins=())
            laptop.must("nodeagent bootstrap demo machines.txt --open")
            yield owner

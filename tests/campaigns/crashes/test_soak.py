"""Whatever happens in whatever order for minutes, or an hour: all is healthy afterwards."""

from __future__ import annotations

import os
import random
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.lab.clusters import five_nodes
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios.soak import ON_THE_HOST, Client, Soak, serve, wait_serving

SECONDS = float(os.environ.get("NODEAGENT_SOAK_S", "600"))
SEED = int(os.environ.get("NODEAGENT_SOAK_SEED", time.strftime("%Y%m%d")))
AFTERWARDS_S = 300


@pytest.fixture(scope="module")
def machines(lab: Lab) -> Iterator[list[Machine]]:
    try:
        made = five_nodes.make(lab)
        serve(lab, made, ON_THE_HOST)
        yield made
    finally:
        for name in five_nodes.NODES:
            if machine := lab.machines().get(name):
                machine.destroy()


def wait_one_container_each(machines: list[Machine]) -> None:
    """The Swarm replaces the task of a node that was down, and the old one takes 10 s to stop."""

    def has_one_each() -> bool | Waiting:
        running = {each.name: each.sh("docker ps --format {{.Names}}").split() for each in machines}
        return all(len(names) == 1 for names in running.values()) or Waiting(running)

    wait_until(has_one_each, 60, "one container on each node")


def test_nothing_is_lost_in_a_soak(lab: Lab, machines: list[Machine], tmp_path: Path) -> None:
    before = five_nodes.wait_whole(machines)
    event_log = five_nodes.EventLog()
    event_log.record(f"NODEAGENT_SOAK_SEED={SEED} NODEAGENT_SOAK_S={SECONDS:g}")
    soak = Soak(machines, random.Random(SEED), event_log.record)
    with Client(lab, machines, tmp_path / "end", SECONDS * 2 + 600) as client:
        soak.run(SECONDS)
        event_log.record("the end; now all is to be healthy again")
        assert five_nodes.wait_whole(machines, AFTERWARDS_S) == before
        wait_one_container_each(machines)
        wait_serving(lab, machines)
        event_log.record("all is healthy")
    print(f"{soak.count} events in {SECONDS:g} s; the client: {client.summary(event_log.began)}")
    assert client.said["asked"] > SECONDS
    assert client.said["turned"] > 0, "nobody was ever away for the client: the test sees nothing"

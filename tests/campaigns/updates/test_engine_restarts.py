"""An option changed in every node's spec at once: one Engine at a time, and the cluster serves.

At the end, the same cluster loses Consul's data.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.campaigns.updates.snapshots import assert_comes_back_from_a_snapshot
from tests.lab.clusters import cluster
from tests.lab.observers.elections import undisturbed
from tests.lab.observers.membership import wait_listed_ready
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios.rolling_restarts import (
    TWENTY,
    assert_one_at_a_time,
    set_spec,
    wait_applied,
)
from tests.lab.scenarios.soak import Client, serve

# A cluster in which every Engine is there: 26.1, 20.10.24, 28.5 and 20.10.5.
MIXED = {
    ("server-a", "10.10.0.71"): "trixie",
    ("server-b", "10.10.0.72"): "bookworm",
    ("server-c", "10.10.0.73"): "sid",
    ("worker-a", "10.10.0.81"): "classic",
    ("worker-b", "10.10.0.82"): "bookworm",
}


def mixed(lab: Lab) -> list[Machine]:
    join = cluster.servers_of(dict(MIXED.keys()))
    file = cluster.cluster_file(lab, join=join, **cluster.native_on(*MIXED.values()))
    return [
        machine
        for (name, address), flavour in MIXED.items()
        for machine in cluster.make(lab, file, {name: address}, flavour=flavour)
    ]


@pytest.fixture(scope="module")
def five(lab: Lab) -> Iterator[list[Machine]]:
    """Three servers and two workers, each with a container of a service that answers."""
    with cluster.ready(mixed(lab)) as machines:
        wait_listed_ready(machines[0], [machine.name for machine in machines])
        serve(lab, machines)
        yield machines


def test_one_engine_at_a_time_and_every_request_is_answered(
    lab: Lab, five: list[Machine], tmp_path: Path
) -> None:
    since = time.monotonic()
    with undisturbed(five), Client(lab, five, tmp_path / "end", 400) as client:
        set_spec(five, TWENTY)
        wait_applied(five, "20m")
    took_s = time.monotonic() - since
    found = assert_one_at_a_time(five, since)
    assert sorted(name for _, _, name in found) == sorted(machine.name for machine in five)
    longest = max(to - begin for begin, to, _ in found)
    print(f"five Engines in {took_s:.1f} s, one at a time, each away {longest:.1f} s at most")
    print(f"a client meanwhile: {client.summary(since)}")
    assert client.said["failed"] == 0
    assert client.said["asked"] > 100
    assert client.said["turned"] > 0, "nobody was ever away for the client: the test sees nothing"


def test_the_others_go_on_when_the_locks_holder_dies(five: list[Machine]) -> None:
    """Back to the first option; a worker loses power while it holds the lock."""
    set_spec(five, "")
    workers = {machine.name: machine for machine in five if machine.name.startswith("worker")}
    server = five[0]

    def holder() -> Machine | Waiting:
        lock = json.loads(cluster.ask_consul(server, "kv/nodeagent/demo/?recurse=true"))
        held = {each["Key"]: each for each in lock if each.get("Session")}
        found = held.get("nodeagent/demo/engine-restart")
        names = {machine.name for machine in five}
        node = json.loads(cluster.ask_consul(server, "session/list")) if found else []
        owner = next((s["Node"] for s in node if found and s["ID"] == found["Session"]), "")
        assert owner in names | {""}
        return workers.get(owner) or Waiting(owner or "nobody")

    victim = wait_until(holder, 240, "a worker to hold the lock")
    victim.kill()
    others = [machine for machine in five if machine is not victim]
    wait_applied(others, "10m")
    victim.boot()
    wait_applied(five, "10m")
    print(f"{victim.name} lost power while it held the lock; the others went on")


def test_a_snapshot_restores_what_all_servers_have_lost(five: list[Machine]) -> None:
    """The workers' tokens, too: nobody has to touch a worker."""
    assert_comes_back_from_a_snapshot(five)

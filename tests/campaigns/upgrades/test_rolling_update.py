"""A cluster of the last release brings itself to this one, with updates and services on."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.lab.clusters import cluster
from tests.lab.observers.discovery import passing, wait_listed
from tests.lab.observers.membership import assert_one_swarm, wait_listed_ready
from tests.lab.observers.units import engine_pid, restarts_of
from tests.lab.observers.updates import wait_due
from tests.lab.rig import releases
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios.release_updates import MAX_ROLLOUT_S, install_by_the_line, wait_one_build
from tests.lab.scenarios.soak import PORT, Client, serve

NODES = {
    "server-w1": "10.10.11.11",  # acts for the others, as the first by name
    "server-w2": "10.10.11.12",
    "server-w3": "10.10.11.13",
    "worker-w1": "10.10.11.21",
}


@pytest.fixture(scope="module")
def nodes(lab: Lab) -> Iterator[list[Machine]]:
    """Nodes of the last release that are to take new ones, with a service on each."""
    old = releases.of(releases.LAST)
    file = cluster.cluster_file(
        lab,
        join=cluster.servers_of(NODES),
        agent=releases.source(lab, old),
        updates={"window": "never", "packages": ["nodeagent"]},
    )
    with cluster.ready(cluster.make(lab, file, NODES)) as machines:
        wait_listed_ready(machines[0], NODES)
        serve(lab, machines)
        yield machines


def test_one_server_gets_a_release_by_hand_and_all_others_follow(
    lab: Lab, nodes: list[Machine], tmp_path: Path
) -> None:
    """While a server of the old release assigns the update slots, and after it."""
    assert {releases.version_on(machine) for machine in nodes} == {releases.LAST_VERSION}
    endpoints = [f"{machine.address}:{PORT}" for machine in nodes]
    wait_listed(nodes[0], passing("edge", *endpoints), 90)
    engines = {machine.name: (engine_pid(machine), restarts_of(machine)) for machine in nodes}
    began = time.monotonic()
    with Client(lab, nodes, tmp_path / "end", MAX_ROLLOUT_S) as client:
        version = install_by_the_line(lab, nodes[1])

        others = [machine for machine in nodes if machine is not nodes[1]]
        wait_due(others[0], others, f"nodeagent {releases.LAST_VERSION} to {version}")
        nodes[0].run("nodeagent", "update", "--now")
        wait_one_build(nodes[1], nodes)
    print(f"\nthree nodes in {time.monotonic() - began:.0f} s; a client: {client.summary(began)}")
    assert client.said["failed"] == client.said["turned"] == 0
    assert {m.name: (engine_pid(m), restarts_of(m)) for m in nodes} == engines
    assert_one_swarm(nodes)
    wait_listed(nodes[0], passing("edge", *endpoints), 90)

"""The nodes of the last release get this one, while a service answers on each."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.lab.clusters.owners_machines import Site
from tests.lab.observers.discovery import passing, wait_listed
from tests.lab.observers.membership import assert_one_swarm, wait_listed_ready
from tests.lab.observers.repeated_diagnosis import looking
from tests.lab.observers.units import engine_pid
from tests.lab.observers.updates import wait_due
from tests.lab.rig import releases
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios.release_updates import MAX_ROLLOUT_S, install_by_the_line, wait_one_build
from tests.lab.scenarios.soak import PORT, PUBLISHED, Client, serve


@pytest.fixture(scope="module")
def nodes(lab: Lab, site: Site) -> Iterator[list[Machine]]:
    wait_listed_ready(site.servers[0], site.machines)
    serve(lab, site.all, f"{PUBLISHED} --stop-signal KILL")
    yield site.all
    site.servers[0].sh("docker service rm edge", check=False)


def test_the_server_gets_a_release_by_hand_and_the_worker_follows(
    lab: Lab, nodes: list[Machine], tmp_path: Path
) -> None:
    """Both open what the last release has stored: the node's state, Consul's keys, a backup."""
    server, worker = nodes
    assert {releases.version_on(machine) for machine in nodes} == {releases.LAST_VERSION}
    listed = passing("edge", *(f"{machine.address}:{PORT}" for machine in nodes))
    wait_listed(server, listed, 90)
    backup = server.sh("nodeagent backup --now", timeout_s=120)
    engines = [engine_pid(machine) for machine in nodes]
    with Client(lab, nodes, tmp_path / "end", MAX_ROLLOUT_S) as client:
        version = install_by_the_line(lab, server)
        with looking([server], pause_s=8) as [looks]:
            wait_due(server, [worker], f"nodeagent {releases.LAST_VERSION} to {version}")
            server.run("nodeagent", "update", "--now")
            wait_one_build(server, nodes)
    assert client.said["failed"] == client.said["turned"] == 0
    assert looks.outcomes["ok"] > 0
    assert [message for message in looks.blamed if "BROKEN" in message] == []
    assert [engine_pid(machine) for machine in nodes] == engines
    assert_one_swarm(nodes)
    wait_listed(server, listed, 90)
    assert "1 service: edge" in server.sh(f"nodeagent backup {backup}")

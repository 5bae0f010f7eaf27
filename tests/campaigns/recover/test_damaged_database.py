"""The only server's Consul database is damaged, and the printed commands repair it."""

from __future__ import annotations

import functools
import json
import re
from collections.abc import Iterator
from typing import Any

import pytest

from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Machine
from tests.lab.scenarios import backups
from tests.lab.scenarios.recovery import printed_command, type_in

pytestmark = pytest.mark.usefixtures("whole_afterwards")
MACHINES = cluster.PAIR

#: Whichever it has: raft.db, or wal/wal-meta.db since Consul 1.20.
DATABASE = f"$(find {paths.CONSUL_DATA}/raft -name '*.db')"
OVERWRITE = f"dd if=/dev/zero of={DATABASE} bs=4096 count=4 conv=notrunc"


def findings(machine: Machine) -> list[dict[str, Any]]:
    """What `nodeagent diagnose` finds, the cause first."""
    said = machine.run("nodeagent", "diagnose", "--json", check=False, timeout_s=60).stdout
    return [check for check in json.loads(said)["checks"] if check["status"] in ("warn", "fail")]


def finds(machine: Machine, words: str) -> bool | Waiting:
    """Whether `nodeagent diagnose` finds something whose cause has these words."""
    causes = [finding["cause"] for finding in findings(machine)]
    return any(words in cause for cause in causes) or Waiting(causes)


@pytest.fixture
def stack(pair: list[Machine]) -> Iterator[None]:
    backups.deploy(pair[0], "worker1")
    backups.wait_stack(pair, "worker1")
    yield
    pair[0].sh("docker stack rm shop")


@pytest.mark.usefixtures("stack")
def test_the_printed_commands_repair_the_only_servers_damaged_consul_database(
    server: Machine, worker: Machine
) -> None:
    """Each command that is typed was printed."""
    swarm_id = cluster.swarm(server)["Cluster"]["ID"]
    tasks = [backups.container(machine, "web") for machine in (server, worker)]
    server.sh(f"systemctl stop {paths.CONSUL_UNIT}; {OVERWRITE}", timeout_s=60)
    server.run("systemctl", "start", paths.CONSUL_UNIT, check=False)

    def advice() -> str | Waiting:
        first = findings(server)[:1]
        commands = [command for finding in first for command in finding["look"]]
        return commands[0] if "nodeagent recover" in str(commands[:1]) else Waiting(first)

    advised = wait_until(advice, 60, "diagnose to name the database")
    without_laptop = server.sh(f"exec 2>&1; {advised}", check=False)
    assert without_laptop.endswith("run this on a server: sudo nodeagent recover")
    command = printed_command(server)
    assert command == "nodeagent recover --yes"
    said = type_in(server, command)
    assert f"Next, on each worker that is not ready: sudo rm {paths.NODE_TOKEN}" in said
    assert cluster.swarm(server)["Cluster"]["ID"] == swarm_id

    def way_back() -> str | Waiting:
        message = str(cluster.status(server).get("sentence"))
        named = re.search("tokens: worker1; .*on each of them: (.+)$", message)
        return named[1] if named else Waiting(message)

    printed = wait_until(way_back, 120, "the server to name its worker")
    wait_until(functools.partial(finds, server, "lost its data"), 60, "diagnose there")
    # Its Consul caches for 30 s that there was a token.
    wait_until(functools.partial(finds, worker, "lost all its data"), 90, "diagnose here")
    worker.sh(printed)
    cluster.wait_ready([server, worker])
    assert [backups.container(machine, "web") for machine in (server, worker)] == tasks
    assert sorted(cluster.swarm_nodes(server)) == ["server1", "worker1"]

    def is_whole() -> bool | Waiting:
        message = str(cluster.status(server).get("sentence"))
        return "Consul has lost" not in message or Waiting(message)

    wait_until(is_whole, 60, "the server to see that its worker is back")

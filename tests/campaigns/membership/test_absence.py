"""A worker returns after it has missed a key rotation, and after it was removed."""

from __future__ import annotations

import json
import re

import pytest

from nodeagent.laptop import user_data
from tests.lab.clusters import cluster
from tests.lab.observers.membership import no_trace
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Machine
from tests.lab.rig.pages import printed

pytestmark = pytest.mark.usefixtures("whole_afterwards")
MACHINES = cluster.PAIR

ASK_FOR_TOKEN = "; (rm [^,]*), and it asks for another"


def wait_blocked(machine: Machine, step: str) -> str:
    def message() -> str | Waiting:
        said = str(cluster.status(machine).get("sentence"))
        return said if said.startswith(f"blocked at {step}: ") else Waiting(said)

    return wait_until(message, 180, f"{machine.name} to say what is wrong")


def follow(machine: Machine, step: str, command: str) -> None:
    """Type what a node says once it is blocked at this step: the group in the pattern `command`."""
    message = wait_blocked(machine, step)
    found = re.search(command, message)
    assert found, message
    machine.sh(found[1], timeout_s=120)


def test_a_worker_that_was_off_while_keys_were_rotated_is_told_how_to_get_them(
    server: Machine, worker: Machine
) -> None:
    """Its last boot is still to be seen then."""
    [first_boot] = json.loads(worker.sh("nodeagent timeline --json"))["boots"]
    worker.kill()

    def is_missed() -> bool | Waiting:
        members = server.sh("nodeagent consul members")
        return "failed" in members or Waiting(members)

    wait_until(is_missed, 90, "Consul to miss the worker")
    for keys in ("gossip", "tokens", "ca"):
        server.run("nodeagent", "secrets", "rotate", keys, "--without", worker.name, timeout_s=120)
    worker.boot()
    assert "nodeagent install --secrets FILE" in wait_blocked(worker, "quorum")
    files = user_data.parse_files(server.sh("nodeagent user-data --role worker"))
    [keys_file] = [file for file in files if file.path.endswith("/secrets.json")]
    worker.write("/root/new.json", keys_file.text, 0o600)
    worker.sh(printed("security.md", "install --secrets", {"FILE": "/root/new.json"}))
    follow(worker, "secrets", "while this node was away: (.*)")
    follow(worker, "quorum", ASK_FOR_TOKEN)
    cluster.wait_ready([server, worker])
    assert json.loads(worker.sh("nodeagent timeline --json --boot 1"))["boots"] == [first_boot]


def test_a_removed_machine_that_is_switched_on_joins_again(
    server: Machine, worker: Machine
) -> None:
    cluster.edit_spec(server, reaper={"after": "10s"})
    worker.kill()
    wait_until(lambda: no_trace(server, worker.name), 300, "it to be removed")
    cluster.edit_spec(server, reaper=None)
    worker.boot()
    follow(worker, "quorum", ASK_FOR_TOKEN)
    cluster.wait_ready([server, worker])
    assert cluster.swarm_nodes(server)[worker.name]["ID"] == cluster.swarm(worker)["NodeID"]

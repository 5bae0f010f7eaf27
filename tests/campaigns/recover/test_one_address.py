"""A server comes back at another private address, and the owner types what is printed."""

from __future__ import annotations

import json
import re
from typing import Any

import pytest

from nodeagent.core.errors import Exit
from tests.campaigns.recover.conftest import RECOVER, Owner
from tests.campaigns.recover.test_addresses import NETWORK
from tests.lab.clusters import cluster
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Machine
from tests.lab.scenarios import backups

ROWS = "first\nsecond\n"


def create(owner: Owner, servers: int) -> None:
    """Add a service that has rows in a volume on server1."""
    owner.create(servers, address="10.10.0.0/24")
    owner["server1"].sh(
        f"docker run --rm -v rows:/rows {cluster.BOX_IMAGE} sh -c 'printf \"{ROWS}\" >/rows/all'; "
        "docker service create --detach --no-resolve-image --name rows --stop-signal SIGKILL "
        "--constraint node.hostname==server1 --mount source=rows,target=/rows "
        f"{cluster.BOX_IMAGE} httpd -f",
        timeout_s=60,
    )
    wait_rows(owner)


def wait_rows(owner: Owner) -> None:
    def are_served() -> bool | Waiting:
        read = "docker exec $(docker ps -q --filter name=rows.) cat /rows/all"
        rows = owner["server1"].sh(read, check=False)
        return rows.split() == ROWS.split() or Waiting(rows)

    wait_until(are_served, 120, "the service to have its rows")


def move(*machines: Machine) -> None:
    for machine in machines:
        machine.sh(f"sed -i s/^Address=10.10.0./Address=10.10.0.1/ {NETWORK}")
        machine.address = machine.address.replace("10.10.0.", "10.10.0.1")
        machine.reboot(120)
    for machine in machines:
        machine.wait_booted(120)


def first_failure(owner: Owner) -> dict[str, Any]:
    def report() -> dict[str, Any] | Waiting:
        owner.laptop.type("nodeagent diagnose demo --json >diagnosis.json")
        found = json.loads((owner.laptop.home / "diagnosis.json").read_text())
        is_broken = found["verdict"]["outcome"] == "fail"
        return dict(found["findings"][0]) if is_broken else Waiting(found["verdict"])

    return wait_until(report, 180, "diagnose to report a failure", pause_s=5)


@pytest.mark.parametrize(
    ("servers", "moved"), [(1, 1), (3, 2)], ids=["only-server", "two-of-three"]
)
def test_the_first_finding_brings_everything_back(owner: Owner, servers: int, moved: int) -> None:
    create(owner, servers)
    if servers > moved:  # one alone sees that the others have the Swarm, and joins them again
        former_id = owner.node_ids()["server3"]
        move(owner["server3"])
        cluster.wait_ready(owner.all)
        assert owner.node_ids()["server3"] != former_id
    move(*owner.all[:moved])
    finding = first_failure(owner)
    assert finding["check"] == "swarm.address", finding
    if servers == 1:
        backups.wait_said(owner["server1"], "nodeagent status", RECOVER)
        refused = owner["server1"].run(
            "nodeagent", "recover", "--yes", "--rejoin", check=False, timeout_s=120
        )
        assert (refused.returncode, RECOVER in refused.stderr) == (Exit.BLOCKED, True), refused
    [fix] = finding["fix"]
    plan = owner.laptop.type(fix)  # without a terminal to confirm on, it prints the next command
    [command] = re.findall(rf"{RECOVER} .*--yes", plan)
    owner.laptop.must(command)
    owner.assert_whole()
    wait_rows(owner)
    assert owner.owners_key() == "kept"

"""What has to hold while the disk with a service's directory is not mounted."""

from __future__ import annotations

import json
from typing import Any

from tests.lab.rig.data_disks import Disk
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.scenarios.bind_mounts import Stack, refusal
from tests.lab.scenarios.volumes import Owner

RECORDS = "/var/lib/nodeagent/volumes/disks"


def wait_recorded(disk: Disk) -> None:
    """Wait until the agent knows that a task has a directory on this disk."""
    search = f"grep -rl {disk.mount_point} {RECORDS}"
    wait_until(lambda: disk.machine.sh(search), 60, f"a record of {disk.mount_point}")


def wait_fault(owner: Owner, disk: Disk) -> str:
    """Return the sentence of the one fault of the data, once `status` fails because of it."""

    def sentence() -> str | Waiting:
        code, status = _ask(owner, "status")
        faults = status["data_faults"] or []
        if len(faults) != 1 or disk.mount_point not in faults[0]["sentence"]:
            return Waiting(faults)
        assert code != 0
        return str(faults[0]["sentence"])

    return wait_until(sentence, 120, "status to report the disk", pause_s=1)


def wait_no_fault(owner: Owner) -> None:
    def has_none() -> bool | Waiting:
        faults = _ask(owner, "status")[1]["data_faults"]
        return faults == [] or Waiting(faults)

    wait_until(has_none, 120, "no fault of the data", pause_s=1)


def check_fault(stack: Stack, disk: Disk, earlier: set[str]) -> dict[str, Any]:
    """Check each command, and return the finding of `diagnose`.

    `earlier` are the `started_containers` from the time when the disk was mounted.
    """
    owner, node = stack.owner, disk.machine
    assert not disk.is_mounted
    sentence = wait_fault(owner, disk)
    code, diagnosis = _ask(owner, "diagnose")
    [finding] = [each for each in diagnosis["findings"] if each["cause"] == sentence]
    assert (code != 0, finding["status"]) == (True, "fail")

    snapshots = _snapshots(stack)
    assert not owner.laptop.type("nodeagent backup demo --now").endswith("exit 0")
    assert _snapshots(stack) == snapshots
    assert disk.mount_point in refusal(owner, stack.command)

    # By now, the Swarm has had many times its restart delay to start a task.
    assert stack.started_containers(node) <= earlier
    assert node.sh(f"find {disk.mount_point}/ -type f || :") == ""
    return dict(finding)


def _ask(owner: Owner, command: str) -> tuple[int, dict[str, Any]]:
    said = owner.laptop.type(f"nodeagent {command} demo --json 2>/dev/null")
    text, _, code = said.rpartition("exit ")
    return int(code), json.loads(text)


def _snapshots(stack: Stack) -> set[str]:
    stored = [each for each in stack.owner.stored()["volumes"] if each["name"] == stack.source]
    return {backup["snapshot"] for each in stored for backup in each["backups"]}

"""Waits for the updates of nodes: until they are due, are made, or have stopped."""

from __future__ import annotations

import json
from typing import Any

from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.rig.host import LabError, Waiting, wait_until
from tests.lab.rig.lab import Machine
from tests.lab.standins import repositories

ALL_S = 1500  # the time-out of all; see what the test prints


def wait_due(server: Machine, machines: list[Machine], *updates: str) -> None:
    """Have each of them look for updates, until the servers know that these are due there."""

    def is_told() -> bool | Waiting:
        text = server.run("nodeagent", "update", timeout_s=120).stdout
        missing = {machine.name for machine in machines}
        for line in text.replace("\n  ", " ").splitlines():
            names, _, due = line.partition(": ")
            if all(update in due for update in updates):
                missing -= set(names.split(", "))
        return not missing or Waiting(text)

    for machine in machines:
        machine.run("systemctl", "start", paths.UPDATE_UNIT, timeout_s=120)
    wait_until(is_told, 90, f"all nodes to have {updates} due")


def wait_updated(machines: list[Machine], version: str) -> None:
    """Wait until all have this "kernel", and no node has the update slot.

    Only files are read: a program that is started while its machine goes down holds that up.
    """
    installed = f"Package: {repositories.KERNEL}\nStatus: install ok installed\n"

    def is_updated() -> bool | Waiting:
        late = {}
        for machine in machines:
            try:
                packages = cluster.inside(machine, "/var/lib/dpkg/status").read_text("utf-8")
                message = cluster.status(machine)["steps"]["updates"]["sentence"]
            except (LabError, OSError, KeyError) as error:  # it is being rebooted
                late[machine.name] = str(error)[-100:]
                continue
            package = packages.partition(installed)[2].partition("\n\n")[0]
            if f"\nVersion: {version}\n" not in f"{package}\n" or message != "none is due here":
                late[machine.name] = message
        return not late or Waiting(late)

    wait_until(is_updated, ALL_S, f"{repositories.KERNEL} {version} on all nodes")
    cluster.wait_ready(machines)


def wait_stopped(machines: list[Machine], why: str) -> None:
    """Wait until all nodes say that updates have stopped, and why."""

    def is_told() -> bool | Waiting:
        messages = {machine.name: cluster.status(machine)["sentence"] for machine in machines}
        told = [f"updates have stopped: {why}" in text for text in messages.values()]
        return all(told) or Waiting(messages)

    wait_until(is_told, 300, "all nodes to say why")


def version(machine: Machine, package: str) -> str:
    return machine.sh(f"dpkg-query --show --showformat '${{Version}}' {package}")


def update_slot(server: Machine) -> dict[str, Any]:
    """What the servers have written of update slots; there is nothing before the first one."""
    text = server.sh("nodeagent consul kv get nodeagent/demo/worker/updates", check=False)
    return dict(json.loads(text or '{"number": 0}'))


def wait_slot_released(server: Machine, after: int) -> None:
    def is_over() -> bool | Waiting:
        now = update_slot(server)
        return (now["number"] > after and not now["node"]) or Waiting(now)

    wait_until(is_over, 300, "an update slot to be released")

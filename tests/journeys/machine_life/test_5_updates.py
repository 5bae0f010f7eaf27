"""What docs/updates.md says of updates, alongside Debian's other updaters."""

from __future__ import annotations

import time
from typing import Any

import pytest
import yaml

from nodeagent.core import paths
from nodeagent.core.errors import Exit
from tests.lab.clusters import cluster
from tests.lab.observers.updates import update_slot, version, wait_due, wait_slot_released
from tests.lab.rig.lab import Machine
from tests.lab.rig.pages import printed
from tests.lab.standins.repositories import LIBRARY


def set_updates(machines: list[Machine], updates: dict[str, Any] | None) -> None:
    for machine in machines:
        cluster.edit_spec(machine, updates=updates)
    cluster.wait_ready(machines)


def of_the_page(**changes: object) -> dict[str, Any]:
    return {**yaml.safe_load(printed("updates.md", "window: Sat"))["updates"], **changes}


def this_hour() -> str:
    """A window that opened a quarter of an hour ago, in UTC."""
    begin, end = (time.gmtime(time.time() + seconds) for seconds in (-900, 2700))
    return time.strftime("%a %H:%M-", begin) + time.strftime("%H:%M", end)


def unattended(machine: Machine) -> str:
    """What unattended-upgrades would install."""
    machine.sh("apt-get --quiet update", timeout_s=60)
    said = machine.sh("unattended-upgrade --dry-run --verbose 2>&1", check=False, timeout_s=180)
    return said.partition("Packages that will be upgraded: ")[2].partition("\n")[0]


def restarted_by_needrestart(machine: Machine) -> str:
    """What it says that it would do, once containerd and journald were replaced."""
    machine.sh(
        "for p in /usr/bin/containerd /usr/lib/systemd/systemd-journald; do "
        "cp -a $p $p.new; mv $p.new $p; done"
    )
    said = machine.sh("needrestart -l -r l -m a 2>&1", timeout_s=60)
    return said.partition("Services to be restarted:")[2].partition("\n\n")[0]


def test_without_updates_in_the_spec_nothing_is_updated(pair: list[Machine]) -> None:
    worker = pair[1]
    refused = worker.run("nodeagent", "update", check=False)
    assert (refused.returncode, "asks for no updates" in refused.stderr) == (Exit.BLOCKED, True)
    assert "Starting" not in worker.journal(paths.UPDATE_UNIT)
    assert "runc" in unattended(worker).split()
    assert "containerd.service" in restarted_by_needrestart(worker)


def test_other_updaters_leave_the_engine_alone(pair: list[Machine]) -> None:
    worker = pair[1]
    set_updates(pair, of_the_page(window="never"))
    wait_due(pair[0], pair, LIBRARY)
    upgraded = unattended(worker).split()
    assert LIBRARY in upgraded
    assert not {"docker.io", "containerd", "runc"} & set(upgraded)
    restarted = restarted_by_needrestart(worker)
    assert "journald" in restarted
    assert "containerd.service" not in restarted


def test_another_major_version_of_the_engine_is_only_named(pair: list[Machine]) -> None:
    set_updates(pair, of_the_page(window="never"))
    said = " ".join(pair[1].sh(printed("updates.md", "# look now").splitlines()[0]).split())
    due, _, held = said.partition("worker1 goes without: ")
    assert "docker.io" not in due
    assert "docker.io 28." in held
    assert "is another major version (for it: updates.engine)" in held


def test_in_the_window_the_worker_is_updated_and_the_only_server_is_not(
    pair: list[Machine],
) -> None:
    """No reboot, as the spec says; the worker is paused again, and its own container has stayed."""
    server, worker = pair
    server.sh(f"docker node update --availability pause {worker.name}")
    worker.sh(f"docker run --detach --restart always --name own {cluster.BOX_IMAGE} sleep 9999")
    boot = worker.read(str(paths.BOOT_ID))
    set_updates(pair, of_the_page(window=this_hour(), packages=["security"], reboot="never"))
    wait_slot_released(server, 0)
    assert (version(server, LIBRARY), version(worker, LIBRARY)) == ("1", "2")
    assert f"drain {worker.name}" in server.journal("nodeagent")
    assert cluster.swarm_nodes(server)[worker.name]["Availability"] == "Pause"
    assert worker.sh("docker ps --format {{.Names}}") == "own"
    assert worker.read(str(paths.BOOT_ID)) == boot
    assert "to begin now:" in server.sh("nodeagent update", timeout_s=120)
    assert update_slot(server)["node"] == ""
    server.sh(f"docker node update --availability active {worker.name}")


@pytest.mark.ends_cluster
def test_the_files_for_other_updaters_go_with_the_key_and_with_a_reset(worker: Machine) -> None:
    set_updates([worker], {"window": "never"})
    files = [printed("updates.md", name) for name in ("apt.conf.d", "needrestart/conf.d")]
    find = f"ls {' '.join(files)} 2>/dev/null || :"
    assert worker.sh(find).split() == files
    set_updates([worker], None)
    assert worker.sh(find) == ""
    set_updates([worker], {"window": "never"})
    assert worker.sh(find).split() == files
    worker.sh("nodeagent leave; nodeagent reset", timeout_s=240)
    assert worker.sh(find) == ""

"""What docs/operations.md says of a server and a worker, beside Debian's other updaters.

The tests go on from one another: the spec gets `updates`, and loses them in the end.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from nodeagent import paths
from nodeagent.errors import Exit
from tests.lab import cluster, images, repositories
from tests.lab.host import Waiting, wait_until
from tests.lab.lab import Lab, Machine
from tests.lab.pages import printed
from tests.lab.repositories import SECURITY
from tests.lab.test_updates import wait_due, wait_stopped

NODES = {"server-t": "10.10.7.31", "worker-t": "10.10.7.32"}
#: Each with what it needs in Debian 13.
UNATTENDED_UPGRADES = (
    *("unattended-upgrades", "xz-utils", "distro-info-data", "libatomic1", "libglib2.0-0t64"),
    *("python-apt-common", "python3-apt", "python3-dbus", "python3-distro-info"),
)
NEEDRESTART = (
    *("needrestart", "gettext-base", "perl", "perl-modules-5.40", "libperl5.40", "libgdbm6t64"),
    *("libgdbm-compat4t64", "libintl-perl", "libmodule-find-perl", "libterm-readkey-perl"),
    *("libproc-processtable-perl", "libsort-naturally-perl"),
)
LIBRARY = "libshop"
ASKS_FOR_REBOOT = f"#!/bin/sh\ntouch {paths.REBOOT_REQUIRED}\n"
IN_ZONE = "[Manager]\nDefaultEnvironment=TZ="
ALL_SOURCES = "/etc/apt/apt.conf.d/60owner"


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("source")


@pytest.fixture(scope="module")
def pair(lab: Lab, source: Path) -> Iterator[list[Machine]]:
    """Their sources have a security update and a newer Engine; their clocks show other hours."""
    file = cluster.cluster_file(lab, servers=1, join=cluster.servers_of(NODES))
    machines = cluster.make(lab, file, NODES)
    urls = (
        repositories.publish(lab, source, SECURITY, "2", ASKS_FOR_REBOOT, LIBRARY),
        repositories.newer_engine(lab),
    )
    for machine, zone in zip(machines, ("WEST+11", "EAST-13"), strict=True):
        repositories.use(machine, source, *urls, name=LIBRARY)
        machine.write("/etc/systemd/system.conf.d/zone.conf", f"{IN_ZONE}{zone}\n")
    repositories.install(machines[1], UNATTENDED_UPGRADES, NEEDRESTART)
    machines[1].write(ALL_SOURCES, 'Unattended-Upgrade::Origins-Pattern { "origin=*"; };\n')
    with cluster.ready(machines):
        machines[1].sh(f"curl -sSf {lab.serve(images.box_archive())} | docker load", timeout_s=60)
        yield machines


def set_updates(machines: list[Machine], updates: dict[str, Any] | None) -> None:
    for machine in machines:
        spec = yaml.safe_load(machine.read(str(paths.SPEC)))
        spec.pop("updates", None)
        if updates:
            spec["updates"] = updates
        machine.write(str(paths.SPEC), yaml.safe_dump(spec), 0o600)
        machine.run("systemctl", "restart", "nodeagent")
    cluster.wait_ready(machines)


def of_the_page(**changes: object) -> dict[str, Any]:
    return {**yaml.safe_load(printed("operations.md", "window: Sat"))["updates"], **changes}


def this_hour() -> str:
    """A window that opened a quarter of an hour ago, in UTC."""
    begin, end = (time.gmtime(time.time() + seconds) for seconds in (-900, 2700))
    return time.strftime("%a %H:%M-", begin) + time.strftime("%H:%M", end)


def version(machine: Machine, package: str) -> str:
    return machine.sh(f"dpkg-query --show --showformat '${{Version}}' {package}")


def turn(server: Machine) -> dict[str, Any]:
    """What the servers have written of turns; there is nothing before the first one."""
    text = server.sh("nodeagent consul kv get nodeagent/demo/worker/updates", check=False)
    return dict(json.loads(text or '{"number": 0}'))


def wait_turn_over(server: Machine, after: int) -> None:
    def is_over() -> bool | Waiting:
        now = turn(server)
        return (now["number"] > after and not now["node"]) or Waiting(now)

    wait_until(is_over, 300, "a turn to be over")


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


def test_without_updates_in_the_spec_nothing_is_done(pair: list[Machine]) -> None:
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
    said = " ".join(pair[1].sh(printed("operations.md", "# look now").splitlines()[0]).split())
    due, _, held = said.partition("worker-t goes without: ")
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
    wait_turn_over(server, 0)
    assert (version(server, LIBRARY), version(worker, LIBRARY)) == ("1", "2")
    assert f"drain {worker.name}" in server.journal("nodeagent")
    assert cluster.swarm_nodes(server)[worker.name]["Availability"] == "Pause"
    assert worker.sh("docker ps --format {{.Names}}") == "own"
    assert worker.read(str(paths.BOOT_ID)) == boot
    assert "to begin now:" in server.sh("nodeagent update", timeout_s=120)
    assert turn(server)["node"] == ""


def test_a_worker_asks_for_its_own_and_is_late(pair: list[Machine]) -> None:
    """Its package has asked for a reboot, from which it does not come back for an hour."""
    server, worker = pair
    boot, before = worker.read(str(paths.BOOT_ID)), turn(server)["number"]
    cluster.drive(server, "/srv/later")
    server.write("/run/hours", "0")
    set_updates(pair, {"window": "never"})
    leader = worker.leader
    worker.sh("systemctl disable --quiet nodeagent; nodeagent update --now", timeout_s=120)
    wait_until(lambda: not Path(f"/proc/{leader}").exists(), 300, "it to go down")
    worker.wait_booted(120)
    assert worker.read(str(paths.BOOT_ID)) != boot
    server.write("/run/hours", "1")
    wait_stopped([server], f"{worker.name} has not come back from its update")
    worker.sh("systemctl enable --quiet --now nodeagent")
    wait_turn_over(server, before)
    server.sh(cluster.DRIVE_NO_MORE)
    cluster.wait_ready(pair)
    assert "updates have stopped" not in cluster.status(server)["sentence"]
    assert version(server, LIBRARY) == "1"


def test_nobody_gets_a_turn_while_a_node_is_away(pair: list[Machine]) -> None:
    server, worker = pair
    set_updates(pair, {"window": "never", "reboot": "never"})
    before = turn(server)
    worker.cut()
    try:
        wait_until(lambda: "failed" in server.sh("nodeagent consul members"), 90, "its absence")
        server.sh("nodeagent update --now")

        def has_looked() -> bool | Waiting:
            report = json.loads(cluster.consul_kv(server, f"nodes/{server.name}/updates"))
            return report["look"] > before["look"] or Waiting(report)

        wait_until(has_looked, 120, "the server to have looked")
        server.run("nodeagent", "apply", timeout_s=60)  # a round that would give the turn
        assert turn(server)["number"] == before["number"]
    finally:
        worker.heal()
    wait_turn_over(server, before["number"])
    assert version(server, LIBRARY) == "2"


def test_with_updates_the_two_files_go(pair: list[Machine]) -> None:
    worker = pair[1]
    files = [printed("operations.md", name) for name in ("apt.conf.d", "needrestart/conf.d")]
    find = f"ls {' '.join(files)} 2>/dev/null || :"
    assert worker.sh(find).split() == files
    set_updates([worker], None)
    assert worker.sh(find) == ""
    set_updates([worker], {"window": "never"})
    assert worker.sh(find).split() == files
    worker.sh("nodeagent leave; nodeagent reset", timeout_s=240)
    assert worker.sh(find) == ""

"""`diagnose` answers whatever hangs, and leaves nothing changed; on a real machine."""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Iterator
from typing import Any

import pytest

from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.observers.diagnosis import paused, record_baseline
from tests.lab.observers.units import engine_pid
from tests.lab.rig.lab import Machine

UNITS = f"{paths.AGENT_UNIT} docker.socket {paths.ENGINE_UNIT} {paths.CONSUL_UNIT}"


@pytest.fixture
def node(server: Machine) -> Iterator[Machine]:
    """The server, paused, so that its agent does not repair what is done to it."""
    record_baseline(server)  # without a baseline, no active probe runs
    with paused(server):
        yield server


def ask(machine: Machine, *around: str) -> dict[str, Any]:
    done = machine.run(*around, "nodeagent", "diagnose", "--json", check=False, timeout_s=60)
    assert "Traceback" not in done.stdout + done.stderr, done.stderr
    said = dict(json.loads(done.stdout))
    assert not [row for row in said["checks"] if row["status"] == "crash"], said
    assert not [why for why in said["unknown"].values() if why.startswith("bug")], said
    return said


def test_diagnose_answers_with_everything_hung(node: Machine) -> None:
    pids = f"{cluster.consul_pid(node)} {engine_pid(node)}"
    node.sh(f"kill -STOP {pids}")
    try:
        assert ask(node)["verdict"]["outcome"] == "fail"
    finally:
        node.sh(f"kill -CONT {pids}")


def test_diagnose_answers_without_root(node: Machine) -> None:
    said = ask(node, "setpriv", "--reuid=65534", "--regid=65534", "--clear-groups", "--")
    assert said["verdict"]["outcome"] in ("incomplete", "ok")
    assert "run.root" in {row["id"] for row in said["checks"] if row["status"] == "info"}


@contextlib.contextmanager
def all_stopped(machine: Machine) -> Iterator[None]:
    machine.run("systemctl", "stop", *UNITS.split(), timeout_s=120)
    try:
        yield
    finally:
        machine.run("systemctl", "start", *reversed(UNITS.split()), timeout_s=120)


def test_with_everything_stopped_diagnose_changes_nothing(node: Machine) -> None:
    """No file, no process, and no unit that a socket would have started."""
    with all_stopped(node):
        # This unit compiles the program at some time. Until then, bytecode is missing.
        node.run("systemctl", "stop", paths.BASELINE_UNIT, check=False)
        node.sh(f"find {paths.PROGRAM} -path '*/cryptography/hazmat/backends/*.pyc' -delete")
        stamp = "/run/before-diagnose"
        node.sh(f"touch {stamp}")
        processes = "ps -eo pid,comm --no-headers | grep -v -e 'ps$' -e 'kworker' -e 'nsenter'"
        before = set(node.sh(processes).splitlines())
        assert ask(node)["verdict"]["outcome"] == "fail"
        after = set(node.sh(processes).splitlines())
        changed = node.sh(
            f"find / -xdev -newer {stamp} -not -path '/proc/*' -not -path '*/log/journal/*' "
            "-not -path '/tmp*' -not -type d; "
            f"find /run /var/lib/docker -newer {stamp} -not -path '*journal*' "
            "-not -path '*/exec/containerd/*' -not -type d"
        ).splitlines()
        assert [path for path in changed if not re.search(r"/run/systemd/|/run/udev", path)] == []
        started = {line.split(maxsplit=1)[1] for line in after - before}
        assert not started & {"dockerd", "consul", "containerd", "nodeagent"}
        for unit in UNITS.split():
            state = node.run("systemctl", "is-active", unit, check=False).stdout.strip()
            assert state in ("inactive", "failed"), unit

"""A cluster's directory whose machines are in memory, and answer commands from tables."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from nodeagent.core import paths
from nodeagent.core.errors import LoginError
from nodeagent.laptop.machines import machine_list
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.machine.ssh.login import RemoteResult
from tests.unit.fakes import FakeClock
from tests.unit.laptop.fake_ssh import FakeSsh

ADDRESSES = {
    "server1": "10.10.0.11",
    "server2": "10.10.0.12",
    "server3": "10.10.0.13",
    "worker1": "10.10.0.21",
}
NAMES_BY_LOGIN = {f"192.0.2.{address[-2:]}": name for name, address in ADDRESSES.items()}
STATUS = "status --cluster --json"

Answer = RemoteResult | Exception | Callable[[], RemoteResult]


def printed(data: Any, exit_code: int = 0) -> RemoteResult:
    return RemoteResult(exit_code, json.dumps(data), "")


def cluster_status(**states: str | None) -> RemoteResult:
    """Return the output of `status --cluster --json`; a node whose state is None is left out."""
    nodes = []
    for name, state in (dict.fromkeys(ADDRESSES, "ready") | states).items():
        if state is not None:
            node = {"name": name, "address": ADDRESSES.get(name, "10.10.0.99"), "role": name[:6]}
            nodes.append(
                {**node, "version": "0.7.0", "state": state, "sentence": state, "is_old": False}
            )
    summary = f"{len(nodes)} nodes"
    return printed({"schema_version": 1, "sentence": summary, "nodes": nodes, "services": []})


class Machines(FakeSsh):
    """Takes the place of SshClient. A command that no table has fails the test."""

    def __init__(self) -> None:
        self.clock = FakeClock()
        self.off: set[str] = set()
        self.answers: dict[str, Answer] = {STATUS: cluster_status()}  # of all, by arguments
        self.own_answers: dict[tuple[str, str], Answer] = {}  # by name and arguments
        self.hostnames: dict[str, str] = {}  # by the name, where another machine answers
        self.swarm: dict[str, Any] = {}  # nodes, services and tasks, as the Engine lists them
        self.calls: list[tuple[str, str]] = []
        self.sessions: list[tuple[str, tuple[str, ...]]] = []
        self.stdin = b""

    def log_in(self, machine, _call):
        if NAMES_BY_LOGIN[machine] in self.off:
            cause = f"ssh: connect to host {machine} port 22: Connection timed out"
            raise LoginError("log in to", machine, cause)
        return NAMES_BY_LOGIN[machine]

    def swarm_listing(self, _name, _about=()):
        return self.swarm

    cluster_state = swarm_with_releases = swarm_listing

    def storage(self, _name):
        return {}

    def ask_consul(self, _name, path, _body):
        assert path == "txn?consistent"
        return {"status": 200, "body": '{"Results": null}'}  # no key exists

    def identity(self, name):
        return {"hostname": self.hostnames.get(name, name), "spec": "cluster: demo"}

    def become(self, name, command):
        """A command of nodeagent is in the tables without the program, and a file by its path."""
        command = command[2:] if command[0] == "env" else command
        is_omitted = command[0] in (str(paths.LAUNCHER), "cat")
        return self.run_nodeagent(name, command[is_omitted:])

    def file_size(self, name, path):
        return len(self.run_nodeagent(name, [path]).output)

    def run_nodeagent(self, name, words, stdin=b""):
        command = " ".join(words)
        self.calls.append((name, command))
        self.stdin += stdin
        answer = self.own_answers.get((name, command)) or self.answers[command]
        if isinstance(answer, Exception):
            raise answer
        return answer if isinstance(answer, RemoteResult) else answer()

    def interact(self, machine: str, *arguments: str, has_terminal: bool) -> int:
        assert not has_terminal
        self.sessions.append((NAMES_BY_LOGIN[machine], arguments))
        return 42

    def asked_for(self, command: str) -> list[str]:
        return [name for name, asked in self.calls if asked == command]


@pytest.fixture
def machines(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machines:
    """The machines of `demo`, which is in the current directory of a computer that is no node."""
    targets = [
        Target(name, login, ADDRESSES[name], "server" if "server" in name else "worker")
        for login, name in NAMES_BY_LOGIN.items()
    ]
    (tmp_path / "demo").mkdir()
    (tmp_path / "demo/machines.txt").write_text(machine_list.dump(targets))
    monkeypatch.chdir(tmp_path)
    shell = Machines()
    monkeypatch.setattr("nodeagent.laptop.ssh.parallel.HEAD_START_S", 60)
    monkeypatch.setattr("nodeagent.core.paths.SPEC", tmp_path / "etc/node.yaml")
    monkeypatch.setattr("nodeagent.machine.ssh.client.SshClient", lambda _known_hosts: shell)
    monkeypatch.setattr("nodeagent.machine.clock.SystemClock", lambda: shell.clock)
    return shell

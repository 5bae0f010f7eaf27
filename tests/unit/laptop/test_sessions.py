"""`ssh` and `exec`, and what every other command does with a cluster's directory."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from nodeagent.cli import main
from nodeagent.commands.command_table import PUBLIC_COMMANDS
from nodeagent.core.errors import Exit
from nodeagent.machine.ssh.login import RemoteResult
from tests.unit.laptop.answering_machines import ADDRESSES, Machines, machines
from tests.unit.laptop.applications.swarm import Swarm

__all__ = ["machines"]
Out = pytest.CaptureFixture[str]


@pytest.mark.parametrize(
    ("words", "off", "node"),
    [
        ("web", "", "worker1"),
        ("shop_web.2", "", "server2"),
        ("ID", "", "server2"),
        ("web --node server2", "", "server2"),
        ("web", "worker1", "server2"),
    ],
)
def test_exec_takes_the_named_task_or_the_first_that_answers(
    machines: Machines, words: str, off: str, node: str
) -> None:
    swarm = Swarm(machines)
    swarm.service("shop_web", "worker1", "server2")
    [task] = [each for each in swarm.tasks if each["NodeID"] == node]
    words = words.replace("ID", task["ID"])
    machines.off.add(off)
    assert main(["exec", "demo", *words.split(), "--", "echo", "a b", "--", "-v"]) == 42
    container = task["Status"]["ContainerStatus"]["ContainerID"]
    docker = ("docker", "exec", "--interactive", "--", container)
    assert machines.sessions == [(node, (*docker, "echo", "a b", "--", "-v"))]


def test_exec_works_as_in_docker(machines: Machines, monkeypatch: pytest.MonkeyPatch) -> None:
    swarm = Swarm(machines)
    swarm.service("shop_web", "worker1")
    monkeypatch.setenv("NODEAGENT_CLUSTER", "demo")
    monkeypatch.setattr("nodeagent.commands.ssh._has_terminal", lambda: True)
    assert main(["exec", "-iT", "-u", "root", "-e", "A=b c", "-w/srv", "web", "ls", "-t"]) == 42
    [(_, words)] = machines.sessions
    assert words[2:7] == ("--interactive", "--env=A=b c", "--user=root", "--workdir=/srv", "--")
    assert words[8:] == ("ls", "-t")


@pytest.mark.parametrize(
    ("word", "exit_code", "message"),
    [
        ("db", Exit.USAGE, "write one of blog_db, shop_db"),
        ("cache", Exit.USAGE, "the services are: blog_db, shop_db"),
        ("shop_db", Exit.BLOCKED, "worker1: ssh: connect to host"),
        ("blog_db.2", Exit.BLOCKED, "none runs; see nodeagent diagnose demo blog_db"),
    ],
)
def test_exec_guesses_no_task(
    machines: Machines, capfd: Out, word: str, exit_code: int, message: str
) -> None:
    swarm = Swarm(machines)
    swarm.service("shop_db", "worker1")
    swarm.service("blog_db", "server2")
    machines.off.add("worker1")
    assert main(["exec", "demo", word]) == exit_code
    assert message in capfd.readouterr().err
    assert machines.sessions == []


def test_a_pause_that_misses_a_node_is_no_success(machines: Machines, capfd: Out) -> None:
    machines.answers["pause slow disks"] = RemoteResult(0, "paused\n", "")
    machines.off.add("worker1")
    assert main(["pause", "demo", "slow", "disks"]) == Exit.WAITING
    assert sorted(machines.asked_for("pause slow disks")) == ["server1", "server2", "server3"]
    assert "worker1: ssh: connect" in capfd.readouterr().out


def test_a_reset_of_one_node_is_not_answered_with_one_of_all(
    machines: Machines, capfd: Out
) -> None:
    assert main(["reset", "demo", "--node", "worker1"]) == Exit.USAGE
    assert capfd.readouterr().err.endswith(": nodeagent remove demo worker1\n")
    assert machines.calls == []


# -- No command that is given a cluster's directory changes the owner's computer outside of it.

WRITING_EVENTS = ("os.mkdir", "os.remove", "os.rename", "os.rmdir", "os.chmod", "os.symlink")
#: What follows the command, where that is more than the directory.
ARGUMENTS = {
    "secrets": ["rotate demo gossip", "forget demo worker1", "new demo", "demo rotate ca"],
    "add": ["demo worker2 192.0.2.11"],
    "remove": ["demo worker1"],
    "drain": ["demo worker1"],
    "exec": ["demo db"],
    "logs": ["demo", "demo db"],
    "tunnel": ["demo db 5432 --local 0"],
    "adopt": ["demo", "demo demo/machines.txt"],
    "user-data": ["demo", "--role worker demo"],
    "reset": ["demo", "--yes demo"],
}
_changes: list[list[str]] = []  # an audit hook cannot be removed, so it writes only to this


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    if not _changes:
        return
    is_writing = event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR | os.O_CREAT)
    if (is_writing or event in WRITING_EVENTS) and not isinstance(arguments[0], int):
        _changes[0].append(os.path.abspath(arguments[0]))
    elif event in ("subprocess.Popen", "os.exec"):
        _changes[0].append(f"the program {arguments[0]}")


sys.addaudithook(_audit)


@contextlib.contextmanager
def recording_changes() -> Iterator[list[str]]:
    _changes.append([])
    try:
        yield _changes[0]
    finally:
        _changes.clear()


@pytest.mark.parametrize(
    "line", [f"{verb} {rest}" for verb in PUBLIC_COMMANDS for rest in ARGUMENTS.get(verb, ["demo"])]
)
def test_a_command_with_a_directory_changes_nothing_outside_of_it(
    machines: Machines, monkeypatch: pytest.MonkeyPatch, line: str
) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    machines.off.update(ADDRESSES)
    with recording_changes() as changes, contextlib.suppress(SystemExit):
        assert main(line.split()) != Exit.OK or line == "validate demo"
    assert [each for each in changes if not Path(each).is_relative_to(Path.cwd() / "demo")] == []


@pytest.mark.parametrize(
    "line", ["pause demo2", "resume", "services", "secrets rotate ca", "drain"]
)
def test_a_command_for_nodes_refuses_the_owners_computer(
    machines: Machines, monkeypatch: pytest.MonkeyPatch, capfd: Out, line: str
) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    with recording_changes() as changes:
        assert main(line.split()) == Exit.USAGE
    assert "this machine is not a node: specify the cluster directory" in capfd.readouterr().err
    assert [each for each in changes if "__pycache__" not in each] == []
    assert machines.calls == []

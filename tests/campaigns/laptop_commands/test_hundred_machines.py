"""What `status`, `diagnose` and `push --plan` cost with stand-ins for 10 and for 100 machines.

With `pytest -s`, the counts are printed.
"""

from __future__ import annotations

import contextlib
import itertools
import sys
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from types import FrameType

import pytest

import nodeagent
from nodeagent.cli import main
from nodeagent.core.errors import Exit
from tests.unit.laptop.nodes import Laptop, Shell
from tests.unit.laptop.test_diagnose import report_of

SIZES = (10, 55, 100)  # in equal steps, so that a linear cost grows by the same amount twice
PACKAGE = str(Path(nodeagent.__file__).parent)


@dataclass
class CountingShell(Shell):
    """Notes each command, and answers `diagnose` with the report of a node that has `fault`."""

    fault: str = "none"
    commands: list[tuple[str, int, int]] = field(default_factory=list)  # login, sent, received

    def run_nodeagent(self, node, words, stdin=b""):
        if words[0] == "diagnose":
            return report_of(self.fault)
        return super().run_nodeagent(node, words, stdin)

    def run_call(self, machine, call, *, timeout_s):
        result = super().run_call(machine, call, timeout_s=timeout_s)
        self.commands.append((machine, len(str(call.arguments)), len(result.output)))
        return result


@contextlib.contextmanager
def counted_calls() -> Iterator[itertools.count[int]]:
    """Count the calls of nodeagent's functions, in this thread and in those that it starts."""
    calls = itertools.count()

    def count(frame: FrameType, _event: str, _argument: object) -> None:
        if frame.f_code.co_filename.startswith(PACKAGE):
            next(calls)

    threading.settrace(count)
    sys.settrace(count)
    try:
        yield calls
    finally:
        sys.settrace(None)
        threading.settrace(None)


def costs(command: str, fault: str, size: int, monkeypatch: pytest.MonkeyPatch) -> dict[str, int]:
    """Type a command for a cluster of three servers and many workers, with one edited setting."""
    laptop = Laptop(tuple(f"node{number:03}" for number in range(size)), servers=3)
    laptop.write("backups: {every: 15m}\n")
    for name in ("machines.txt", "cluster.yaml"):
        Path("demo", name).write_text(laptop.read(name))
    shell = CountingShell(laptop.model, fault=fault)
    monkeypatch.setattr("nodeagent.machine.ssh.client.SshClient", lambda _known_hosts: shell)
    with counted_calls() as calls:
        exit_code = main(command.split())
    assert exit_code == (Exit.OK if fault == "none" else Exit.BLOCKED)
    logins, sent, received = zip(*shell.commands, strict=True)
    return {
        "connections": len(set(logins)),
        "commands": len(logins),
        "bytes sent": sum(sent),
        "bytes received": sum(received),
        "function calls": next(calls),
    }


@pytest.mark.parametrize(
    ("command", "fault", "connections"),
    [
        ("status demo", "none", 1),
        ("diagnose demo", "none", 100),
        ("diagnose demo", "engine-stopped", 100),
        ("push demo --plan", "none", 100),
    ],
)
def test_nothing_grows_faster_than_the_number_of_nodes(
    command: str, fault: str, connections: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "demo").mkdir()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("nodeagent.laptop.ssh.parallel.HEAD_START_S", 60)
    monkeypatch.setattr("nodeagent.core.paths.SPEC", tmp_path / "etc/node.yaml")
    report_of(fault)
    costs(command, fault, 4, monkeypatch)  # imports, and what is computed once
    small, medium, large = (costs(command, fault, size, monkeypatch) for size in SIZES)
    print(f"\n{command}, fault {fault}:\n  10 machines: {small}\n  100 machines: {large}")
    assert large["connections"] == connections
    for name in large:
        first_growth, second_growth = medium[name] - small[name], large[name] - medium[name]
        assert second_growth <= 1.005 * first_growth, name

"""`status` on a terminal and for the whole cluster: what is typed, drawn, and left behind."""

from __future__ import annotations

import fcntl
import itertools
import json
import os
import pty
import re
import select
import signal
import socket
import struct
import subprocess
import sys
import termios
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from nodeagent.cli import main
from nodeagent.core import paths
from nodeagent.core.errors import Exit
from nodeagent.machine import clock
from nodeagent.machine.probes.local_probes import LocalProbes
from nodeagent.machine.probes.protocol import HttpResponse
from nodeagent.machine.terminal import CURSOR_HOME, ENTER_ALTERNATE_SCREEN, LEAVE_ALTERNATE_SCREEN
from nodeagent.shared.reports import cluster_status, cluster_table
from tests.unit.agent.status.test_status import READY, SCENARIOS
from tests.unit.commands.test_cli import Out, alive, run_directory, write_status
from tests.unit.fakes import FakeClock
from tests.unit.shared.reports.test_cluster_status import SCENARIOS as CLUSTERS

__all__ = ["run_directory"]
WATCH = """
import sys
from pathlib import Path
from nodeagent.core import paths
from nodeagent.cli import main

paths.STATUS, paths.AGENT_LOCK = map(Path, sys.argv[1:])
sys.exit(main(["status", "--watch"]))
"""


class Terminal:
    """`status --watch` on a terminal of 24 lines of 80 columns."""

    def __init__(self) -> None:
        self.ours, theirs = pty.openpty()
        fcntl.ioctl(theirs, termios.TIOCSWINSZ, struct.pack("HHHH", 24, 80, 0, 0))
        self.theirs, self.before = theirs, termios.tcgetattr(theirs)
        self.drawn = ""
        command = [sys.executable, "-c", WATCH, str(paths.STATUS), str(paths.AGENT_LOCK)]
        self.process = subprocess.Popen(
            command, stdin=theirs, stdout=theirs, stderr=theirs, start_new_session=True
        )

    def read(self, until: Callable[[str], object]) -> None:
        while not until(self.drawn):
            assert select.select([self.ours], [], [], 60)[0], self.drawn
            self.drawn += os.read(self.ours, 65536).decode()


@pytest.fixture
def terminal(run_directory: Path) -> Iterator[Terminal]:
    assert run_directory
    write_status(SCENARIOS["waiting"])
    with alive():
        watched = Terminal()
        yield watched
        watched.process.kill()
        watched.process.wait()


@pytest.mark.parametrize(("leave", "code"), [("q", Exit.OK), ("Ctrl-C", 130)])
def test_a_terminal_shows_every_change_and_is_given_back(
    terminal: Terminal, leave: str, code: int
) -> None:
    terminal.read(lambda drawn: "waiting for Consul's quorum" in drawn)
    write_status(READY)
    terminal.read(lambda drawn: "server11: ready" in drawn)
    if leave == "q":
        os.write(terminal.ours, b"q")
    else:
        terminal.process.send_signal(signal.SIGINT)
    assert terminal.process.wait() == code
    terminal.read(lambda drawn: drawn.endswith(LEAVE_ALTERNATE_SCREEN))
    assert terminal.drawn.startswith(ENTER_ALTERNATE_SCREEN)
    frames = terminal.drawn.removesuffix(LEAVE_ALTERNATE_SCREEN).split(CURSOR_HOME)
    assert all(first != then for first, then in itertools.pairwise(frames)), "nothing has changed"
    lines = re.sub(r"\x1b\[[0-9;?]*[a-zA-Z]", "", "".join(frames)).split("\r\n")
    assert max(map(len, lines)) <= 80
    assert termios.tcgetattr(terminal.theirs) == terminal.before


def test_what_others_have_written_does_not_draw(terminal: Terminal) -> None:
    status = json.loads(paths.STATUS.read_text())
    status["sentence"] = "waiting at quorum: of others\x1b[2J\u2028\rforged"
    paths.STATUS.write_text(json.dumps(status))
    terminal.read(lambda drawn: "forged" in drawn)
    assert "of others forged" in terminal.drawn
    assert "\x1b[2J" not in terminal.drawn


@pytest.mark.parametrize(("scenario", "code"), [("ready", Exit.OK), ("mixed", Exit.BLOCKED)])
def test_status_of_the_cluster_has_the_same_exit_code_as_text_and_as_json(
    scenario: str, code: Exit, capfd: Out, monkeypatch: pytest.MonkeyPatch
) -> None:
    def get(_self: LocalProbes, url: str, timeout_s: float) -> HttpResponse:
        return CLUSTERS[scenario].get(url, timeout_s=timeout_s)

    monkeypatch.setattr(LocalProbes, "get", get)
    monkeypatch.setattr(LocalProbes, "run", CLUSTERS[scenario].run)
    assert main(["status", "--cluster"]) == code
    assert capfd.readouterr().out == cluster_table.format_table(
        cluster_status.read(CLUSTERS[scenario]), 80
    )
    assert main(["status", "--cluster", "--json"]) == code
    assert json.loads(capfd.readouterr().out) == cluster_status.read(CLUSTERS[scenario])


def test_a_consul_that_hangs_is_reported(capfd: Out, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clock, "SystemClock", FakeClock)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        monkeypatch.setattr(
            cluster_status, "MEMBERS_URL", f"http://127.0.0.1:{silent.getsockname()[1]}/"
        )
        monkeypatch.setattr(cluster_status, "TIMEOUT_S", 0.05)
        assert main(["status", "--cluster"]) == Exit.WAITING
        assert "timeout" in capfd.readouterr().out
        assert main(["status", "--cluster", "--wait", "--timeout", "3"]) == Exit.WAITING
        assert capfd.readouterr().err.count("timeout") == 1, "reported once, and waited on"

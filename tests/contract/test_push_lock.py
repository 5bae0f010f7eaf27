"""The script that holds a cluster's lock, with the real flock and a real session, but no ssh."""

from __future__ import annotations

import contextlib
import subprocess
import sys
from pathlib import Path

import pytest

from nodeagent.core.errors import HostError
from nodeagent.laptop.push.lock import LOCK_SCRIPT
from nodeagent.machine.ssh import client
from nodeagent.machine.ssh.client import SshSession

HOLDER = """
import sys
from nodeagent.machine.ssh.client import SshSession
session = SshSession("here", sys.argv[1:])
print(session.ask(timeout_s=30), flush=True)
sys.stdin.read()
"""


def command(file: Path, name: str, again: str = "", expiry_s: float = 30) -> list[str]:
    return ["sh", "-c", LOCK_SCRIPT, "sh", str(file), name, again, str(expiry_s)]


def answer(file: Path, name: str, again: str = "") -> str:
    with contextlib.closing(SshSession("here", command(file, name, again))) as session:
        return session.ask(timeout_s=30)


def test_the_lock_ends_with_a_process_that_is_killed(tmp_path: Path) -> None:
    file, pipe = tmp_path / "lock", subprocess.PIPE
    holder = [sys.executable, "-c", HOLDER, *command(file, "first")]
    with subprocess.Popen(holder, stdin=pipe, stdout=pipe, text=True) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "held\n"
        assert answer(file, "second") == "taken first"
        process.kill()
    assert answer(file, "first", "again") == "held"
    assert answer(file, "second") == "held"
    assert answer(file, "first", "again") == "taken second"


@pytest.mark.parametrize("is_awake", [True, False])
def test_the_lock_ends_when_no_keepalive_comes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, is_awake: bool
) -> None:
    """The second session waits for 2 s, which is longer than the expiry."""
    monkeypatch.setattr(client, "SESSION_KEEPALIVE_S", 0.1 if is_awake else 60)
    file = tmp_path / "lock"
    with contextlib.closing(SshSession("here", command(file, "first", expiry_s=1))) as first:
        assert first.ask(timeout_s=30) == "held"
        assert answer(file, "second") == ("taken first" if is_awake else "held")
        if not is_awake:
            with pytest.raises(HostError):
                first.ask(timeout_s=30)

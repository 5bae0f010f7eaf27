"""Resets a node of a cluster that starts over. It runs there: see machine/ssh/calls.py."""

from __future__ import annotations

import contextlib
from pathlib import Path

from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.machine.linux.files import LocalFiles
from nodeagent.machine.process import subprocesses
from nodeagent.machine.ssh.login import RemoteResult
from nodeagent.machine.ssh.remote_programs import run_nodeagent

TIMEOUT_S = 900.0  # of each program; apt may still hold its lock


def control_agent(command: str) -> None:
    """Run `systemctl COMMAND` for the agent, if it is installed."""
    if (paths.UNITS / paths.AGENT_UNIT).exists():
        _run("systemctl", command, paths.AGENT_UNIT)


def reset_keeping_downloads() -> RemoteResult:
    """Return the result of `reset`. Downloads that cannot be kept are repeated later."""
    files, kept = LocalFiles(), paths.KEPT_DOWNLOADS
    part = Path(f"{kept}.part")
    if paths.PACKAGES_PENDING.exists():
        with contextlib.suppress(HostError):
            _run("flock", paths.PACKAGES_PENDING, "rm", paths.PACKAGES_PENDING)
    # The archive is made once: after an interruption, `reset` may have removed half of its files.
    if not kept.exists():
        with contextlib.suppress(HostError):
            files.write(part, "", 0o600)
            releases = paths.RELEASES.glob("*.pyz")
            _run("tar", "-cPf", part, "--ignore-failed-read", paths.IMAGES, *releases)
            _run("mv", part, kept)
    result = run_nodeagent(("reset", "--force", "--drop-secrets", "--yes"))
    if result.exit_code == 0:
        with contextlib.suppress(HostError):
            _run("tar", "-xPf", kept)
        files.remove(kept)
        files.remove(part)
    return result


def _run(*words: object) -> None:
    subprocesses.run(*map(str, words), timeout_s=TIMEOUT_S)

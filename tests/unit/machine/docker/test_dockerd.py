"""The running Engine's version stands for the installed program's only if they are the same."""

from __future__ import annotations

import os
import time
from pathlib import Path

import pytest

from nodeagent.core import paths
from nodeagent.machine.docker import dockerd
from nodeagent.machine.docker.dockerd import Dockerd
from nodeagent.machine.linux import mtime_cache
from nodeagent.machine.model import CommandWord, Unit
from nodeagent.machine.systemd import SystemdManager


@pytest.mark.parametrize(
    ("started_after_s", "state", "command", "version"),
    [
        pytest.param(60, "active", "dockerd", "26.1.5", id="runs-the-installed-program"),
        pytest.param(-60, "active", "dockerd", "29.0.0", id="was-upgraded-while-it-ran"),
        pytest.param(60, "activating", "dockerd", "29.0.0", id="is-starting"),
        pytest.param(60, "active", "other", "29.0.0", id="runs-another-program"),
    ],
)
def test_the_running_engines_version_is_found(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    started_after_s: int,
    state: str,
    command: str,
    version: str,
) -> None:
    for name in ("dockerd", "other"):
        (tmp_path / name).write_text("#!/bin/sh\necho Docker version 29.0.0, build 1\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setattr(mtime_cache, "UNITS_DIRECTORY", tmp_path)
    link = mtime_cache.invocation_link(paths.ENGINE_UNIT)
    link.symlink_to("0123")
    started_at = time.time() + started_after_s
    os.utime(link, (started_at, started_at), follow_symlinks=False)
    unit = Unit("loaded", state, command=(CommandWord(str(tmp_path / command), ""),))
    monkeypatch.setattr(SystemdManager, "unit", lambda *_: unit)
    monkeypatch.setattr(dockerd, "_engine_version", lambda: "26.1.5")
    program = Dockerd([tmp_path / "dockerd"], dockerd.version_if_running)
    assert program.version() == version

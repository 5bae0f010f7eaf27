"""The script of the shutdown unit, run by a real shell with stand-ins for its programs."""

from __future__ import annotations

import shlex
import subprocess
from pathlib import Path

import pytest

from nodeagent.agent.features.drain.shutdown import SHUTDOWN_UNIT
from nodeagent.core import paths


@pytest.mark.parametrize(
    ("target", "docker", "verb"),
    [
        pytest.param("reboot", "true", "", id="a reboot without tasks"),
        pytest.param("reboot", "echo 4f2a", "going-down --reboot", id="a reboot with a task"),
        pytest.param("reboot", "exit 127", "going-down --reboot", id="the client is missing"),
        pytest.param("poweroff", "true", "going-down", id="a shutdown without tasks"),
    ],
)
def test_the_shutdown_script_starts_the_program_only_when_it_is_needed(
    tmp_path: Path, target: str, docker: str, verb: str
) -> None:
    systemctl = (
        f"case $1 in is-system-running) echo stopping;; list-jobs) echo {target}.target; esac"
    )
    # The stand-in for `timeout` sets no limit, which a busy machine could reach.
    programs = {"systemctl": systemctl, "docker": docker, "timeout": 'shift; exec "$@"'}
    for name, script in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    [exec_stop] = [line for line in SHUTDOWN_UNIT.properties if line.startswith("ExecStop=")]
    command = exec_stop.removeprefix("ExecStop=-").replace(str(paths.LAUNCHER), "echo")
    environment = {"PATH": f"{tmp_path}:/usr/bin:/bin"}
    output = subprocess.check_output(shlex.split(command), env=environment, text=True)
    assert output.strip() == verb

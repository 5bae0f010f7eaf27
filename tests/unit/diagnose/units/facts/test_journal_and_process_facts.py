"""The facts about the journal and the process of a unit."""

from __future__ import annotations

from tests.unit.diagnose.probes import RUNS, FakeProbes, shown
from tests.unit.diagnose.read_source import read


def test_only_the_last_run_of_a_unit_shows_why_it_ended() -> None:
    failed = {**RUNS, "ActiveState": "failed", "InvocationID": "abc"}
    never_run = {**failed, "InvocationID": ""}
    commands = shown(docker=failed, containerd=never_run)
    commands["journalctl", "-b", "_SYSTEMD_INVOCATION_ID=abc"] = "unknown flag: --x\n"
    logs = read("units.logs", FakeProbes(commands=commands))
    assert logs == {
        "docker.service": ["unknown flag: --x"],
        "containerd.service": [],
    }


def test_a_stopped_process_is_seen_whatever_its_name() -> None:
    docker = {**RUNS, "MainPID": "7"}
    files = {"/proc/7/stat": "7 (a) T (b) T 1 7 7 0"}
    probes = FakeProbes(commands=shown(docker=docker), files=files)
    assert read("units.processes", probes) == {"docker.service": "T"}

"""The facts that are made from what systemd, cloud-init and the agent report about a node."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from nodeagent.core import paths
from nodeagent.diagnose import common_facts
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.units import facts as units_facts
from nodeagent.machine.probes.protocol import Stat
from tests.unit.diagnose.probes import FakeProbes

NOW = 1.7e9
RUNS = {
    "LoadState": "loaded",
    "ActiveState": "active",
    "Result": "success",
    "NRestarts": "0",
}


def read(name: str, probes: FakeProbes) -> Any:
    """What the source of this name says of a machine."""
    for source in (*units_facts.SOURCES, *common_facts.SOURCES):
        if source.name == name:
            return source.read(Context(probes))
    raise KeyError(name)


def shown(**units: dict[str, str]) -> dict[tuple[str, ...], str]:
    """What `systemctl show` prints of these services, as a command of FakeProbes."""
    paragraphs = []
    for name, properties in units.items():
        lines = [f"Id={name}.service"]
        lines += [f"{key}={value}" for key, value in properties.items()]
        paragraphs.append("\n".join(lines))
    return {("systemctl", "show"): "\n\n".join(paragraphs)}


def progress(status: dict[str, Any], agent: dict[str, str] = RUNS) -> Any:
    """The source `progress` of a node whose agent has this status and these properties."""
    probes = FakeProbes(commands=shown(nodeagent=agent, docker=RUNS))
    probes.files[str(paths.STATUS)] = json.dumps(status)
    return read("progress", probes)


def status_of(state: str, *, began_s: float, said_s: float, ready_s: float | None = None) -> Any:
    """An agent that began and spoke last so many seconds ago."""
    return {
        "state": state,
        "sentence": "waiting at consul: a leader",
        "began": NOW - began_s,
        "updated": NOW - said_s,
        "ready_s": ready_s,
    }


def test_a_spec_shows_no_tokens_of_a_cloud(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(paths, "SPEC", tmp_path / "node.yaml")
    join = "[10.10.0.12, a.example.com, 'provider=aws secret_access_key=x']"
    paths.SPEC.write_text(
        f"{{cluster: demo, role: server, servers: 3, address: eth1, join: {join}}}\n"
    )
    probes = FakeProbes(files={str(paths.SPEC): ""})
    spec = read("spec", probes)
    assert spec["problem"] == ""
    assert spec["join"] == ["10.10.0.12", "a.example.com"]


@pytest.mark.parametrize(
    ("state", "awaited"),
    [
        ("starting", "the agent's first round"),
        ("waiting", "a leader (step consul)"),
        ("failing", "the agent, which is failing at consul: a leader"),
    ],
)
def test_a_node_that_is_coming_up_says_what_it_waits_for(state: str, awaited: str) -> None:
    status = status_of("starting" if state == "starting" else "waiting", began_s=5, said_s=1) | {
        "sentence": f"{state} at consul: a leader",
        "step": "consul",
        "steps": {"consul": {"state": state, "sentence": "a leader"}},
    }
    assert progress(status) == {"is_coming_up": True, "waits_for": awaited}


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


def test_cloud_init_is_disabled_unless_its_generator_enabled_it() -> None:
    """Without a provider it says so nowhere else."""
    assert read("cloud-init", FakeProbes())["is_disabled"]
    enabled = FakeProbes(files={str(paths.CLOUD_INIT_ENABLED): ""})
    assert not read("cloud-init", enabled)["is_disabled"]


def test_cloud_init_that_refuses_user_data_is_not_quoted() -> None:
    warning = "Unhandled non-multipart (text/x-not-multipart) userdata: 'b'password: hunter2'...'"
    error = "('scripts_user', RuntimeError('1 failures'))"
    status = {
        "stage": None,
        "init": {"errors": [], "recoverable_errors": {"WARNING": [warning]}},
        "modules-final": {"errors": [error]},
    }
    files = {"/run/cloud-init/status.json": json.dumps({"v1": status})}
    cloud_init = read("cloud-init", FakeProbes(files=files))
    assert cloud_init["is_userdata_refused"] is True
    assert cloud_init["errors"] == [f"modules-final: {error}"]
    assert "hunter2" not in json.dumps(cloud_init)


@pytest.mark.parametrize(
    ("status", "is_coming_up", "waits"),
    [
        (status_of("ready", began_s=900, said_s=800, ready_s=9), False, False),
        (status_of("ready", began_s=30, said_s=1, ready_s=25), True, False),
        (status_of("waiting", began_s=60, said_s=1), True, True),
        (status_of("waiting", began_s=900, said_s=1), False, False),
        (status_of("waiting", began_s=900, said_s=1, ready_s=9), False, True),
        (status_of("waiting", began_s=900, said_s=200, ready_s=9), False, False),
        (status_of("blocked", began_s=60, said_s=1), False, False),
        (status_of("paused", began_s=60, said_s=1), False, False),
    ],
)
def test_a_node_that_is_coming_up_is_distinguished_from_one_that_is_stuck(
    status: dict[str, Any], is_coming_up: bool, waits: bool
) -> None:
    node = progress(status)
    assert node["is_coming_up"] is is_coming_up
    assert bool(node["waits_for"]) is waits


def test_a_restarting_unit_counts_as_coming_up_unless_it_fails_or_hangs() -> None:
    ready = status_of("ready", began_s=900, said_s=800, ready_s=9)
    starts = {
        **RUNS,
        "ActiveState": "activating",
        "StateChangeTimestampMonotonic": "990000000",  # 10 s ago
    }
    hangs = {**starts, "StateChangeTimestampMonotonic": "100000000"}
    fails = {**starts, "Result": "exit-code"}
    is_restarted = {**starts, "NRestarts": "2"}
    assert progress(ready, starts)["is_coming_up"]
    assert not progress(ready, hangs)["is_coming_up"]
    assert not progress(ready, fails)["is_coming_up"]
    assert not progress(ready, is_restarted)["is_coming_up"]


def test_a_node_without_an_agent_is_coming_up_while_cloud_init_runs() -> None:
    absent = {"LoadState": "not-found", "ActiveState": "inactive", "Result": "success"}
    at_work = {str(paths.CLOUD_INIT_ENABLED): ""}
    probes = FakeProbes(commands=shown(nodeagent=absent), files=at_work)
    probes.times["up_s"] = 300.0
    assert read("progress", probes)["waits_for"] == "cloud-init, which is at work"
    probes.stats[str(paths.CLOUD_INIT_RESULT)] = Stat(0o644, 0, 9, NOW)
    assert not read("progress", probes)["is_coming_up"]
    del probes.stats[str(paths.CLOUD_INIT_RESULT)]
    probes.times["up_s"] = 700.0
    assert not read("progress", probes)["is_coming_up"]


def test_a_node_is_coming_up_until_systemd_has_started_the_agent() -> None:
    due = {
        "ActiveState": "inactive",
        "UnitFileState": "enabled",
        "ExecMainStartTimestampMonotonic": "0",
    }
    has_run = {**due, "ExecMainStartTimestampMonotonic": "7"}
    disabled = {**due, "UnitFileState": "disabled"}

    def progress_after(up_s: int, agent: dict[str, str]) -> Any:
        probes = FakeProbes(commands=shown(nodeagent=agent))
        probes.times["up_s"] = up_s
        return read("progress", probes)

    young = progress_after(20, due)
    assert young["waits_for"] == "systemd, which has not started the agent yet"
    assert not progress_after(200, due)["is_coming_up"]
    assert not progress_after(20, has_run)["is_coming_up"]
    assert not progress_after(20, disabled)["is_coming_up"]
    deaf = FakeProbes()  # where no command answers
    deaf.times["up_s"] = 0.0
    assert read("progress", deaf)["waits_for"] == "systemd, which does not answer yet"


@pytest.mark.parametrize("path", [str(paths.CONSUL_BINARY), str(paths.CONSUL_ARCHIVE)])
def test_consuls_program_or_archive_is_reported_if_others_can_change_it(path: str) -> None:
    probes = FakeProbes(stats={path: Stat(0o777, 0, 1, 0.0)})
    assert list(units_facts.WRITABLE_BY_OTHERS.read(Context(probes))) == [path]

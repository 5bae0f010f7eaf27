"""Whether a node counts as coming up, by what systemd, cloud-init and the agent report."""

from __future__ import annotations

import json
from typing import Any

import pytest

from nodeagent.core import paths
from nodeagent.machine.probes.protocol import Stat
from tests.unit.diagnose.probes import RUNS, FakeProbes, shown
from tests.unit.diagnose.read_source import read

NOW = 1.7e9


def progress(status: dict[str, Any], agent: dict[str, str] = RUNS) -> Any:
    """The source `progress` of a node whose agent has this status and these properties."""
    probes = FakeProbes(commands=shown(nodeagent=agent, docker=RUNS))
    probes.files[str(paths.STATUS)] = json.dumps(status)
    return read("progress", probes)


def status_of(state: str, *, began_s: float, said_s: float, ready_s: float | None = None) -> Any:
    """An agent that started, and last wrote its status, this many seconds ago."""
    return {
        "state": state,
        "sentence": "waiting at consul: a leader",
        "began": NOW - began_s,
        "updated": NOW - said_s,
        "ready_s": ready_s,
    }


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


@pytest.mark.parametrize(("state", "is_waited_for"), [("waiting", True), ("blocked", False)])
def test_apt_is_waited_for_as_long_as_the_agent_waits(state: str, is_waited_for: bool) -> None:
    status = json.dumps(status_of(state, began_s=400, said_s=390))
    files = {str(paths.STATUS): status, str(paths.PACKAGES_PENDING): ""}
    node = read("progress", FakeProbes(commands=shown(nodeagent=RUNS), files=files))
    assert node["is_coming_up"] is node.get("is_installing", False) is is_waited_for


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

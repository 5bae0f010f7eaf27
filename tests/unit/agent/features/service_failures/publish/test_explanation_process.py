"""Reason codes come from another process: seldom, and yet as soon as something changes."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import Mock

import pytest

import nodeagent
from nodeagent.agent.features.service_failures import publish
from nodeagent.agent.features.service_failures.publish import FailurePublisher
from nodeagent.agent.features.service_failures.records import FailureRecord
from nodeagent.agent.install import running_program
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.machine.model import ABSENT, JsonObject
from nodeagent.machine.process.privileges import NOBODY
from nodeagent.shared.records.kv_keys import KvKeys
from tests.unit.agent.features.service_failures.explain_in_process import explain_in_process
from tests.unit.clusters.native import ready_cluster
from tests.unit.diagnose.services.test_failing import (
    GLOBAL,
    NOW,
    node,
    service,
    task,
)

ROOT = Path(nodeagent.__file__).parents[1]
KEYS = KvKeys("nodeagent/demo/")
LIFETIME_S = 8  # of a task in a crash loop, with its restart delay of 5 s
History = Callable[[int], list[JsonObject]]  # the tasks, so many seconds after the deployment


@dataclass
class Change:
    at_s: int
    kinds: list[str]  # of the record's lasting failures


def play(
    listed: JsonObject, history: History, seconds: int, monkeypatch: pytest.MonkeyPatch
) -> list[Change]:
    """Call a manager's publisher every 2 s, as a busy Swarm would; return the changes."""
    world = ready_cluster(workers=1)
    server = world.machines["server11"]
    monkeypatch.setattr(server.clock, "now", lambda: NOW)  # the tasks' times are moved instead
    publisher = FailurePublisher(server.host)
    changes = [Change(0, [])]
    for at_s in range(0, seconds, 2):
        tasks = [{"Spec": listed["Spec"]["TaskTemplate"], **each} for each in history(at_s)]
        running = sum(each["Status"]["State"] == "running" for each in tasks)
        counts = {"RunningTasks": running, "DesiredTasks": 1}
        answers = {
            "/services": [listed | {"Version": {"Index": 7}, "ServiceStatus": counts}],
            "/tasks": tasks,
            "/nodes": [node("worker")],
            "/networks": [],
        }
        monkeypatch.setattr(
            server.engine, "query", lambda path, by=answers: by[path.partition("?")[0]]
        )
        publisher.publish(KEYS, is_after_event=True)
        record = FailureRecord.parse(world.kv.get(KEYS.service_failures, ABSENT).value)
        kinds = [each.reason.kind for each in record.failures if not each.is_transient]
        if kinds != changes[-1].kinds:
            changes.append(Change(at_s, kinds))
        server.clock.t += 2
    return changes[1:]


def crash_loop(at_s: int, crashes: int = 10**6) -> list[JsonObject]:
    """Return the last five tasks of a program that exits with 3 so many times, and then runs."""
    count = min(at_s // LIFETIME_S, crashes)
    status = {
        "State": "failed",
        "Message": "started",
        "Err": "task: non-zero exit (3)",
        "Timestamp": "",
    }
    ended = [
        task(
            "failed", at_s - number * LIFETIME_S, lived_s=LIFETIME_S, ID=f"t{number}", Status=status
        )
        for number in range(max(count - 4, 0), count)
    ]
    age_s = at_s - count * LIFETIME_S
    return [*ended, task("running" if age_s > 5 else "ready", age_s, ID=f"t{count}")]


def deployment(at_s: int) -> list[JsonObject]:
    return [task("preparing" if at_s < 15 else "running", at_s, ID="t0")]


def pending(at_s: int) -> list[JsonObject]:
    return [task("pending", at_s + 0.5, ID="t0")]


@pytest.mark.parametrize("listed", [service(), service(mode=GLOBAL)], ids=["replicated", "global"])
def test_an_ordinary_deployment_starts_no_process(
    listed: JsonObject, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = explain_in_process(monkeypatch)
    assert play(listed, deployment, 120, monkeypatch) == []
    run.assert_not_called()


def test_a_crash_loop_is_published_at_once_and_then_explained_once_a_minute(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    run = explain_in_process(monkeypatch)
    assert play(service(), crash_loop, 900, monkeypatch) == [Change(2 * LIFETIME_S, ["exit-code"])]
    assert run.call_count <= 40  # of which 25 are in the first four minutes


def test_the_end_of_a_long_crash_loop_is_published_within_seconds(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    explain_in_process(monkeypatch)
    changes = play(service(), lambda at_s: crash_loop(at_s, crashes=50), 480, monkeypatch)
    recovered_at_s = 50 * LIFETIME_S + 2 * LIFETIME_S + 10
    assert changes[-1].kinds == []
    assert recovered_at_s <= changes[-1].at_s <= recovered_at_s + 4


def test_a_pending_task_becomes_a_fault_by_time_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    explain_in_process(monkeypatch)
    [change] = play(service("node.labels.db==yes"), pending, 30, monkeypatch)
    assert change.kinds == ["constraint"]
    assert change.at_s == 10


def test_an_explanation_that_fails_is_logged(monkeypatch: pytest.MonkeyPatch) -> None:
    explain_in_process(monkeypatch).side_effect = HostError("run", "it", "exit code 1")
    warn = Mock()
    monkeypatch.setattr(publish.log, "warning", warn)
    with pytest.raises(HostError):
        play(service(), pending, 2, monkeypatch)
    warn.assert_called_once()


def test_the_installed_verb_gives_the_reason_code(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    launcher = tmp_path / "nodeagent"
    launcher.write_text(running_program().launcher)
    launcher.chmod(0o755)
    monkeypatch.setattr(paths, "LAUNCHER", launcher)
    changes = play(service(), lambda _: crash_loop(100), 2, monkeypatch)
    assert changes == [Change(0, ["exit-code"])]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root has privileges to give up")
def test_the_verb_reads_its_input_as_nobody() -> None:
    script = (
        "import os; from nodeagent import cli; "
        "from nodeagent.diagnose.services import failing as record; "
        "record.answer = lambda _: [*os.getresuid(), *os.getresgid(), *os.getgroups()]; "
        "cli.main(['explain-failures'])"
    )
    output = subprocess.check_output([sys.executable, "-c", script], input="", text=True, cwd=ROOT)
    assert json.loads(output) == [NOBODY] * 6


def test_the_verb_ends_by_itself_if_it_hangs() -> None:
    script = (
        "from nodeagent import cli; from nodeagent.commands import internal_commands; "
        "internal_commands.EXPLAIN_LIMIT_S = 1; cli.main(['explain-failures'])"
    )
    with subprocess.Popen([sys.executable, "-c", script], stdin=subprocess.PIPE, cwd=ROOT) as verb:
        assert verb.wait(60) == -signal.SIGALRM


def test_the_agent_loads_no_module_of_diagnose_for_a_failing_service() -> None:
    """The test of layers does not see what a module imports by name."""
    folder = Path(publish.__file__).parent
    modules = [f"{publish.__package__}.{file.stem}" for file in folder.glob("[!_]*.py")]
    script = f"import sys, nodeagent.agent.start, {', '.join(modules)}; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", script], text=True, cwd=ROOT).split()
    assert publish.__name__ in loaded
    assert [name for name in loaded if name.startswith("nodeagent.diagnose")] == []

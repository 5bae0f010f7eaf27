"""How often a server starts `explain-failures` during 400 s in which the Swarm keeps changing."""

from __future__ import annotations

import json
from collections.abc import Callable
from datetime import datetime, timezone
from typing import Any

import pytest

from nodeagent.agent.converge.cycle import Cycle
from nodeagent.agent.features.service_failures.records import FailureRecord
from nodeagent.agent.features.service_failures.thread import FailuresThread
from nodeagent.machine.model import ABSENT, JsonObject, Op
from nodeagent.shared.records.kv_keys import KvKeys
from tests.unit.agent.features.service_failures.explain_in_process import explain_in_process
from tests.unit.clusters.native import ready_cluster

DURATION_S = 400
REPLICAS = 42


class RollingUpdate:
    """Replaces one task of `web` after the other; each takes `start_s` to become healthy."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, start_s: int) -> None:
        self.world = ready_cluster(workers=1)
        self.server = self.world.machines["server11"]
        self.key = KvKeys(self.server.spec.key_prefix).service_failures
        self.start_s = start_s
        self.began_at = self.server.clock.now()
        self.second = 0
        self.errors: dict[int, str] = {}  # by slot, with which its task is pending
        self.process = explain_in_process(monkeypatch)
        monkeypatch.setattr(self.server.engine, "query", self._query)
        self.thread = FailuresThread(self.server.host)
        self.thread.after_round(self.server.spec, Cycle(()))

    @property
    def record(self) -> FailureRecord:
        return FailureRecord.parse(self.world.kv.get(self.key, ABSENT).value)

    def run(self, seconds: int, each_second: Callable[[], object] = lambda: None) -> int:
        """Return how often the process has been started."""
        for _ in range(seconds):
            each_second()
            self.thread.on_swarm_event()
            self.thread.reconcile()
            self.server.clock.wait(1)
            self.second += 1
        return self.process.call_count

    def _task(self, slot: int) -> JsonObject:
        created_s = slot * self.start_s
        is_new = created_s <= self.second
        state = "starting" if is_new and self.second < created_s + self.start_s else "running"
        created_at = self.began_at + (created_s if is_new else -3600)
        time = datetime.fromtimestamp(created_at, timezone.utc).isoformat()
        status = {"State": state, "Timestamp": time}
        if slot in self.errors:
            status |= {"State": "pending", "Err": self.errors[slot]}
        task = {"ID": f"t{slot}-{is_new}", "ServiceID": "s1", "Slot": slot + 1, "NodeID": "n1"}
        times = {"CreatedAt": time, "UpdatedAt": time}
        return task | times | {"DesiredState": "running", "Status": status}

    def _query(self, path: str) -> Any:
        service = {
            "ID": "s1",
            "Version": {"Index": 7},
            "Spec": {"Name": "web", "Mode": {"Replicated": {"Replicas": REPLICAS}}},
            "UpdateStatus": {"State": "updating"},
            "ServiceStatus": {"RunningTasks": REPLICAS - 1, "DesiredTasks": REPLICAS},
        }
        node = {"ID": "n1", "Description": {"Hostname": "worker21"}, "Status": {"State": "ready"}}
        tasks = [self._task(slot) for slot in range(REPLICAS)]
        answers = {"/services": [service], "/tasks": tasks, "/nodes": [node], "/networks": []}
        return answers[path.partition("?")[0]]


@pytest.mark.parametrize(("start_s", "most"), [(10, 0), (35, 35)])
def test_the_progress_of_an_update_is_not_news(
    monkeypatch: pytest.MonkeyPatch, start_s: int, most: int
) -> None:
    assert RollingUpdate(monkeypatch, start_s).run(DURATION_S) <= most


def test_progress_is_not_news_while_one_replica_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    update = RollingUpdate(monkeypatch, start_s=10)
    update.errors[REPLICAS - 1] = "no suitable node"
    assert update.run(DURATION_S) <= 15


def test_a_new_error_and_its_end_are_explained_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    update = RollingUpdate(monkeypatch, start_s=35)
    update.run(300)
    update.errors[REPLICAS - 1] = "no suitable node"
    update.run(9)  # the tasks are read every 8 s
    assert [failure.is_transient for failure in update.record.failures] == [False]
    update.errors.clear()
    update.run(4)
    assert [failure.is_transient for failure in update.record.failures] == [True]


def test_errors_that_keep_changing_are_explained_at_a_limited_rate(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    update = RollingUpdate(monkeypatch, start_s=10)

    def fail_in_a_new_way() -> None:
        update.errors[REPLICAS - 1] = f"no suitable node ({update.second})"

    assert 40 <= update.run(DURATION_S, fail_in_a_new_way) <= 50


def test_the_record_of_an_earlier_release_is_replaced_at_a_limited_rate(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    update = RollingUpdate(monkeypatch, start_s=10)
    update.errors[REPLICAS - 1] = "no suitable node"

    def write_as_earlier_release() -> None:
        text = json.dumps(json.loads(update.record.dump()) | {"has_only_names": False})
        update.server.host.consul.transact(Op("set", update.key, text))

    assert 40 <= update.run(DURATION_S, write_as_earlier_release) <= 50

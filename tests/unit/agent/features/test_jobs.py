"""The servers retire what a killed `deploy` has left. The Swarm's services are a stand-in."""

from __future__ import annotations

import json
import urllib.parse
from dataclasses import dataclass, field, replace
from datetime import datetime, timezone
from typing import Any

import pytest

from nodeagent.agent.converge.cluster_changes import RemoveSwarmNode
from nodeagent.agent.converge.cycle import StepResult, run_cycle
from nodeagent.agent.converge.retirement import RetireAllJobs
from nodeagent.agent.features import jobs
from nodeagent.core.errors import HostError, NoAnswer
from nodeagent.laptop.deploy.releases import releases
from nodeagent.machine.docker.responses import parse_log_lines
from nodeagent.machine.host_wrappers import with_methods
from nodeagent.machine.model import Entry, JsonObject
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import (
    JOB_LABEL,
    ONE_OFF_LABEL,
    STACK_LABEL,
    SwarmService,
    SwarmTask,
)
from nodeagent.shared.jobs import spec_with_result
from nodeagent.shared.records.job_records import JobResult
from nodeagent.shared.records.kv_keys import KvKeys
from tests.unit.clusters.native import ready_cluster
from tests.unit.fakes import World

NAME = "shop_migrate"
LOG = "2027-01-01T00:00:00Z migrating"
OURS: JsonObject = {"Labels": {STACK_LABEL: "shop", JOB_LABEL: "true"}}
SWARM_JOB: JsonObject = {"Mode": {"ReplicatedJob": {"TotalCompletions": 1}}}
ONE_OFF: JsonObject = {"Labels": {STACK_LABEL: "shop", ONE_OFF_LABEL: "shop_web"}}
PLAIN: JsonObject = {}


@dataclass
class Manager:
    """A server whose Swarm has at most one service."""

    world: World = field(default_factory=ready_cluster)
    service: SwarmService | None = None
    tasks: list[SwarmTask] = field(default_factory=list)
    is_in_release: bool = True
    calls: list[str] = field(default_factory=list)
    refusal: str = ""

    def add(self, keys: JsonObject, *states: str, node: str = "up", age_s: float = 60) -> Manager:
        """Create the service, with one replica for each state."""
        spec = {
            "Name": NAME,
            "Labels": {STACK_LABEL: "shop"},
            "Mode": {"Replicated": {"Replicas": len(states)}},
            "TaskTemplate": {"ContainerSpec": {}, "RestartPolicy": {"Condition": "none"}},
            **keys,
        }
        now = self.world.machines["server12"].host.clock.now()
        time = datetime.fromtimestamp(now - age_s, timezone.utc).isoformat()
        counts = {"RunningTasks": states.count("running")}
        entry = {"ID": "s1", "Spec": spec, "UpdatedAt": time, "ServiceStatus": counts}
        self.service = SwarmService(entry)
        for slot, state in enumerate(states, 1):
            desired = "shutdown" if state in ("complete", "failed") else "running"
            status = {"State": state, "ContainerStatus": {"ContainerID": "c1"}}
            task = {
                "ID": f"t{slot}",
                "ServiceID": "s1",
                "Slot": slot,
                "NodeID": node if slot == 1 else "up",
                "UpdatedAt": time,
                "Spec": spec["TaskTemplate"],
                "DesiredState": "complete" if self.service.is_swarm_job else desired,
                "Status": status | {"Err": "exit (3)" if state == "failed" else ""},
            }
            self.tasks.append(SwarmTask(task))
        return self

    @property
    def host(self) -> Host:
        host = self.world.machines["server12"].host
        nodes = [SwarmNode("up", "worker1", "worker", "ready")]
        nodes.append(SwarmNode("dead", "worker2", "worker", "down"))
        engine = with_methods(
            host.engine,
            query=self._query,
            swarm_services=lambda: [self.service] if self.service else [],
            swarm_service_tasks=self._list_tasks,
            swarm_nodes=lambda: nodes,
            swarm_update_service=lambda _service, spec: self._store("update", spec),
            swarm_create_service=lambda spec: self._store("create", spec),
            swarm_remove_service=self._remove,
            swarm_task_log=self.read_log,
            swarm_remove_node=lambda _id: self.calls.append("remove node"),
        )
        return replace(host, engine=engine)

    @property
    def result(self) -> JobResult | None:
        assert self.service is not None
        return JobResult.of(self.service)

    @property
    def changes(self) -> list[str]:
        return [
            each for each in self.calls if each in ("update", "create", "remove", "remove node")
        ]

    def run_step(self) -> StepResult:
        spec, step = self.world.machines["server12"].spec, replace(jobs.STEP, requires=())
        return run_cycle(spec, self.host, [step], lambda _result: None).results[0]

    def lock(self, stack: str, session: str = "held") -> None:
        claim = json.dumps({"command": "deploy", "owner": "ann", "stacks": [stack]})
        key = f"{KvKeys('nodeagent/demo/').data_locks}s"
        self.world.kv[key] = Entry(claim, next(self.world.index), session)

    def read_log(self, _task: SwarmTask, _lines: int) -> str:
        self.calls.append("log")
        return LOG

    def _query(self, path: str) -> Any:
        self.calls.append(path.partition("?")[0])
        if path.startswith("/services"):
            return [self.service.data] if self.service else []
        assert f"{STACK_LABEL}=shop" in urllib.parse.unquote(path)
        name = NAME if self.is_in_release else "shop_other"
        content = releases.Content({name: releases.StoredService({})})
        [stored] = releases.History("shop", ()).additions([(content, releases.UP)])
        return [{"Spec": {"Data": "damaged"}}, {"Spec": stored.body}]

    def _store(self, call: str, spec: JsonObject) -> str:
        self.calls.append(call)
        if not self.refusal:
            self.service = SwarmService({"ID": "s1", "Spec": spec})
        return self.refusal

    def _list_tasks(self):
        self.calls.append("tasks")
        return self.tasks

    def _remove(self, _service: SwarmService) -> bool:
        self.calls.append("remove")
        self.service = None
        return True


@pytest.mark.parametrize(
    ("keys", "state", "changes", "error"),
    [
        pytest.param(OURS, "complete", ["update"], "", id="our job has succeeded"),
        pytest.param(OURS, "failed", ["update"], "exit (3)", id="our job has failed"),
        pytest.param(PLAIN, "complete", ["update"], "", id="a service has run once"),
        pytest.param(SWARM_JOB, "complete", ["remove", "create"], "", id="a job of 0.6.0"),
        pytest.param(SWARM_JOB, "failed", ["remove", "create"], "exit (3)", id="a failed one"),
    ],
)
def test_what_has_ended_is_retired_with_its_result_and_log(
    keys: JsonObject, state: str, changes: list[str], error: str
) -> None:
    manager = Manager().add(keys, state)
    assert manager.run_step().message == jobs.SUMMARY
    assert manager.changes == changes
    assert (manager.result.error, manager.result.logs[0].text) == (error, LOG)

    manager.calls.clear()
    manager.run_step()
    assert manager.calls == ["/services"], "an idle cluster costs one request"


@pytest.mark.parametrize("keys", [OURS, SWARM_JOB, PLAIN, ONE_OFF])
@pytest.mark.parametrize("state", ["pending", "preparing", "running"])
def test_what_has_not_ended_is_left_alone(keys: JsonObject, state: str) -> None:
    manager = Manager().add(keys, state)
    assert manager.run_step().message == jobs.SUMMARY
    assert not manager.changes


@pytest.mark.parametrize("keys", [SWARM_JOB, PLAIN])
def test_what_dockers_client_has_created_is_left_alone(keys: JsonObject) -> None:
    manager = Manager(is_in_release=False).add(keys, "complete")
    manager.run_step()
    assert manager.calls == ["/services", "/configs"]


def test_a_job_that_has_long_been_waiting_for_a_node_is_retired_as_failed() -> None:
    manager = Manager().add(OURS, "pending", age_s=jobs.MAX_UNSCHEDULED_S)
    manager.run_step()
    assert manager.result.error == "it was not started"


def test_a_stack_is_left_to_the_command_that_has_locked_it() -> None:
    manager = Manager().add(OURS, "complete")
    manager.lock("shop")
    manager.run_step()
    assert not manager.changes
    manager.lock("shop", session="")
    manager.run_step()
    assert manager.changes == ["update"]


def test_a_lock_that_is_taken_while_the_log_is_read_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    manager = Manager().add(OURS, "complete")

    def read_log(_task: SwarmTask, _lines: int) -> str:
        manager.lock("shop")
        return LOG

    monkeypatch.setattr(manager, "read_log", read_log)
    manager.run_step()
    assert not manager.changes


def test_a_node_that_is_down_is_not_asked_for_its_log() -> None:
    manager = Manager().add(OURS, "complete", node="dead")
    manager.run_step()
    assert "log" not in manager.calls
    assert manager.changes == ["update"]


def test_only_one_log_is_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    manager = Manager().add(OURS, "complete", "complete", "complete")

    def read_log(_task: SwarmTask, _lines: int) -> str:
        manager.calls.append("log")
        raise NoAnswer("read", "the Engine", 5)

    monkeypatch.setattr(manager, "read_log", read_log)
    manager.run_step()
    assert (manager.calls.count("log"), manager.changes) == (1, ["update"])


def test_a_refusal_keeps_the_node_ready() -> None:
    manager = Manager(refusal="secret not found").add(OURS, "complete")
    result = manager.run_step()
    assert (result.state, result.code, manager.changes) == ("done", "step-retried", ["update"])


@pytest.mark.parametrize(
    ("state", "age_s", "is_removed"),
    [
        ("complete", 60, True),
        ("failed", 1, False),
        ("pending", 600, True),
        ("preparing", 600, False),
        ("running", 86400, False),
    ],
)
def test_a_one_off_service_is_removed_when_nobody_needs_it(
    state: str, age_s: float, is_removed: bool
) -> None:
    manager = Manager().add(ONE_OFF, state, age_s=age_s)
    manager.run_step()
    assert manager.changes == (["remove"] if is_removed else [])


@pytest.mark.parametrize(
    ("state", "error"),
    [("complete", ""), ("running", "its node was removed before it had finished")],
)
def test_a_job_is_retired_before_its_node_is_removed(state: str, error: str) -> None:
    manager = Manager().add(OURS, state, node="dead")
    manager.lock("shop")
    RemoveSwarmNode("dead", "worker2").apply(manager.host)
    assert manager.changes == ["update", "remove node"]
    assert manager.result.error == error


def test_removing_a_node_interrupts_no_job_on_other_nodes() -> None:
    manager = Manager().add(OURS, "running")
    RemoveSwarmNode("dead", "worker2").apply(manager.host)
    assert manager.changes == ["remove node"]

    manager = Manager().add(OURS, "complete", "running", node="dead")
    with pytest.raises(HostError, match="still running elsewhere"):
        RemoveSwarmNode("dead", "worker2", can_wait=True).apply(manager.host)
    assert not manager.changes


@pytest.mark.parametrize("keys", [OURS, SWARM_JOB])
@pytest.mark.parametrize("state", ["pending", "running"])
def test_a_restored_swarm_starts_no_job(keys: JsonObject, state: str) -> None:
    manager = Manager().add(keys, state)
    RetireAllJobs().apply(manager.host)
    assert manager.result.error == "it had not finished when the backup was taken"


def test_a_log_is_read_with_and_without_a_terminal() -> None:
    lines = [b"2027-01-02 second\n", b"2027-01-01 first\n"]
    framed = b"".join(b"\2\0\0\0" + len(line).to_bytes(4, "big") + line for line in lines)
    for stream in (framed, b"".join(lines).replace(b"\n", b"\r\n")):
        assert parse_log_lines(stream) == "2027-01-01 first\n2027-01-02 second"


@pytest.mark.parametrize(
    ("age_s", "desired", "changes"),
    [(30, "shutdown", ["update"]), (30, "remove", []), (1, "shutdown", []), (999, "shutdown", [])],
)
def test_a_task_that_the_swarm_has_failed_to_remove_is_removed(age_s, desired, changes):
    manager = Manager().add(OURS, "complete", age_s=age_s)
    retired = spec_with_result(manager.service, JobResult("", 1, 1))
    manager.service = SwarmService({**manager.service.data, "Spec": retired})
    manager.tasks = [SwarmTask({**manager.tasks[0].data, "DesiredState": desired})]
    manager.run_step()
    assert (manager.changes, manager.service.spec) == (changes, retired)

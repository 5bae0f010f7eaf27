"""Three managers and a worker pass a failure on through Consul, with few writes."""

from __future__ import annotations

import json
from dataclasses import dataclass, field, replace
from typing import Any

import pytest

from nodeagent.agent.features import heartbeat
from nodeagent.agent.features.service_failures import task_report
from nodeagent.agent.features.service_failures.answers import SAMPLING_S, TaskReporter
from nodeagent.agent.features.service_failures.publish import FailurePublisher, failure_signature
from nodeagent.agent.features.service_failures.records import (
    EXPIRY_S,
    MAX_FAILURES,
    ExplanationRequest,
    FailureRecord,
    MountSource,
    NodeReports,
    SwarmSnapshot,
    TaskReport,
)
from nodeagent.core import json_records
from nodeagent.diagnose.services import failing
from nodeagent.diagnose.services.failures import Explanation, ServiceFailure
from nodeagent.machine.model import ABSENT, FileStatus, JsonObject, Op
from nodeagent.machine.swarm.services import SwarmTask
from nodeagent.shared.records.kv_keys import KvKeys
from tests.unit.agent.features.service_failures.explain_in_process import explain_in_process
from tests.unit.clusters.native import ready_cluster
from tests.unit.fakes import World

KEYS = KvKeys("nodeagent/demo/")
SERVERS = ("server11", "server12", "server13")
WORKER = "worker21"


@dataclass
class Cluster:
    """A cluster with the service `web`, whose tasks fail on WORKER."""

    world: World
    running: int = 0
    failed: int = 1  # how many tasks have failed; only the last one is listed
    state: str = "failed"  # of that one
    paths: list[str] = field(default_factory=list)
    publishers: list[FailurePublisher] = field(default_factory=list)

    def query(self, path: str) -> Any:
        self.paths.append(path.partition("?")[0])
        service = {
            "ID": "s1",
            "Version": {"Index": 7},
            "Spec": {"Name": "web", "Mode": {"Replicated": {"Replicas": 1}}, "TaskTemplate": {}},
            "ServiceStatus": {"RunningTasks": self.running, "DesiredTasks": 1},
        }
        status = {"State": self.state, "Timestamp": "", "Err": f"port {self.failed}: unhealthy"}
        task = {"ID": f"t{self.failed}", "ServiceID": "s1", "NodeID": "n1", "Status": status}
        answers: JsonObject = {
            "/services": [service],
            "/tasks": [task | {"DesiredState": "shutdown"}] if self.failed else [],
            "/nodes": [{"ID": "n1", "Description": {"Hostname": WORKER}}],
            "/networks": [],
        }
        return answers[self.paths[-1]]

    def publish(self) -> FailureRecord:
        for publisher in self.publishers:
            publisher.publish(KEYS, is_after_event=True)
        return FailureRecord.parse(self.world.kv.get(KEYS.service_failures, ABSENT).value)

    def answer(self) -> bool:
        return TaskReporter(self.world.machines[WORKER].host).answer(KEYS)

    def pass_time(self, seconds: float) -> None:
        for clock in {id(each.clock): each.clock for each in self.world.machines.values()}.values():
            clock.t += seconds


def explain_last_task(state: SwarmSnapshot, _names: object) -> list[ServiceFailure]:
    """Explain as the real function does, with a text that differs for each task."""
    failures = []
    for task in state.tasks:
        report = state.reports.get(task["ID"])
        kind = "reported" if report else "unhealthy"
        why = Explanation(kind=kind, cause=task["ID"], nodes=(WORKER,), evidence=(task["ID"],))
        failures.append(ServiceFailure(service="web", symptom="fails", explanation=why))
    return failures


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Cluster:
    made = Cluster(ready_cluster(workers=2))
    report = TaskReport(task_id="t1", health_output="no curl, password=hunter22")
    explain_in_process(monkeypatch)
    monkeypatch.setattr(failing, "explain_services", explain_last_task)
    monkeypatch.setattr(task_report, "make_task_report", lambda *_: report)
    for name in SERVERS:
        monkeypatch.setattr(made.world.machines[name].engine, "query", made.query)
        made.publishers.append(FailurePublisher(made.world.machines[name].host))
    return made


def kind(record: FailureRecord) -> str:
    return "".join(failure.reason.kind for failure in record.failures)


def test_the_node_is_asked_about_a_task_that_has_completed(cluster: Cluster) -> None:
    """An unhealthy program may exit with 0 when the Swarm stops it."""
    cluster.state = "complete"
    assert [request.node for request in cluster.publish().requests] == [WORKER]


def test_a_healthy_swarm_costs_each_manager_one_request_and_no_write(cluster: Cluster) -> None:
    cluster.running = 1
    cluster.publish()
    assert cluster.paths == ["/services"] * 3
    assert KEYS.service_failures not in cluster.world.kv


def test_a_report_counts_for_later_tasks_and_goes_with_the_failure(cluster: Cluster) -> None:
    assert kind(cluster.publish()) == "unhealthy"
    assert cluster.answer()
    cluster.failed, cluster.running = 2, 1  # between two crashes
    assert kind(cluster.publish()) == "reported"
    assert "no curl, password=[redacted]" in cluster.world.kv[KEYS.task_reports(WORKER)].value
    cluster.failed = 0
    cluster.pass_time(4)
    assert not cluster.publish().failures
    assert not cluster.answer()
    assert KEYS.task_reports(WORKER) not in cluster.world.kv


def test_the_sockets_of_an_unhealthy_service_are_sampled_for_a_limited_time(cluster, monkeypatch):
    samples = [None, (), ("0.0.0.0:80",), ()]  # no task, starting, listening, stopping
    unhealthy = TaskReport(task_id="t1", is_unhealthy=True)
    monkeypatch.setattr(task_report, "make_task_report", lambda *_: unhealthy)
    monkeypatch.setattr(task_report.NodeExaminer, "listeners", lambda *_: samples.pop(0))
    cluster.publish()
    reporter = TaskReporter(cluster.world.machines[WORKER].host)
    while samples:
        assert reporter.answer(KEYS)
        assert reporter.is_sampling
    cluster.pass_time(SAMPLING_S + 1)
    assert reporter.answer(KEYS)
    assert not reporter.is_sampling
    stored = NodeReports.parse(cluster.world.kv[KEYS.task_reports(WORKER)].value)
    assert [each.listeners for each in stored.by_signature.values()] == [("0.0.0.0:80",)]


def test_a_report_stops_calling_a_disk_full_when_space_is_freed(cluster, monkeypatch):
    full = FileStatus(mode=0o40700, uid=0, gid=0, used_space_percent=100, used_inodes_percent=1)
    sources = (MountSource(source="db", path="/db", status=full),)
    report, host = TaskReport(task_id="t1", sources=sources), cluster.world.machines[WORKER].host
    monkeypatch.setattr(task_report.NodeExaminer, "complete", lambda *_: report)
    monkeypatch.setattr(host.files, "status", lambda _: replace(full, used_space_percent=8))
    cluster.publish()
    reporter = TaskReporter(host)
    for percent in (100, 8):
        reporter.answer(KEYS)
        stored = NodeReports.parse(cluster.world.kv[KEYS.task_reports(WORKER)].value)
        [answer] = stored.by_signature.values()
        assert answer.sources[0].status.used_space_percent == percent


def test_only_the_node_that_ran_the_task_is_believed(cluster: Cluster) -> None:
    [request] = cluster.publish().requests
    forged = NodeReports({request.signature: TaskReport(task_id="", health_output="forged")})
    write = Op("set", KEYS.task_reports("worker22"), json_records.dump(forged))
    cluster.world.machines["worker22"].host.consul.transact(write)
    cluster.pass_time(60)
    assert kind(cluster.publish()) == "unhealthy"


def test_a_crash_loop_is_seldom_written_and_never_expires(cluster: Cluster) -> None:
    times = set()
    for _ in range(200):
        record = cluster.publish()
        assert not record.is_expired(cluster.world.machines[WORKER].clock.now())
        times.add(record.written_at)
        cluster.failed += 1
        cluster.pass_time(6)
    assert len(times) <= 13


def test_a_node_removes_its_report_when_the_servers_fall_silent(cluster: Cluster) -> None:
    cluster.publish()
    assert cluster.answer()
    cluster.pass_time(EXPIRY_S + 1)
    assert not cluster.answer()


def test_the_record_of_release_0_2_0_is_deleted(cluster: Cluster) -> None:
    cluster.running = 1
    write = Op("set", KEYS.unschedulable_tasks, '[[["worker21", "db", "error", "", 1]], {}]')
    cluster.world.machines["server11"].host.consul.transact(write)
    cluster.publish()
    assert KEYS.unschedulable_tasks not in cluster.world.kv


def test_the_record_is_bounded_and_has_only_names(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    why = Explanation(kind="exit", cause="private", nodes=(WORKER,), evidence=("private",))
    failure = ServiceFailure(service="", symptom="", explanation=why, log_lines=("private",))
    names = [str(number) for number in range(120)]
    failures = [replace(failure, service=name) for name in names]
    monkeypatch.setattr(failing, "explain_services", lambda *_: failures)
    services = [{"ID": name, "Spec": {"Name": name}} for name in names]
    state = SwarmSnapshot(now=0, services=services, tasks=[], nodes=[])
    text = failing.answer(json_records.dump(ExplanationRequest(names, state)))
    assert len(json.loads(text)["failures"]) == MAX_FAILURES
    assert len(text) < 40_000
    assert "private" not in text
    assert json.loads(text)["has_only_names"], "a server of 0.7.0 would rewrite it"


def test_a_tasks_signature_is_that_of_earlier_releases() -> None:
    """Managers of two releases would otherwise replace each other's requests."""
    status = {"Err": "task t1: non-zero exit (3)", "ContainerStatus": {"ExitCode": 3}}
    task = {"ID": "t1", "ServiceID": "s1", "NodeID": "n1", "Spec": {"ForceUpdate": 0}}
    assert failure_signature(SwarmTask(task | {"Status": status})) == "93b234b87e9c"


@pytest.mark.parametrize("record", ["absent", "damaged", "expired-empty", "expired-with-failure"])
@pytest.mark.parametrize("is_failing", [False, True])
def test_the_heartbeat_asks_the_swarm_unless_the_record_is_current(
    cluster: Cluster, record: str, is_failing: bool
) -> None:
    server = cluster.world.machines[SERVERS[0]]
    texts = {"damaged": '{"failures": [', "expired-empty": FailureRecord(written_at=1).dump()}
    if record in texts:
        server.host.consul.transact(Op("set", KEYS.service_failures, texts[record]))
    if record == "expired-with-failure":
        assert cluster.publish().failures
        cluster.pass_time(EXPIRY_S + 1)
    if not is_failing:
        cluster.running, cluster.failed = 1, 0
    problems = heartbeat.find_problems(server.spec, server.host)
    assert ("service web is failing" in problems) == is_failing

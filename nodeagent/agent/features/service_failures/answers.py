"""Answers the servers' requests on every node: for reports on failed tasks, and for a diagnosis."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from nodeagent.agent.features.service_failures.records import (
    ENGINE_LOG_LINES,
    MAX_FINDINGS,
    MAX_REPORTS_BYTES,
    FailureRecord,
    NodeReports,
    ReportRequest,
    TaskReport,
    bounded_report,
)
from nodeagent.core import json_records, json_text, paths
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import ABSENT, Op, short_hostname
from nodeagent.machine.process import subprocesses
from nodeagent.machine.protocols import Host
from nodeagent.shared.findings import JsonResult
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.reports.diagnose_report import TASKS_CHECK

EXAMINATION_S = 8.0  # for all requests together
# After a health check has stopped a task, the sockets of its successors are sampled for this long.
SAMPLING_S = 200.0  # two task lifetimes, with the Engine's default of three checks in 90 s
_CONTAINER_ID = re.compile(r"[0-9a-f]{64}")


@dataclass
class TaskReporter:
    """Keeps this node's task reports in Consul in line with the servers' requests."""

    host: Host
    is_sampling: bool = False  # `answer` should be called again soon
    _answered: frozenset[ReportRequest] = frozenset()
    _sampled_since: dict[tuple[str, int], float] = field(default_factory=dict)  # service, version

    def answer(self, keys: KvKeys) -> bool:
        """Write or remove the reports, and return whether there are any; raises HostError."""
        node = short_hostname(self.host.network.hostname())
        key = keys.task_reports(node)
        entries = self.host.consul.get(keys.service_failures, key)
        record = FailureRecord.parse(entries.get(keys.service_failures, ABSENT).value)
        requests = [request for request in record.requests if request.node == node]
        if not requests or record.is_expired(self.host.clock.now()):
            self._sampled_since = {}
            if key in entries:
                self.host.consul.transact(Op("delete", key))
            return False
        stored = NodeReports.parse(entries.get(key, ABSENT).value).by_signature
        reports = self._make_reports(requests, stored)
        reports |= self._sample_listeners(requests, reports)
        if reports != stored:
            self.host.consul.transact(Op("set", key, json_records.dump(NodeReports(reports))))
        self._answered = frozenset(requests)
        return True

    def _make_reports(
        self, requests: Sequence[ReportRequest], stored: Mapping[str, TaskReport]
    ) -> dict[str, TaskReport]:
        """Return a report for each request. A report is kept after its container is removed."""
        from nodeagent.agent.features.service_failures.task_report import (
            NodeExaminer,
            make_task_report,
        )

        reports = {
            each.signature: stored[each.signature] for each in requests if each.signature in stored
        }
        reports = {key: _with_present_space(self.host, each) for key, each in reports.items()}
        unanswered = [
            each for each in requests if each not in self._answered or each.signature not in stored
        ]
        if not unanswered:
            return reports
        if not self.host.systemd.unit(paths.ENGINE_UNIT).is_active:  # a request would start it
            raise HostError("inspect a task in", "the Docker Engine", "it is not running")
        engine_log: Sequence[str] = ()
        with contextlib.suppress(HostError):
            engine_log = self.host.systemd.last_lines(paths.ENGINE_UNIT, ENGINE_LOG_LINES)
        examiner = NodeExaminer(self.host, self.host.clock.monotonic() + EXAMINATION_S)
        for request in unanswered:
            container = None
            if _CONTAINER_ID.fullmatch(request.container_id):
                container = self.host.engine.query(f"/containers/{request.container_id}/json")
            report = make_task_report(request.task_id, container, engine_log)
            if report == TaskReport(task_id=request.task_id):
                report = reports.get(request.signature, report)
            examined = examiner.complete(report, request, container or {})
            if container is None:  # only the container lists the bind mounts
                examined = replace(examined, sources=report.sources or examined.sources)
            if request.signature in stored:
                examined = replace(examined, listeners=stored[request.signature].listeners)
            reports[request.signature] = bounded_report(examined)
        return reports

    def _sample_listeners(
        self, requests: Sequence[ReportRequest], reports: Mapping[str, TaskReport]
    ) -> dict[str, TaskReport]:
        """Return the updated reports of unhealthy tasks for which more sockets are now known.

        The sample with the most sockets is kept, because a program has fewer while it starts or
        stops.
        """
        from nodeagent.agent.features.service_failures.task_report import NodeExaminer

        now = self.host.clock.monotonic()
        updated = {}
        self.is_sampling = False
        for request in requests:
            report = reports[request.signature]
            if not report.is_unhealthy:
                continue
            since = self._sampled_since.setdefault((request.service, request.version), now)
            if now - since > SAMPLING_S or not self.host.systemd.unit(paths.ENGINE_UNIT).is_active:
                continue
            self.is_sampling = True
            sample = NodeExaminer(self.host, now + EXAMINATION_S).listeners(request.service)
            if sample is None:
                continue
            if report.listeners is None or len(sample) > len(report.listeners):
                updated[request.signature] = bounded_report(replace(report, listeners=sample))
        return updated


def _with_present_space(host: Host, report: TaskReport) -> TaskReport:
    """Update a report that has a full disk in it, since no new task may follow to replace it."""
    sources = []
    for source in report.sources:
        status = None
        if source.is_full:
            with contextlib.suppress(HostError):
                status = host.files.status(Path(source.path))
        sources.append(replace(source, status=status or source.status))
    return replace(report, sources=tuple(sources))


# -- Diagnosis on request

DIAGNOSE_S = 40
_CHECKS_OF_RUNNING_TASKS = ("use.limits", "use.listeners", "use.connections")


@frozen_dataclass(kw_only=True)
class NodeFinding(JsonResult):
    """A subset of the keys of an entry of `checks` in docs/diagnose.schema.json."""

    service: str
    peer: str = ""

    @property
    def is_unchecked(self) -> bool:
        """Whether it reports that a check of running tasks could not be run."""
        return self.status in ("unknown", "skipped") and self.id in _CHECKS_OF_RUNNING_TASKS


_NOT_EXAMINED = NodeFinding(
    id=_CHECKS_OF_RUNNING_TASKS[0],
    status="unknown",
    reason="diagnose has failed",
    cause="",
    confidence="",
    evidence=(),
    fix=(),
    service="",
)


@frozen_dataclass
class NodeDiagnosis:
    """A node's answer to a diagnosis request. It is untrusted: root on a worker can write it."""

    request_index: int = 0
    is_done: bool = False  # if not, it only acknowledges the request
    findings: tuple[NodeFinding, ...] = ()

    @classmethod
    def parse(cls, text: str) -> NodeDiagnosis:
        parsed = json_records.parse(cls, text) if len(text) <= MAX_REPORTS_BYTES else None
        return parsed or cls()


def answer_diagnosis_request(host: Host, keys: KvKeys, node: str) -> None:
    """Diagnose this node if there is an unanswered request; raises HostError.

    A server writes the request when someone runs `diagnose SERVICE` there. The answer contains the
    index of the request's key. Neither key is deleted, so that concurrent requests cannot interfere
    with each other.
    """
    request_key, key = keys.diagnosis_request(node), keys.diagnosis(node)
    entries = host.consul.get(request_key, key)
    answer = NodeDiagnosis(entries.get(request_key, ABSENT).index)
    stored = NodeDiagnosis.parse(entries.get(key, ABSENT).value)
    is_answered = stored.is_done and stored.request_index == answer.request_index
    if is_answered or not answer.request_index:
        return
    host.consul.transact(Op("set", key, json_records.dump(answer)))
    try:
        found = _diagnose()
    except HostError:
        found = NodeDiagnosis(findings=(_NOT_EXAMINED,))
    answer = replace(found, request_index=answer.request_index, is_done=True)
    while len(json_records.dump(answer)) > MAX_REPORTS_BYTES:
        answer = replace(answer, findings=answer.findings[:-1])
    host.consul.transact(Op("set", key, json_records.dump(answer)))


def _diagnose() -> NodeDiagnosis:
    """Run `diagnose` outside the agent's sandbox. With `--bundle` it waits for all facts."""
    script = f"{paths.LAUNCHER} diagnose --bundle - --with-logs 2>/dev/null || true"
    command = subprocesses.systemd_run_command(
        *("/bin/sh", "-c", script),
        options=("--wait", "--pipe"),
        properties=(f"RuntimeMaxSec={DIAGNOSE_S}",),
    )
    output = subprocesses.run(*command, timeout_s=DIAGNOSE_S)
    try:
        bundle = json_text.parse(output)
        findings = [
            json_records.from_json(NodeFinding, each) for each in bundle["verdict"]["checks"]
        ]
    except (ValueError, KeyError, TypeError) as error:
        raise HostError("diagnose", "this node", "its report is cut off") from error
    # The servers explain failed tasks themselves, so the tasks' log lines need not leave this node.
    kept = [each for each in findings if each.service and each.id != TASKS_CHECK]
    cause_ids = {each.reason for each in kept} - {TASKS_CHECK}
    causes = [each for each in findings if each.id in cause_ids and not each.service]
    unchecked = [each for each in findings if each.is_unchecked]
    return NodeDiagnosis(findings=(*unchecked, *causes, *kept)[:MAX_FINDINGS])

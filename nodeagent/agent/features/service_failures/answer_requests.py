"""On every node, answers the servers' requests about tasks that have failed here."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from nodeagent.agent.features.service_failures.consul_records import (
    FailureRecord,
    NodeReports,
    ReportRequest,
    bounded_report,
)
from nodeagent.agent.features.service_failures.explanation_input import TaskReport
from nodeagent.agent.features.service_failures.size_limits import ENGINE_LOG_LINES
from nodeagent.core import json_records, paths
from nodeagent.core.errors import HostError
from nodeagent.machine.model import ABSENT, Op, short_hostname
from nodeagent.machine.protocols import Host
from nodeagent.shared.records.kv_keys import KvKeys

EXAMINATION_S = 8.0  # for all requests together
_CONTAINER_ID = re.compile(r"[0-9a-f]{64}")


@dataclass
class TaskReporter:
    """Keeps this node's reports in Consul equal to what the servers ask for."""

    host: Host
    _answered: frozenset[ReportRequest] = frozenset()

    def answer(self, keys: KvKeys) -> bool:
        """Write or remove the reports, and return whether there are any; raises HostError."""
        node = short_hostname(self.host.network.hostname())
        key = keys.task_reports(node)
        entries = self.host.consul.get(keys.service_failures, key)
        record = FailureRecord.parse(entries.get(keys.service_failures, ABSENT).value)
        requests = [request for request in record.requests if request.node == node]
        if not requests or record.is_expired(self.host.clock.now()):
            if key in entries:
                self.host.consul.transact(Op("delete", key))
            return False
        stored = NodeReports.parse(entries.get(key, ABSENT).value).by_signature
        reports = self._make_reports(requests, stored)
        if reports != stored:
            self.host.consul.transact(Op("set", key, json_records.dump(NodeReports(reports))))
        self._answered = frozenset(requests)
        return True

    def _make_reports(
        self, requests: Sequence[ReportRequest], stored: Mapping[str, TaskReport]
    ) -> dict[str, TaskReport]:
        """Return a report for each request. One stays if the task's container has gone since."""
        from nodeagent.agent.features.service_failures.examine_node import NodeExaminer
        from nodeagent.agent.features.service_failures.task_report import make_task_report

        reports = {
            each.signature: stored[each.signature] for each in requests if each.signature in stored
        }
        unanswered = [
            each for each in requests if each not in self._answered or each.signature not in stored
        ]
        if not unanswered:
            return reports
        if not self.host.systemd.unit(paths.ENGINE_UNIT).is_active:  # a request would start it
            raise HostError("inspect a task in", "the Docker Engine", "it does not run")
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
            if container is None:  # it named the bind mounts
                examined = replace(examined, sources=report.sources or examined.sources)
            reports[request.signature] = bounded_report(examined)
        return reports

"""Runs `diagnose` on a cluster's machines, and reads their reports."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from nodeagent.core import json_records
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.diagnosis.worker_report import LEFT_OUT, limit_to_worker
from nodeagent.laptop.fetch_status import ClusterState, ask_cluster_state
from nodeagent.laptop.machine_lists.machine_list import Target
from nodeagent.laptop.ssh.remote_cluster import RemoteCluster
from nodeagent.laptop.ssh.remote_verbs import (
    NoMachineAnswers,
    first_answer,
    query_json,
    servers_first,
)
from nodeagent.machine.model import JsonObject
from nodeagent.shared.findings import (
    LAYERS,
    Check,
    Confidence,
    Finding,
    JsonResult,
    Result,
    Verdict,
)
from nodeagent.shared.reports.diagnose_report import (
    TASKS_CHECK,
    ServiceList,
    ServiceVerdict,
    judge_service,
)

TIMEOUT_S = 180.0  # a node makes up to four attempts, of 30 s each with --deep
_UNPROVED: dict[str, Confidence] = {"likely": "likely", "possible": "possible"}
# Release 0.2.0 names a service only in the cause (its nodeagent/diagnose/use/checks.py).
_LEGACY_SERVICE = re.compile(r"service (\S+) ")


@frozen_dataclass
class NodeReport:
    """What `diagnose` has found on one node."""

    verdict: Verdict
    took_s: float
    data: JsonObject  # as the node has printed it: docs/diagnose.schema.json
    services: ServiceList = ServiceList()

    def about(self, word: str) -> ServiceVerdict:
        """Return what the node says about a service or stack; raises as `judge_service`."""
        return judge_service(self.verdict, self.services, word)


@frozen_dataclass
class ClusterReports:
    """All that the machines have answered."""

    by_machine: dict[Target, NodeReport | HostError]  # servers first
    state: ClusterState  # without nodes if no machine's Consul answers
    directory: str = "CLUSTER"  # as it was typed

    @property
    def answers(self) -> dict[Target, NodeReport]:
        """The reports of the machines that have given one."""
        return {key: each for key, each in self.by_machine.items() if isinstance(each, NodeReport)}

    @property
    def manager(self) -> Target | None:
        """The first node that has judged all services itself, so that no worker's word counts."""
        return next((key for key, each in self.answers.items() if each.services.is_manager), None)


def diagnose_node(cluster: RemoteCluster, machine: Target, *, options: Sequence[str]) -> NodeReport:
    """Return a node's report; raises HostError if it gives none."""
    parse = partial(parse_report_of, machine)
    return query_json(cluster, machine, ("diagnose", *options), parse, timeout_s=TIMEOUT_S)


def diagnose_all(cluster: RemoteCluster, *, options: Sequence[str]) -> ClusterReports:
    """Diagnose all listed machines in parallel, and ask one of them which nodes there are."""
    machines = servers_first(cluster.machines)
    reports = cluster.on_each(partial(diagnose_node, cluster, options=options), machines)
    answering = [machine for machine in machines if isinstance(reports[machine], NodeReport)]
    state = ClusterState("")
    with contextlib.suppress(NoMachineAnswers):
        _, state = first_answer(partial(ask_cluster_state, cluster), answering)
    return ClusterReports(reports, state, str(cluster.directory.path))


def with_servers_advice(
    cluster: RemoteCluster, reports: ClusterReports, word: str
) -> ClusterReports:
    """Have a server ask about a service or stack, if a worker's fix for it was left out.

    A server knows which services run on that worker, and passes on the fixes that it can check.
    """
    answers, server = reports.answers, reports.manager
    if server is None:
        return reports
    own = answers[server].about(word)
    findings = [each.finding for report in answers.values() for each in report.verdict.results]
    is_left_out = any(
        each and each.service in own.names and LEFT_OUT in each.evidence for each in findings
    )
    if own.outcome == "fail" or not is_left_out:
        return reports
    with contextlib.suppress(HostError):
        report = diagnose_node(cluster, server, options=(word,))
        return replace(reports, by_machine=reports.by_machine | {server: report})
    return reports


@frozen_dataclass
class _JsonVerdict:
    outcome: str
    check: str
    cause: str
    waits_for: str


@frozen_dataclass(kw_only=True)
class _JsonResult(JsonResult):
    layer: str
    look: tuple[str, ...] = ()
    service: str | None = None  # None from 0.2.0
    nodes: tuple[str, ...] = ()


@frozen_dataclass
class _JsonReport:
    duration_ms: int
    verdict: _JsonVerdict
    checks: tuple[_JsonResult, ...]
    services: ServiceList = ServiceList()


def parse_report_of(machine: Target, data: Any) -> NodeReport:
    """Return as much of a report as counts for the machine's role; raises as `_parse_report`."""
    report = _parse_report(data)
    if machine.role == "server":
        return report
    return _parse_report(limit_to_worker(report.data, machine.name))


def _parse_report(data: Any) -> NodeReport:
    """Reverse `report.as_json`; raises ValueError for anything else."""
    report = json_records.from_json(_JsonReport, data)
    results = tuple(_to_result(entry, report.verdict) for entry in report.checks)
    verdict = Verdict(results, report.verdict.waits_for, report.verdict.outcome == "converging")
    return NodeReport(verdict, report.duration_ms / 1000, data, report.services)


def _service_of(entry: _JsonResult) -> str:
    if entry.service is not None:
        return entry.service
    named = _LEGACY_SERVICE.match(entry.cause)
    return named[1] if named and entry.id in (TASKS_CHECK, "use.aside") else ""


def _to_result(entry: _JsonResult, verdict: _JsonVerdict) -> Result:
    layer = entry.layer if entry.layer in LAYERS else LAYERS[-1]  # a later release may have more
    check = Check(entry.id, layer, description="", judge=lambda _facts: ())
    if not entry.cause:
        return Result(check, entry.status, reason=entry.reason)
    is_root_cause = (entry.id, entry.cause) == (verdict.check, verdict.cause)
    finding = Finding(
        cause=entry.cause,
        evidence=entry.evidence,
        fix=entry.fix,
        look=entry.look,
        service=_service_of(entry),
        nodes=entry.nodes,
        confidence=_UNPROVED.get(entry.confidence, "proved"),
        # With a layer, a warning stays the `Verdict.root_cause` if it was on the node.
        layer=layer if is_root_cause else "",
    )
    return Result(check, entry.status, finding, entry.reason)

"""Combines the reports of all nodes into one verdict, with causes before their effects.

Each node has separated its own causes from their consequences. What remains is that nodes report
each other's faults. A finding is an effect of a fault on another node if all of this holds:

- its check observes other nodes (OBSERVED_CHECKS);
- it is about that node;
- the fault there is in what the check observes, or has broken that by the node's own report.

`Finding.nodes` says which nodes a finding is about. Only where that is empty, as from 0.2.0, is
its text searched for their names and addresses. This module is pure.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace

from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import HostError, LoginError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.diagnosis.fetch_reports import ClusterReports
from nodeagent.laptop.fetch_status import ClusterState, NodeState
from nodeagent.laptop.machine_lists.machine_list import Target
from nodeagent.laptop.ssh.remote_verbs import VerbFailed, describe_error
from nodeagent.shared.findings import (
    LAYERS,
    Check,
    CheckPatterns,
    Finding,
    Outcome,
    Result,
    Status,
    Verdict,
    matches_any,
)
from nodeagent.shared.reports.diagnose_report import (
    ALWAYS_SHOWN_NOTES,
    TASKS_CHECK,
    ServiceVerdict,
    awaited,
    select_results,
)

# Findings that are made on the owner's computer, and have no page.
SSH_LOGIN = Check("ssh.login", "run", "the machine answers over SSH", lambda _facts: ())
SSH_REPORT = Check("ssh.report", "run", "diagnose runs there", lambda _facts: ())
COMING_UP = Check("", "run", "the node has come up", lambda _facts: ())

_MACHINE = ("ssh.*", "host.net.*")
_CONSUL = (*_MACHINE, "unit.consul", "unit.systemengine", "consul")
_ENGINE = (
    *(*_MACHINE, "unit.docker", "unit.containerd"),
    *("eng.containerd", "eng.socket", "eng.api", "swarm"),
)
#: For each check that observes other nodes: the checks whose failure there it notices.
OBSERVED_CHECKS: dict[str, CheckPatterns] = {
    "host.net.peers": (*_CONSUL, *_ENGINE),
    **dict.fromkeys(("consul.tls", "consul.dc", "consul.nodeid", "consul.nodename"), _CONSUL),
    **dict.fromkeys(("consul.gossip", "consul.split", "consul.bootstrap"), _CONSUL),
    **dict.fromkeys(("consul.quorum", "consul.elections", "consul.members"), _CONSUL),
    "consul.autopilot": _CONSUL,
    **dict.fromkeys(("swarm.state", "swarm.managers", "swarm.nodes", "swarm.overlay"), _ENGINE),
    TASKS_CHECK: ("ssh.login", TASKS_CHECK),
}
_CHECKS_THAT_LIST_ALL_SERVERS = ("consul.quorum", "consul.split")  # in their evidence
_SEVERITY_RANKS = {"fail": 0, "crash": 0, "warn": 1, "converging": 2, "info": 3}


@dataclass(eq=False)
class ClusterFinding:
    """A finding, with all machines that have it. The evidence is that of the first one."""

    machines: list[Target]
    check: Check
    status: Status
    finding: Finding
    layer_rank: int = 0  # its index in LAYERS, by its place in the node's report
    is_cause_of_failure: bool = False  # the root cause of a broken node, which may be a warning
    broken_checks: list[Check] = field(default_factory=list)  # on its own node, by this fault
    effects: list[ClusterFinding] = field(default_factory=list)  # on other nodes

    @property
    def is_service_failure(self) -> bool:
        """Whether it is the failure of a service, which all nodes report alike."""
        return self.check.id == TASKS_CHECK and bool(self.finding.service)

    @property
    def is_from_server(self) -> bool:
        """Whether a server has written it. A worker's is only that worker's word."""
        return self.machines[0].role == "server"

    @property
    def names(self) -> list[str]:
        """The nodes that have it; if a server says which nodes it is about, those."""
        if self.is_from_server and (self.is_service_failure or self.finding.nodes):
            return list(self.finding.nodes)
        return [machine.name for machine in self.machines]


@frozen_dataclass
class ClusterVerdict:
    """The diagnosis of a whole cluster."""

    reports: ClusterReports
    findings: list[ClusterFinding]  # the cause first; effects are only in their causes
    unlisted_nodes: list[NodeState]  # the cluster has them, but they were not examined
    service: ServiceVerdict | None = None  # if one was asked about: by the node that knows most

    @property
    def root_cause(self) -> ClusterFinding | None:
        return next((each for each in self.findings if each.status != "info"), None)

    @property
    def outcome(self) -> Outcome:
        """As on a node, but one that is coming up hides no warning or unknown check of another."""
        statuses = {finding.status for finding in self.findings}
        if "fail" in statuses or "crash" in statuses:
            return "fail"
        if "warn" in statuses:
            return "warn"
        if self.service is not None and "converging" not in statuses:
            return self.service.outcome
        if self.names_with_outcome("incomplete"):
            return "incomplete"
        return "converging" if "converging" in statuses else "ok"

    def names_with_outcome(self, *outcomes: Outcome) -> list[str]:
        """Return the machines whose own report has one of these outcomes."""
        answers = self.reports.answers
        return [each.name for each in answers if answers[each].verdict.outcome in outcomes]


def judge_cluster(reports: ClusterReports, *, with_notes: bool) -> ClusterVerdict:
    """Return the verdict. Without `with_notes`, it has only the notes that a node always shows."""
    node_findings: list[ClusterFinding] = []
    for machine, report in reports.answers.items():
        node_findings += _node_findings(machine, report.verdict, with_notes=with_notes)
    if reports.manager is not None:
        told = {
            each.finding.cause
            for each in node_findings
            if each.is_from_server and each.finding.service
        }
        node_findings = [
            each
            for each in node_findings
            if each.is_from_server or not (each.is_service_failure or each.finding.cause in told)
        ]
    findings = _merge_equal(_each_drained_node_once(_each_service_once(node_findings)))
    findings += _ssh_findings(reports, findings)
    findings = _without_effects(findings, reports.state)
    listed = {reports.state.node_of(machine) for machine in reports.by_machine}
    unlisted = [node for node in reports.state.nodes if node not in listed]
    return ClusterVerdict(reports, sorted(findings, key=_rank), unlisted)


def judge_cluster_service(reports: ClusterReports, word: str) -> ClusterVerdict:
    """Return the verdict on a service or stack; raises UsageError if the Swarm has none such."""
    answers, manager = reports.answers, reports.manager
    if not answers:
        return judge_cluster(reports, with_notes=False)
    verdicts = [answers[each].about(word) for each in ([manager] if manager else answers)]
    best = min(verdicts, key=lambda verdict: verdict.outcome == "incomplete")
    names = frozenset(name for verdict in verdicts for name in verdict.names)
    if silent := [machine.name for machine in reports.by_machine if machine not in answers]:
        best = replace(best, not_examined=f"its containers on {', '.join(silent)}, if it has any")
    by_machine = dict(reports.by_machine)
    for machine, report in answers.items():
        results = tuple(select_results(report.verdict, names))
        by_machine[machine] = replace(report, verdict=Verdict(results))
    whole = judge_cluster(replace(reports, by_machine=by_machine), with_notes=True)
    # With a manager's answer, another node's fault counts only if it explains a service's failure.
    findings = [
        each for each in whole.findings if not manager or _concerns_service(each, best.verdict)
    ]
    return ClusterVerdict(reports, findings, whole.unlisted_nodes, best)


def _concerns_service(finding: ClusterFinding, managers_verdict: Verdict) -> bool:
    if any(each.finding.service for each in (finding, *finding.effects)):
        return True
    return any(result.finding is finding.finding for result in managers_verdict.results)


def _each_service_once(findings: Sequence[ClusterFinding]) -> list[ClusterFinding]:
    """Keep only one node's findings for each failing service: a server's, which are the newest.

    Those that name nodes are preferred, because release 0.2.0 names neither nodes nor causes. Of
    workers, only the one on which the service fails knows details.
    """
    failures = [each for each in findings if each.is_service_failure]
    reporters: dict[str, list[Target]] = {}
    for each in sorted(failures, key=_reporter_rank):
        reporters.setdefault(each.finding.service, each.machines)
    return [
        each
        for each in findings
        if not each.is_service_failure or each.machines == reporters[each.finding.service]
    ]


def _reporter_rank(each: ClusterFinding) -> tuple[bool, bool, bool]:
    is_own = each.is_from_server or each.machines[0].name in each.finding.nodes
    return not each.is_from_server, not each.finding.nodes, not is_own


def _each_drained_node_once(findings: Sequence[ClusterFinding]) -> list[ClusterFinding]:
    """Keep one finding for a node that all others report too: a server's, with the worst status."""
    about_nodes = [each for each in findings if each.finding.nodes and not each.finding.service]
    kept: dict[tuple[str, ...], ClusterFinding] = {}
    for each in sorted(about_nodes, key=lambda each: (not each.is_from_server, _rank(each))):
        first = kept.setdefault(each.finding.nodes, each)
        first.status = min(first, each, key=_rank).status
    return [each for each in findings if each not in about_nodes] + list(kept.values())


def _node_findings(
    machine: Target, verdict: Verdict, *, with_notes: bool
) -> Iterator[ClusterFinding]:
    """Yield a node's own findings, and one more if it is coming up."""
    failure_cause = verdict.root_cause if verdict.outcome == "fail" else None
    for position, result in enumerate(verdict.results):
        is_note = result.status == "info" and (with_notes or result.check.id in ALWAYS_SHOWN_NOTES)
        if not result.is_open and not is_note:
            continue
        # A step's finding can be in an earlier layer than its check, which only its place shows.
        layer_rank = min(LAYERS.index(later.check.layer) for later in verdict.results[position:])
        consequences = _consequences(result, verdict)
        yield ClusterFinding(
            [machine],
            result.check,
            result.status,
            result.finding or Finding(cause=""),
            layer_rank,
            is_cause_of_failure=result is failure_cause,
            broken_checks=[result.check, *consequences],
        )
    if verdict.outcome == "converging":
        finding = Finding(cause=f"waits for {awaited(verdict)}")
        pending = [each.check for each in verdict.results if each.status == "converging"]
        yield ClusterFinding([machine], COMING_UP, "converging", finding, broken_checks=pending)


def _consequences(cause: Result, verdict: Verdict) -> list[Check]:
    """Return the checks that fail, or cannot run, on the same node because of this result."""
    return [
        result.check
        for result in verdict.results
        if result.status in ("explained", "skipped") and result.reason == cause.check.id
    ]


def _merge_equal(findings: Iterable[ClusterFinding]) -> list[ClusterFinding]:
    """Merge the findings that have the same check, status, cause and fix."""
    merged: dict[object, ClusterFinding] = {}
    for each in findings:
        key = (each.check.id, each.status, each.finding.cause, each.finding.fix)
        first = merged.setdefault(key, each)
        if not first.is_from_server and first.finding.look != each.finding.look:
            first.finding = replace(first.finding, look=())  # it would be shown for both
        if each.machines[0] != first.machines[-1]:  # they come machine by machine
            first.machines += each.machines
            first.broken_checks += each.broken_checks
    return list(merged.values())


def _ssh_findings(
    reports: ClusterReports, findings: Sequence[ClusterFinding]
) -> list[ClusterFinding]:
    """Return the findings for the machines that have given no report."""
    errors = {
        machine: error
        for machine, error in reports.by_machine.items()
        if isinstance(error, HostError)
    }
    is_nobody_examined = len(errors) == len(reports.by_machine)
    groups: dict[tuple[Check, Status, str], list[Target]] = {}
    for machine, error in errors.items():
        kind: tuple[Check, Status, str]
        if isinstance(error, VerbFailed):
            kind = (SSH_REPORT, "fail", "SSH works, but nodeagent gives no diagnosis")
        elif is_nobody_examined:
            kind = (SSH_LOGIN, "fail", "no answer over SSH, so nothing was examined")
        elif _is_missed(machine, findings, reports.state):
            kind = (SSH_LOGIN, "fail", "no answer over SSH, and missing for other nodes too")
        else:
            kind = (SSH_LOGIN, "warn", "no answer over SSH, but no other node reports it missing")
        groups.setdefault(kind, []).append(machine)

    ssh_findings = []
    for (check, status, cause), machines in groups.items():
        fix = [machine.login.command_line() for machine in machines]
        if check is SSH_REPORT:
            fix = [machine.login.command_line("nodeagent diagnose") for machine in machines]
        elif status == "fail":
            fix.insert(0, "start each machine that is off, at its provider; then try:")
            if not is_nobody_examined:
                fix.append("if one is lost, rebuild it, or give the login of a new one:")
                add = f"nodeagent add {reports.directory}"
                fix += [f"{add} {each.name} {each.ssh} --replace" for each in machines]
        evidence = tuple(_error_evidence(machine, errors[machine]) for machine in machines)
        finding = Finding(cause=cause, evidence=evidence, fix=tuple(fix))
        ssh_findings.append(ClusterFinding(machines, check, status, finding, broken_checks=[check]))
    return ssh_findings


def _error_evidence(machine: Target, error: HostError) -> str:
    """Describe the error; the hint of a LoginError is left out, because it is the fix."""
    if isinstance(error, LoginError):
        return one_line(f"{machine.name}: {error.cause}")
    return describe_error(machine, error)


def _is_missed(machine: Target, findings: Iterable[ClusterFinding], state: ClusterState) -> bool:
    """Whether other nodes miss a machine. Consul's state alone is stale without a leader."""
    node = state.node_of(machine)
    if node is not None and node.state == "missing":
        return True
    about_nodes = [finding for finding in findings if not finding.is_service_failure]
    return any(_observes(finding, machine, state) for finding in about_nodes)


def _observes(finding: ClusterFinding, machine: Target, state: ClusterState) -> bool:
    """Whether this is another node's finding about that machine."""
    if finding.check.id not in OBSERVED_CHECKS or finding.status == "info":
        return False
    if finding.machines == [machine] and not finding.is_service_failure:
        return False
    names = {machine.name.lower(), machine.address}
    node = state.node_of(machine)
    if node is not None:
        names |= {node.name, node.address}
    if finding.finding.nodes or finding.is_service_failure:
        return not names.isdisjoint(finding.finding.nodes)
    texts = [finding.finding.cause]
    if finding.check.id not in _CHECKS_THAT_LIST_ALL_SERVERS:
        texts += finding.finding.evidence
    words = re.findall(r"[\w-]+(?:\.[\w-]+)*", " ".join(texts))
    return not names.isdisjoint(words)


def _without_effects(
    findings: Sequence[ClusterFinding], state: ClusterState
) -> list[ClusterFinding]:
    """Move each effect into the first finding that can have caused it, and return the rest."""
    remaining = list(findings)
    for cause in sorted(findings, key=lambda each: (_is_indirect(each), _rank(each))):
        if cause not in remaining:
            continue
        cause.effects = [other for other in remaining if _explains(cause, other, state)]
        remaining = [other for other in remaining if other not in cause.effects]
    return remaining


def _is_indirect(finding: ClusterFinding) -> bool:
    """Whether its node may itself suffer from another one: it is coming up, or misses others."""
    return finding.status == "converging" or finding.check.id in OBSERVED_CHECKS


def _explains(cause: ClusterFinding, other: ClusterFinding, state: ClusterState) -> bool:
    """Whether `other` is an effect of `cause`.

    Nodes that cannot reach each other all fail, and name each other. None of them is the cause, so
    such a failure explains only warnings: a node that is cut off, and the others that miss it.
    """
    if cause.status not in ("fail", "converging") or cause.is_service_failure:
        return False
    if _is_indirect(cause) and other.status != "warn":
        return False
    observed = OBSERVED_CHECKS.get(other.check.id, ())
    if not any(matches_any(check, observed) for check in cause.broken_checks):
        return False
    return any(_observes(other, machine, state) for machine in cause.machines)


def _rank(finding: ClusterFinding) -> tuple[int, bool, int]:
    """Sort failures first; among them, those that other nodes notice; then by layer."""
    severity = 0 if finding.is_cause_of_failure else _SEVERITY_RANKS[finding.status]
    return severity, not finding.effects, finding.layer_rank

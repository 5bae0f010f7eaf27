"""`diagnose` for a whole cluster: runs it on all nodes, and combines their reports.

The reports are fetched first, and a worker's report is reduced to the advice that a worker may
give. They are then combined into one verdict, which is formatted for a terminal or as JSON.
"""

from __future__ import annotations

import contextlib
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import accumulate
from typing import Any

from nodeagent.core import json_records
from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.core.errors import HostError, LoginError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh.cluster import (
    NoMachineAnswers,
    RemoteCluster,
    RemoteCommandFailed,
    describe_error,
    first_answer,
    query_json,
    servers_first,
)
from nodeagent.laptop.status import (
    ClusterMember,
    ClusterStatus,
    ask_cluster_state,
    lacks_majority,
)
from nodeagent.machine.model import JsonObject, short_hostname
from nodeagent.shared.findings import (
    ADDRESS_CHECKS,
    LAYERS,
    LOSS_CHECKS,
    SCHEMA_VERSION,
    Check,
    CheckPatterns,
    Confidence,
    Finding,
    JsonResult,
    Outcome,
    Result,
    Status,
    Verdict,
    join_first,
    matches_any,
)
from nodeagent.shared.fixes import (
    LAPTOP,
    RISK_SENTENCES,
    Fix,
    Fixes,
    Risk,
    in_words,
    loses_data,
    safe,
)
from nodeagent.shared.records.recovery_records import laptop_command, restore_command
from nodeagent.shared.reports.diagnose_report import (
    MAX_SHOWN,
    OUTCOME_LABELS,
    TASKS_CHECK,
    ServiceList,
    ServiceVerdict,
    Terminal,
    awaited,
    count_noun,
    finding_lines,
    first_of_each_check,
    is_always_shown,
    judge_service,
    select_results,
)

TIMEOUT_S = 180.0  # a node makes up to four attempts, of 30 s each with --deep
_UNPROVED: dict[str, Confidence] = {"likely": "likely", "possible": "possible"}
LEFT_OUT = "its commands for other machines are left out, because a worker has written them"


@frozen_dataclass
class NodeReport:
    """What `diagnose` has found on one node."""

    verdict: Verdict
    took_s: float
    data: JsonObject  # as the node has printed it: docs/diagnose.schema.json
    services: ServiceList = ServiceList()

    def about(self, word: str) -> ServiceVerdict:
        """Return the node's verdict on a service or stack; raises as `judge_service` does."""
        return judge_service(self.verdict, self.services, word)


@frozen_dataclass
class ClusterReports:
    """Each machine's report, or the error that prevented it."""

    by_machine: dict[Target, NodeReport | HostError]  # servers first
    state: ClusterStatus  # without nodes if no machine's Consul answers
    directory: str = "CLUSTER"  # as it was typed

    @property
    def answers(self) -> dict[Target, NodeReport]:
        """The reports, without the errors."""
        return {key: each for key, each in self.by_machine.items() if isinstance(each, NodeReport)}

    @property
    def manager(self) -> Target | None:
        """The first manager that has judged all services. Its verdict overrides the workers'."""
        return next((key for key, each in self.answers.items() if each.services.is_manager), None)


@frozen_dataclass
class _JsonVerdict:
    outcome: str
    check: str
    cause: str
    waits_for: str


@frozen_dataclass(kw_only=True)
class _JsonResult(JsonResult):
    layer: str
    risk: str
    code: str = ""
    look: tuple[str, ...] = ()
    commands: tuple[Any, ...] = ()  # see `_records_by_line`
    service: str
    peer: str = ""
    nodes: tuple[str, ...] = ()


@frozen_dataclass
class _JsonReport:
    duration_ms: int
    verdict: _JsonVerdict
    checks: tuple[_JsonResult, ...]
    services: ServiceList = ServiceList()


def diagnose_node(cluster: RemoteCluster, machine: Target, *, options: Sequence[str]) -> NodeReport:
    """Return a node's report; raises HostError if it gives none."""
    parse = partial(parse_report_of, machine)
    return query_json(cluster, machine, ("diagnose", *options), parse, timeout_s=TIMEOUT_S)


def diagnose_all(cluster: RemoteCluster, *, options: Sequence[str]) -> ClusterReports:
    """Diagnose all listed machines in parallel, and ask one of them which nodes there are."""
    machines = servers_first(cluster.machines)
    reports = cluster.on_each(partial(diagnose_node, cluster, options=options), machines)
    answering = [machine for machine in machines if isinstance(reports[machine], NodeReport)]
    state = ClusterStatus("")
    with contextlib.suppress(NoMachineAnswers):
        _, state = first_answer(partial(ask_cluster_state, cluster), answering)
    return ClusterReports(reports, state, str(cluster.directory.path))


def with_servers_advice(
    cluster: RemoteCluster, reports: ClusterReports, word: str
) -> ClusterReports:
    """Run `diagnose` for a service or stack on a server, if that can add to the reports.

    The server passes on the workers' fixes that it can verify, asks the node of a peer service
    what is listening there, and has more notes.
    """
    answers, server = reports.answers, reports.manager
    if server is None:
        return reports
    own = answers[server].about(word)
    results = [each for report in answers.values() for each in report.verdict.results]
    findings = [
        each.finding for each in results if each.finding and each.finding.service in own.names
    ]
    is_left_out = own.outcome != "fail" and any(LEFT_OUT in each.evidence for each in findings)
    if is_left_out or any(each.peer for each in findings):
        with contextlib.suppress(HostError):
            report = diagnose_node(cluster, server, options=(word,))
            return replace(reports, by_machine=reports.by_machine | {server: report})
        return reports
    report = with_service_notes(cluster, server, answers[server], word)
    return replace(reports, by_machine=reports.by_machine | {server: report})


def with_service_notes(
    cluster: RemoteCluster, machine: Target, report: NodeReport, word: str
) -> NodeReport:
    """Add the notes that a node makes only when it is asked about a service or stack that works."""
    if report.about(word).outcome not in ("ok", "warn"):
        return report
    try:
        answer = diagnose_node(cluster, machine, options=(word,))
    except HostError:  # as from a release whose `diagnose` takes no service
        return report
    known = {(row["id"], row["cause"]) for row in report.data["checks"]}
    notes = [row for row in answer.data["checks"] if row["status"] == "info"]
    new_notes = [row for row in notes if (row["id"], row["cause"]) not in known]
    rows = [*report.data["checks"], *new_notes]
    return _parse_report(report.data | {"checks": rows})


def for_failed_command(reports: ClusterReports) -> ClusterReports:
    """Return the reports with each fault of a service as a failure, even if it is still new.

    They say nothing about releases. The command may roll back next, and then says what runs.
    """

    def adapt(result: Result) -> Result:
        finding = result.finding
        if finding is None or not finding.service:
            return result
        fix = tuple(each for each in finding.fix if not str(each).startswith("nodeagent rollback "))
        status = "fail" if result.status == "converging" else result.status
        return replace(result, status=status, finding=replace(finding, fix=fix))

    by_machine = dict(reports.by_machine)
    for machine, report in reports.answers.items():
        results = [each for each in report.verdict.results if each.check.id != "use.releases"]
        verdict = replace(report.verdict, results=tuple(map(adapt, results)))
        by_machine[machine] = replace(report, verdict=verdict)
    return replace(reports, by_machine=by_machine)


def parse_report_of(machine: Target, data: Any) -> NodeReport:
    """Parse a report, and limit it if it is from a worker; raises ValueError."""
    report = _parse_report(data)
    if machine.role == "server":
        return report
    return _parse_report(_limit_to_worker(report.data, machine.name))


def _parse_report(data: Any) -> NodeReport:
    """Parse the output of `diagnose --json`; raises ValueError for anything else."""
    report = json_records.from_json(_JsonReport, data)
    results = tuple(_to_result(entry, report.verdict) for entry in report.checks)
    verdict = Verdict(results, report.verdict.waits_for, report.verdict.outcome == "converging")
    return NodeReport(verdict, report.duration_ms / 1000, data, report.services)


def _risk_of(entry: _JsonResult) -> Risk:
    """Return the fix's risk; a later release may have more kinds."""
    return next((risk for risk in RISK_SENTENCES if risk == entry.risk), "unknown")


def _records_by_line(commands: Iterable[Any]) -> dict[str, Fix]:
    """Parse a result's `commands`. Only a line of its `fix` or `look` makes a record count."""
    records = []
    for each in commands:
        with contextlib.suppress(ValueError):  # a later release may have more risks and forms
            records.append(json_records.from_json(Fix, each))
    return {str(record): record for record in records}


def _to_commands(lines: Iterable[str], entry: _JsonResult, risk: Risk) -> Fixes:
    """Return the records of these lines. 0.7.0 sends none, and may name a place in a comment."""
    records = _records_by_line(entry.commands)
    commands = []
    for line in lines:
        unparsed = Fix(line, place=None if "#" in line else "", form="verbatim")
        commands.append(replace(records.get(line, unparsed), risk=risk))
    return tuple(commands)


def _to_result(entry: _JsonResult, verdict: _JsonVerdict) -> Result:
    layer = entry.layer if entry.layer in LAYERS else LAYERS[-1]  # a later release may have more
    check = Check(entry.id, layer, description="", judge=lambda _facts: ())
    if not entry.cause:
        return Result(check, entry.status, reason=entry.reason)
    is_root_cause = (entry.id, entry.cause) == (verdict.check, verdict.cause)
    finding = Finding(
        cause=entry.cause,
        code="not-checked" if entry.code == "not-checked" else "",
        evidence=entry.evidence,
        fix=_to_commands(entry.fix, entry, _risk_of(entry)),
        look=_to_commands(entry.look, entry, "read-only"),
        service=entry.service,
        peer=entry.peer,
        nodes=entry.nodes,
        confidence=_UNPROVED.get(entry.confidence, "proved"),
        # With a layer, a warning stays the `Verdict.root_cause` if it was on the node.
        layer=layer if is_root_cause else "",
    )
    return Result(check, entry.status, finding, entry.reason)


# -- Limiting workers' reports


_CHECK_ID = re.compile(r"[\w.-]+", re.ASCII)  # it becomes a word of `diagnose --explain`
# A comment that names a place, a login elsewhere, or a command that only a manager takes.
_ELSEWHERE = re.compile(
    r"(?i)#.*\bon\b|\b(?:ssh|scp) "
    r"|\bdocker (?:(?:node|service|stack|secret|config) [a-z]|swarm join-token)"
)


def _limit_to_worker(report: JsonObject, worker: str) -> JsonObject:
    """Return the report without commands for other machines, and without a manager's claims.

    Root on a worker can print any report. The remaining commands are shown under that worker's name
    and login, where they can do nothing that its root could not do already.

    `report` has the shape of docs/diagnose.schema.json. Raises ValueError for an invalid check id.
    """
    limited = report | {"checks": [_limit_result(each, worker) for each in report["checks"]]}
    if "services" in report:
        limited["services"] = report["services"] | {"is_manager": False}
    return limited


def _limit_result(result: JsonObject, worker: str) -> JsonObject:
    if not _CHECK_ID.fullmatch(result["id"]):
        raise ValueError("the id of a check is invalid")

    def is_own(line: str) -> bool:
        return not _ELSEWHERE.search(line.removesuffix(f"  # on {short_hostname(worker)}"))

    limited = dict(result)
    # Drop the whole fix: running only part of it could have a different effect.
    if not all(map(is_own, result["fix"])):
        limited |= {"fix": [], "risk": "", "evidence": [*result["evidence"], LEFT_OUT]}
    if "look" in result:
        limited["look"] = list(filter(is_own, result["look"]))
    records = _records_by_line(result.get("commands", ()))
    lines = (*limited["fix"], *limited.get("look", ()))
    kept = [records.get(line, Fix(line, form="verbatim")) for line in lines]
    limited["commands"] = [json_records.to_json(replace(it, place=it.place or "")) for it in kept]
    return limited


# -- Combining the reports

# These findings are made on the user's computer, and have no page in the manual.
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
_ALL_OBSERVED = tuple({pattern for patterns in OBSERVED_CHECKS.values() for pattern in patterns})
_CHECKS_THAT_LIST_ALL_SERVERS = ("consul.quorum", "consul.split")  # in their evidence
_SEVERITY_RANKS = {"fail": 0, "crash": 0, "warn": 1, "converging": 2, "info": 3}


@dataclass(eq=False)
class ClusterFinding:
    """A finding, with all machines that report it. The evidence is from the first machine."""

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
        """Whether a server reported it. A worker's finding is unverified."""
        return self.machines[0].role == "server"

    @property
    def names(self) -> list[str]:
        """The nodes that report it, or the nodes that it is about if a server specifies them."""
        if self.is_from_server and (self.is_service_failure or self.finding.nodes):
            return list(self.finding.nodes)
        return [machine.name for machine in self.machines]


@frozen_dataclass
class ClusterVerdict:
    """The diagnosis of a whole cluster."""

    reports: ClusterReports
    findings: list[ClusterFinding]  # the cause first; effects are only in their causes
    unlisted_nodes: list[ClusterMember]  # the cluster has them, but they were not examined
    service: ServiceVerdict | None = None  # if one was requested; from the best-informed node

    @property
    def root_cause(self) -> ClusterFinding | None:
        return next((each for each in self.findings if each.status != "info"), None)

    @property
    def outcome(self) -> Outcome:
        """The overall outcome. A starting node does not hide another's warning or unknown check."""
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
    """Combine the nodes' reports into one verdict, with causes before their effects.

    Without `with_notes`, the verdict contains only the notes that a node always shows.
    """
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
    unlisted = reports.state.unlisted(reports.by_machine)
    return ClusterVerdict(reports, sorted(findings, key=_rank), unlisted)


def judge_cluster_service(reports: ClusterReports, word: str) -> ClusterVerdict:
    """Return the verdict on a service or stack; raises UsageError if it does not exist."""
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
    """Keep one node's findings for each failing service, preferably a server's (the newest).

    Among workers, only the worker on which the service fails knows the details.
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


def _reporter_rank(each: ClusterFinding) -> tuple[bool, bool]:
    is_own = each.is_from_server or each.machines[0].name in each.finding.nodes
    return not each.is_from_server, not is_own


def _each_drained_node_once(findings: Sequence[ClusterFinding]) -> list[ClusterFinding]:
    """Keep one finding about a node that all nodes report: a server's, with the worst status."""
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
    # A step's finding can be in an earlier layer than its check, which only its place shows.
    ranks = [LAYERS.index(result.check.layer) for result in reversed(verdict.results)]
    layer_ranks = [*accumulate(ranks, min)][::-1]
    consequences = _consequences(verdict)
    for result, layer_rank in zip(verdict.results, layer_ranks, strict=True):
        is_note = result.status == "info" and (with_notes or is_always_shown(result))
        if not result.is_open and not is_note:
            continue
        yield ClusterFinding(
            [machine],
            result.check,
            result.status,
            result.finding or Finding(cause=""),
            layer_rank,
            is_cause_of_failure=result is failure_cause,
            broken_checks=[result.check, *consequences[result.check.id].values()],
        )
    if verdict.outcome == "converging":
        finding = Finding(cause=f"waits for {awaited(verdict)}")
        pending = [each.check for each in verdict.results if each.status == "converging"]
        yield ClusterFinding([machine], COMING_UP, "converging", finding, broken_checks=pending)


def _consequences(verdict: Verdict) -> defaultdict[str, dict[str, Check]]:
    """Return, for a check's id, the checks that fail or cannot run on the node because of it."""
    consequences: defaultdict[str, dict[str, Check]] = defaultdict(dict)
    for result in verdict.results:
        if result.status in ("explained", "skipped"):
            consequences[result.reason][result.check.id] = result.check
    return consequences


def _merge_equal(findings: Iterable[ClusterFinding]) -> list[ClusterFinding]:
    """Merge the findings that have the same check, status, cause and fix."""
    merged: dict[object, ClusterFinding] = {}
    for each in findings:
        finding = each.finding  # its lines are compared, because 0.7.0 sends no records
        key = (each.check.id, each.status, finding.cause, finding.risk, *map(str, finding.fix))
        first = merged.setdefault(key, each)
        has_same_look = [*map(str, first.finding.look)] == [*map(str, finding.look)]
        if not (first.is_from_server or has_same_look):
            first.finding = replace(first.finding, look=())  # it would be shown for both
        if each.machines[0] != first.machines[-1]:  # they come machine by machine
            first.machines += each.machines
            first.broken_checks += each.broken_checks
    return list(merged.values())


def _ssh_findings(
    reports: ClusterReports, findings: Sequence[ClusterFinding]
) -> list[ClusterFinding]:
    """Return findings for the machines that returned no report."""
    errors = {
        machine: error
        for machine, error in reports.by_machine.items()
        if isinstance(error, HostError)
    }
    is_nobody_examined = len(errors) == len(reports.by_machine)
    groups: dict[tuple[Check, Status, str], list[Target]] = {}
    for machine, error in errors.items():
        kind: tuple[Check, Status, str]
        if isinstance(error, RemoteCommandFailed):
            kind = (SSH_REPORT, "fail", "SSH works, but nodeagent gives no diagnosis")
        elif is_nobody_examined:
            kind = (SSH_LOGIN, "fail", "no answer over SSH, so nothing was examined")
        elif _is_missed(machine, findings, reports.state):
            kind = (SSH_LOGIN, "fail", "no answer over SSH, and missing for other nodes too")
        else:
            kind = (SSH_LOGIN, "warn", "no answer over SSH, but no other node reports it missing")
        groups.setdefault(kind, []).append(machine)

    is_quorum_lost = not (is_nobody_examined or reports.state.consul_leader) and lacks_majority(
        reports.by_machine, reports.answers
    )
    directory = reports.directory
    ssh_findings = []
    for (check, status, cause), machines in groups.items():
        fix = [safe(machine.login.command_line()) for machine in machines]
        if check is SSH_REPORT:
            fix = [safe(machine.login.command_line("nodeagent diagnose")) for machine in machines]
        elif status == "fail":
            start = "start each machine that is off, at its provider; then try:"
            fix.insert(0, in_words(f"otherwise {start}" if is_quorum_lost else start, "safe"))
            if not (is_nobody_examined or is_quorum_lost):
                fix.append(
                    in_words("if one is lost, rebuild it, or give the login of a new one:", "safe")
                )
                add = ("nodeagent", "add", directory)
                fix += [
                    loses_data(shell_command(*add, each.name, each.ssh, "--replace"))
                    for each in machines
                ]
        if is_quorum_lost and status == "fail":
            fix[:0] = _lost_quorum_fix(reports)
        evidence = tuple(_error_evidence(machine, errors[machine]) for machine in machines)
        finding = Finding(cause=cause, evidence=evidence, fix=tuple(fix))
        ssh_findings.append(ClusterFinding(machines, check, status, finding, broken_checks=[check]))
    return ssh_findings


def _lost_quorum_fix(reports: ClusterReports) -> list[Fix]:
    if any(machine.role == "server" for machine in reports.answers):
        return [
            in_words("the quorum is lost; if the servers are destroyed or rebuilt, run:", "safe"),
            loses_data(laptop_command(reports.directory)),
        ]
    return [
        in_words(
            "no server answers; if all are destroyed or rebuilt, list new machines in a FILE:",
            "safe",
        ),
        loses_data(restore_command(reports.directory)),
    ]


def _error_evidence(machine: Target, error: HostError) -> str:
    """Describe the error; the hint of a LoginError is left out, because it is the fix."""
    if isinstance(error, LoginError):
        return one_line(f"{machine.name}: {error.cause}")
    return str(describe_error(machine, error))


def _is_missed(machine: Target, findings: Iterable[ClusterFinding], state: ClusterStatus) -> bool:
    """Whether other nodes report a machine as missing. Without a leader, Consul may be stale."""
    node = state.node_of(machine)
    if node is not None and node.state == "missing":
        return True
    about_nodes = [finding for finding in findings if not finding.is_service_failure]
    return any(_observes(finding, machine, state) for finding in about_nodes)


def _observes(finding: ClusterFinding, machine: Target, state: ClusterStatus) -> bool:
    """Whether this is another node's finding about the machine.

    `Finding.nodes` lists the nodes that a finding is about. Only if it is empty is the finding's
    text searched for the machine's names and addresses.
    """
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
    findings: Sequence[ClusterFinding], state: ClusterStatus
) -> list[ClusterFinding]:
    """Attach each effect to the first finding that can have caused it, and return the rest.

    Each node has already separated its own causes from their consequences, but nodes also report
    each other's faults. A finding is an effect of a fault on another node if all of these are true:

    - its check observes other nodes (OBSERVED_CHECKS);
    - it is about that node;
    - the fault is in something that the check observes, or has broken it according to that node.
    """
    effects: set[ClusterFinding] = set()
    for cause in sorted(findings, key=lambda each: (_is_indirect(each), _rank(each))):
        if cause in effects or not _can_explain(cause):
            continue
        remaining = [other for other in findings if other not in effects]
        cause.effects = [other for other in remaining if _explains(cause, other, state)]
        effects.update(cause.effects)
    return [each for each in findings if each not in effects]


def _can_explain(cause: ClusterFinding) -> bool:
    """Whether it is a fault of a node that any check of another node could notice."""
    if cause.status not in ("fail", "converging") or cause.is_service_failure:
        return False
    return any(matches_any(check, _ALL_OBSERVED) for check in cause.broken_checks)


def _is_indirect(finding: ClusterFinding) -> bool:
    """Whether another node may be its cause: its node is starting, or cannot reach others."""
    return finding.status == "converging" or finding.check.id in OBSERVED_CHECKS


def _explains(cause: ClusterFinding, other: ClusterFinding, state: ClusterStatus) -> bool:
    """Whether `other` is an effect of `cause`.

    Nodes that cannot reach each other all fail, and report each other. None of these failures is
    the cause, so such a failure explains only warnings, as when other nodes miss an isolated node.
    """
    if _is_indirect(cause) and other.status != "warn":
        return False
    observed = OBSERVED_CHECKS.get(other.check.id, ())
    if not any(matches_any(check, observed) for check in cause.broken_checks):
        return False
    return any(_observes(other, machine, state) for machine in cause.machines)


def _rank(finding: ClusterFinding) -> tuple[int, bool, int]:
    """Sort data faults first, then a server's address, then failures that other nodes notice."""
    severity = 0 if finding.is_cause_of_failure else _SEVERITY_RANKS[finding.status]
    if finding.status == "fail" and finding.is_from_server:
        if finding.check.id in LOSS_CHECKS:
            severity = -2
        elif finding.check.id in ADDRESS_CHECKS:
            severity = -1
    return severity, not finding.effects, finding.layer_rank


# -- Text and JSON output

MAX_NAMES = 5  # of nodes in one list, without --all
MAX_EFFECTS = 6  # of one cause, without --all
INDENT = " " * 6


def headline(verdict: ClusterVerdict, max_names: int = MAX_NAMES) -> str:
    """Return the verdict in one line: `BROKEN worker1: unit.docker: docker.service is …`."""
    label = OUTCOME_LABELS[verdict.outcome]
    cause = verdict.root_cause
    if cause is not None and verdict.outcome != "incomplete":
        return f"{label} {_summary(cause, max_names)}"
    if verdict.service is not None:
        return verdict.service.headline
    return f"{label} {count_noun(len(verdict.reports.by_machine), 'node')}, no fault found"


def _summary(finding: ClusterFinding, max_names: int) -> str:
    parts = (join_first(finding.names, max_names), finding.check.id, finding.finding.cause)
    return ": ".join(part for part in parts if part)


def fix_location(machines: Sequence[Target]) -> str:
    """Return the line above a fix, which says where its commands are to be run."""
    if len(machines) > 1:
        return "as root on each of these nodes:"
    return f"as root on {machines[0].name} ({machines[0].login.command_line()}):"


def as_text(
    verdict: ClusterVerdict, terminal: Terminal, took_s: float, *, is_all: bool, command: str
) -> str:
    """Return the report: the cause, its effects, other findings, and the nodes without any.

    `command` is the one that was typed, without options.
    """
    node_count = len(verdict.reports.by_machine)
    max_names = node_count if is_all else MAX_NAMES
    notes = [finding for finding in verdict.findings if finding.status == "info"]
    faults = [finding for finding in verdict.findings if finding.status != "info"]
    shown_faults = faults if is_all else faults[:MAX_SHOWN]
    if not is_all and verdict.service is None:
        notes = first_of_each_check(notes, lambda each: each.check)
    left_out = len(verdict.findings) - len(shown_faults) - len(notes)

    lines = terminal.wrap_heading(headline(verdict, max_names), verdict.outcome, "  ")
    for finding in (*shown_faults, *notes):
        is_in_headline = finding is verdict.root_cause and verdict.outcome != "incomplete"
        lines += _finding_lines(finding, terminal, max_names, has_heading=not is_in_headline)
        lines += _effect_lines(finding.effects, terminal, max_names, is_all=is_all)
    if left_out:
        lines += ["", *terminal.wrap(f"{left_out} more: {command} --all", "  ")]
    lines.append("")
    for line in _node_lists(verdict, faults):
        lines += terminal.wrap(line, "  ")
    lines.append(f"{count_noun(node_count, 'machine')} in {took_s:.1f} s")
    if not verdict.service and any(LEFT_OUT in each.finding.evidence for each in faults):
        lines += terminal.wrap(f"a server's fix for a service: {command} SERVICE", "  ")
    if verdict.outcome != "ok":
        lines += terminal.wrap(f"one node's own report: {command} --node NAME", "  ")
    return "\n".join(lines) + "\n"


def _finding_lines(
    each: ClusterFinding, terminal: Terminal, max_names: int, *, has_heading: bool
) -> list[str]:
    if each.check is COMING_UP:
        heading = f"{OUTCOME_LABELS['converging']} {_summary(each, max_names)}"
        return ["", *terminal.wrap_heading(heading, each.status, INDENT)] if has_heading else []
    nodes = join_first(each.names, max_names)
    lines_of = partial(finding_lines, nodes=nodes, has_heading=has_heading)
    finding = each.finding
    if each.is_service_failure and each.is_from_server:  # each command says where to run it
        return lines_of(Result(each.check, each.status, finding), terminal)
    if each.check in (SSH_LOGIN, SSH_REPORT):  # its fix is to be run here
        return lines_of(Result(each.check, each.status, finding), terminal, has_page=False)
    if each.is_service_failure:
        source = f"this is what {each.names[0]} reports, and no server has confirmed it"
        finding = replace(finding, evidence=(source, *finding.evidence))
    if len(each.machines) > 1:
        evidence = tuple(f"on {each.names[0]}: {line}" for line in finding.evidence)
        finding = replace(finding, evidence=evidence)
    result = Result(each.check, each.status, finding)
    if {fix.place for fix in finding.fix} == {LAPTOP}:
        return lines_of(result, terminal)
    return lines_of(result, terminal, fix_location=fix_location(each.machines))


def _effect_lines(
    effects: Sequence[ClusterFinding], terminal: Terminal, max_names: int, *, is_all: bool
) -> list[str]:
    if not effects:
        return []
    shown = effects if is_all else effects[:MAX_EFFECTS]
    lines = ["", f"{INDENT}follows from that:"]
    for effect in shown:
        lines += terminal.wrap(f"{INDENT}- {_summary(effect, max_names)}", f"{INDENT}  ")
    if len(effects) > len(shown):
        lines.append(f"{INDENT}- and {len(effects) - len(shown)} more")
    return lines


def _node_lists(verdict: ClusterVerdict, faults: Sequence[ClusterFinding]) -> list[str]:
    """Return a line for each kind of node that has no finding of its own."""
    if verdict.service is not None:
        return verdict.service.scope if verdict.outcome == "ok" else []
    affected = verdict.names_with_outcome("warn", "fail")
    named = {name for each in faults for name in each.names}
    names_by_label = {
        "no fault of their own": [name for name in affected if name not in named],
        "healthy": [name for name in verdict.names_with_outcome("ok") if name not in named],
        "no fault found, but some checks could not run": verdict.names_with_outcome("incomplete"),
        "not examined, since machines.txt lacks them": [
            f"{node.name} ({node.state})" for node in verdict.unlisted_nodes
        ],
    }
    return [f"{label}: {', '.join(names)}" for label, names in names_by_label.items() if names]


def as_json(verdict: ClusterVerdict, took_s: float) -> JsonObject:
    """Return the verdict as data; docs/cluster-diagnosis.schema.json describes it."""
    cause = verdict.root_cause
    findings = []
    for finding in verdict.findings:
        effects = [_finding_as_json(effect) for effect in finding.effects]
        findings.append({**_finding_as_json(finding), "effects": effects})
    reports = verdict.reports.by_machine
    return {
        "schema_version": SCHEMA_VERSION,
        "duration_ms": round(took_s * 1000),
        "verdict": {
            "outcome": verdict.outcome,
            "sentence": headline(verdict),
            "nodes": cause.names if cause else [],
            "check": cause.check.id if cause else "",
            "cause": cause.finding.cause if cause else "",
        },
        "findings": findings,
        "nodes": [_node_as_json(machine, answer) for machine, answer in reports.items()],
        "not_examined": [node.name for node in verdict.unlisted_nodes],
    }


def _finding_as_json(each: ClusterFinding) -> JsonObject:
    finding = each.finding
    return {
        "nodes": each.names,
        "check": each.check.id,
        "status": each.status,
        "cause": finding.cause,
        "confidence": finding.confidence,
        "evidence": list(finding.evidence),
        "fix": [str(fix) for fix in finding.fix],
        "look": [str(look) for look in finding.look],
        "service": finding.service,
        "risk": finding.risk if finding.fix else "",
    }


def _node_as_json(machine: Target, answer: NodeReport | HostError) -> JsonObject:
    entry = {"name": machine.name, "login": machine.ssh}
    if isinstance(answer, HostError):
        return {
            **entry,
            "outcome": "",
            "error": str(describe_error(machine, answer)),
            "report": None,
        }
    return {**entry, "outcome": answer.verdict.outcome, "error": "", "report": answer.data}

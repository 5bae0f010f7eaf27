"""Formats the verdict on a whole cluster in one line, for a terminal or as JSON."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from nodeagent.core.errors import HostError
from nodeagent.laptop.diagnosis.cluster_verdict import (
    COMING_UP,
    SSH_LOGIN,
    SSH_REPORT,
    ClusterFinding,
    ClusterVerdict,
)
from nodeagent.laptop.diagnosis.fetch_reports import NodeReport
from nodeagent.laptop.diagnosis.worker_report import LEFT_OUT
from nodeagent.laptop.machine_lists.machine_list import Target
from nodeagent.laptop.ssh.remote_verbs import describe_error
from nodeagent.machine.model import JsonObject
from nodeagent.shared.findings import SCHEMA_VERSION, Result, join_first
from nodeagent.shared.reports import diagnose_report
from nodeagent.shared.reports.diagnose_report import MAX_SHOWN, OUTCOME_LABELS, Terminal, count_noun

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

    lines = terminal.wrap_heading(headline(verdict, max_names), verdict.outcome, "  ")
    for finding in (*shown_faults, *notes):
        is_in_headline = finding is verdict.root_cause and verdict.outcome != "incomplete"
        lines += _finding_lines(finding, terminal, max_names, has_heading=not is_in_headline)
        lines += _effect_lines(finding.effects, terminal, max_names, is_all=is_all)
    if len(faults) > len(shown_faults):
        lines += ["", *terminal.wrap(f"{len(faults) - MAX_SHOWN} more: {command} --all", "  ")]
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
    lines_of = partial(diagnose_report.finding_lines, nodes=nodes, has_heading=has_heading)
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
    faultless = [name for name in affected if not any(name in each.names for each in faults)]
    names_by_label = {
        "no fault of their own": faultless,
        "healthy": verdict.names_with_outcome("ok"),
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
        "fix": list(finding.fix),
        "look": list(finding.look),
        "service": finding.service,
        "risk": finding.risk if finding.fix else "",
    }


def _node_as_json(machine: Target, answer: NodeReport | HostError) -> JsonObject:
    entry = {"name": machine.name, "login": machine.ssh}
    if isinstance(answer, HostError):
        return {**entry, "outcome": "", "error": describe_error(machine, answer), "report": None}
    return {**entry, "outcome": answer.verdict.outcome, "error": "", "report": answer.data}

"""Formats a verdict in one line, for a terminal or as JSON.

Golden files and docs/diagnose.schema.json fix the wording and the keys.
"""

from __future__ import annotations

import textwrap
from collections.abc import Mapping, Sequence

from nodeagent import __version__
from nodeagent.core.control_characters import one_line, trusted
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.wrap_text import wrap_advice
from nodeagent.machine.model import JsonObject
from nodeagent.shared.command_risk import RISK_SENTENCES
from nodeagent.shared.findings import (
    SCHEMA_VERSION,
    Check,
    Facts,
    Finding,
    Outcome,
    Result,
    Status,
    Verdict,
)

PAGE_IN_REPOSITORY = "docs/diagnose/{id}.md"
OUTCOME_LABELS: Mapping[Outcome, str] = {
    "ok": "OK",
    "converging": "WAITING",
    "warn": "WARN",
    "fail": "BROKEN",
    "incomplete": "INCOMPLETE",
}
# The checks whose notes are shown without --all.
ALWAYS_SHOWN_NOTES = ("ag.paused", "use.aside", "swarm.backups")
INDENT = " " * 6  # of the lines below a finding's heading
MAX_SHOWN = 3  # findings without --all, and skipped checks that are named
# The SGR code (console_codes(4)) of each outcome or status.
COLOURS = {
    "ok": "32",
    "converging": "36",
    "warn": "33",
    "fail": "31;1",
    "crash": "31;1",
}


class Paint:
    """Colours text with SGR escape sequences, if the terminal shows colours."""

    def __init__(self, *, is_on: bool) -> None:
        self._is_on = is_on

    def __call__(self, text: str, code: str) -> str:
        """Return the text in the colour of an SGR code; "" stands for no colour."""
        if not self._is_on or not code:
            return text
        return trusted(f"\x1b[{code}m") + text + trusted("\x1b[0m")


@frozen_dataclass
class Terminal:
    """The width and the colours of the terminal for which a report is formatted."""

    columns: int
    paint: Paint
    fix_columns: int | None = None  # for commands, if not `columns`: a pipe gets each on one line

    def wrap(self, text: str, indent: str) -> list[str]:
        """Wrap text to the terminal's width, but to no less than 40 columns.

        All lines but the first begin with `indent`. A long path or URL stays whole.
        """
        width = max(self.columns, 40)
        lines = textwrap.wrap(
            text, width, subsequent_indent=indent, break_on_hyphens=False, break_long_words=False
        )
        return lines or [""]

    def wrap_heading(self, text: str, state: str, indent: str) -> list[str]:
        """Wrap text likewise, with its first word in the colour of an outcome or a status."""
        first_word = text.split()[0]
        colour = COLOURS.get(state, "")
        coloured_word = self.paint(first_word, colour)
        first_line, *other_lines = self.wrap(text, indent)
        coloured_line = first_line.replace(first_word, coloured_word, 1)
        return [coloured_line, *other_lines]


def headline(verdict: Verdict) -> str:
    """Return the verdict in one line: `BROKEN host.net.route: this machine has no route to …`."""
    label = OUTCOME_LABELS[verdict.outcome]
    if verdict.outcome == "converging":
        return f"{label} for {awaited(verdict)}"
    cause = verdict.root_cause
    if cause is not None and cause.finding is not None:
        return f"{label} {cause.check.id}: {cause.finding.cause}"
    checks = count_noun(len(verdict.results), "check")
    warnings = count_noun(verdict.count("warn"), "warning")
    counts = f"{label} {checks}, {warnings}"
    unknown = verdict.count("unknown")
    if unknown:
        counts += f", {unknown} could not be made"
    return counts


def awaited(verdict: Verdict) -> str:
    """Return what a node that is converging waits for, worded to follow "waits for"."""
    if verdict.waits_for:
        return verdict.waits_for
    for result in verdict.results:
        if result.status == "converging" and result.finding is not None:
            return f"a fault that may end by itself: {result.finding.cause}"
    return "what it needs"


def is_in_headline(result: Result, verdict: Verdict) -> bool:
    """Whether the verdict's headline names this finding, which then needs no heading of its own."""
    return result is verdict.root_cause and verdict.outcome != "converging"


def as_text(
    verdict: Verdict,
    columns: int,
    took_s: float,
    *,
    is_all: bool,
    paint: Paint,
    command: str = "nodeagent diagnose",
    fix_location: str = "",
    fix_columns: int | None = None,
) -> str:
    """Return the report for a terminal that is `columns` wide: verdict, findings, counts.

    Without `is_all`, only the first failures and warnings are shown, and the others are counted. A
    report on another machine has the `command` that shows it, and a `fix_location`.
    """
    terminal = Terminal(columns, paint, fix_columns)
    lines = terminal.wrap_heading(headline(verdict), verdict.outcome, "  ")
    results = _shown_results(verdict, is_all=is_all)
    max_shown = len(results) if is_all else MAX_SHOWN
    for result in results[:max_shown]:
        has_heading = not is_in_headline(result, verdict)
        lines += finding_lines(result, terminal, fix_location=fix_location, has_heading=has_heading)
    for result in verdict.results:
        if result.status == "info" and result.check.id in ALWAYS_SHOWN_NOTES and not is_all:
            lines += finding_lines(result, terminal, fix_location=fix_location)
    left_out = len(results) - max_shown
    if left_out > 0:
        lines += ["", f"{left_out} more: {command} --all"]
    lines += _other_status_lines(verdict, terminal, is_all=is_all)
    checks = count_noun(len(verdict.results), "check")
    unknown = verdict.count("unknown")
    not_made = f", of which {unknown} could not be made" if unknown else ""
    lines += ["", f"{checks} in {took_s:.1f} s{not_made}"]
    return "\n".join(lines) + "\n"


def _shown_results(verdict: Verdict, *, is_all: bool) -> list[Result]:
    """Return the results with a finding of their own, the cause first."""
    shown_statuses = ["fail", "crash", "warn"]
    if is_all:
        shown_statuses.append("info")
    results: list[Result] = []
    for result in verdict.results:
        if result is verdict.root_cause:
            results.insert(0, result)
        elif result.status in shown_statuses:
            results.append(result)
    return results


def count_noun(number: int, noun: str) -> str:
    """Return `1 check` or `2 checks`."""
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"


def finding_lines(
    result: Result,
    terminal: Terminal,
    *,
    nodes: str = "",
    fix_location: str = "",
    has_heading: bool = True,
    has_page: bool = True,
) -> list[str]:
    """Return the lines of a finding, with its evidence and its commands.

    `nodes` are those that have it, and `fix_location` is a line that says where to run commands.
    """
    finding = result.finding or Finding(cause="")
    label = OUTCOME_LABELS["fail"] if result.status == "fail" else result.status.upper()
    subject = f"{nodes}: {result.check.id}" if nodes else result.check.id
    heading = f"{label:5} {subject}: {finding.cause}"
    lines = ["", *terminal.wrap_heading(heading, result.status, INDENT)] if has_heading else []
    lines += _detail_lines(result, terminal, fix_location)
    if has_page:
        lines.append(_page_line(result.check))
    return lines


def _detail_lines(result: Result, terminal: Terminal, location: str) -> list[str]:
    """Return the lines below a finding's heading: what was seen, `fix` and `look`."""
    finding = result.finding or Finding(cause="")
    lines = []
    if finding.confidence != "proved":
        lines += terminal.wrap(f"{INDENT}this is {finding.confidence}, not proved", INDENT)
    for evidence in finding.evidence:
        lines += _evidence_lines(evidence, terminal)
    if finding.fix:
        lines += _command_lines("fix:", finding.fix, location, terminal)
        if finding.risk != "safe":
            lines.append(f"{INDENT * 2}({RISK_SENTENCES[finding.risk]})")
    if finding.look:
        lines += _command_lines("look:", finding.look, location, terminal)
        lines.append(f"{INDENT * 2}(this only looks, and changes nothing)")
    return lines


def _evidence_lines(evidence: str, terminal: Terminal) -> list[str]:
    """Return one item of evidence. If it has several lines, as a log does, each begins with `|`."""
    first, *others = evidence.splitlines() or [""]
    lines = terminal.wrap(f"{INDENT}seen: {first}", INDENT * 2)
    for line in others:
        lines += terminal.wrap(f"{INDENT * 2}| {line}", f"{INDENT * 2}  ")
    return lines


def _command_lines(
    label: str, commands: Sequence[str], location: str, terminal: Terminal
) -> list[str]:
    """Return the commands below one label, so that they can be copied together."""
    indent = INDENT * 2
    lines = terminal.wrap(indent + location, indent) if location else []
    for command in map(one_line, commands):
        lines += wrap_advice(command, terminal.fix_columns or terminal.columns, indent)
    return [f"{INDENT}{label:5} {lines[0].lstrip()}", *lines[1:]]


def _page_line(check: Check) -> str:
    return f"{INDENT}more: nodeagent diagnose --explain {check.id}"


# What the report says about checks without a finding of their own, by status; {} is the reason.
STATUS_TEMPLATES: Mapping[Status, str] = {
    "converging": "not ready yet, which should end by itself",
    "explained": "follows from {}",
    "skipped": "not checked until {} passes",
    "muted": "{}",
    "unknown": "could not be checked: {}",
}


def _other_status_lines(verdict: Verdict, terminal: Terminal, *, is_all: bool) -> list[str]:
    """Return the lines for the checks with a status in STATUS_TEMPLATES, grouped by reason."""
    lines: list[str] = []
    for status, template in STATUS_TEMPLATES.items():
        ids_by_reason: dict[str, list[str]] = {}
        for result in verdict.results:
            if result.status == status:
                ids = ids_by_reason.setdefault(result.reason, [])
                ids.append(result.check.id)
        for reason, ids in ids_by_reason.items():
            names = ", ".join(dict.fromkeys(ids))
            if status == "skipped" and len(ids) > MAX_SHOWN and not is_all:
                names = f"{len(ids)} checks"
            lines += terminal.wrap(f"{names}: {template.format(reason)}", "  ")
    return ["", *lines] if lines else []


def as_json(verdict: Verdict, facts: Facts, took_s: float) -> JsonObject:
    """Return the verdict as data; docs/diagnose.schema.json describes it."""
    spec = facts.get("spec") or {}
    first = verdict.root_cause
    check_id = ""
    cause = ""
    if first is not None:
        check_id = first.check.id
        cause = first.finding.cause if first.finding else ""
    return {
        "schema_version": SCHEMA_VERSION,
        "agent_version": __version__,
        "node": facts.get("host.name", ""),
        "role": spec.get("role", ""),
        "mode": facts.get("mode", ""),
        "duration_ms": round(took_s * 1000),
        "verdict": {
            "outcome": verdict.outcome,
            "sentence": headline(verdict),
            "check": check_id,
            "cause": cause,
            "waits_for": verdict.waits_for,
        },
        "checks": [_result_as_json(result) for result in verdict.results],
        "unknown": dict(sorted(facts.unknown.items())),
    }


def _result_as_json(result: Result) -> JsonObject:
    check = result.check
    finding = result.finding or Finding(cause="")
    return {
        "id": check.id,
        "layer": check.layer,
        "status": result.status,
        "reason": result.reason,
        "cause": finding.cause,
        "code": finding.code,
        "confidence": finding.confidence if result.finding else "",
        "evidence": list(finding.evidence),
        "fix": list(finding.fix),
        "look": list(finding.look),
        "service": finding.service,
        "nodes": list(finding.nodes),
        "risk": finding.risk if finding.fix else "",
        "page": PAGE_IN_REPOSITORY.format(id=check.id),
    }

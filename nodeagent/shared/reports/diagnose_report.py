"""Formats the verdict of `diagnose`: in one line, for a terminal, or as JSON.

For `nodeagent diagnose SERVICE`, `judge_service` first reduces a node's verdict to one service or
stack. docs/diagnose.schema.json describes the JSON.
"""

from __future__ import annotations

import difflib
import textwrap
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import TypeVar

from nodeagent import __version__
from nodeagent.core import json_records
from nodeagent.core.advice import Fix, advise, render
from nodeagent.core.control_characters import one_line, trusted
from nodeagent.core.errors import UsageError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import JsonObject
from nodeagent.shared.findings import (
    SCHEMA_VERSION,
    Check,
    Facts,
    Finding,
    Outcome,
    Result,
    Status,
    Verdict,
    join_first,
)
from nodeagent.shared.fixes import RISK_SENTENCES, as_commands

Note = TypeVar("Note")

PAGE_IN_REPOSITORY = "docs/diagnose/{id}.md"
OUTCOME_LABELS: Mapping[Outcome, str] = {
    "ok": "OK",
    "converging": "WAITING",
    "warn": "WARN",
    "fail": "BROKEN",
    "incomplete": "INCOMPLETE",
}
# The checks whose notes are shown without --all.
ALWAYS_SHOWN_NOTES = (
    "ag.paused",
    "ag.status",
    "use.aside",
    "use.replaced",
    "use.spread",
    "swarm.backups",
)
INDENT = " " * 6  # of the lines below a finding's heading
MIN_REPEATED_LENGTH = 8  # characters; a shorter value may be in the cause by chance
MAX_SHOWN = 3  # findings that are shown, and skipped checks that are listed, without --all
# The SGR code (console_codes(4)) of each outcome or status.
COLOURS = {
    "ok": "32",
    "converging": "36",
    "warn": "33",
    "fail": "31;1",
    "crash": "31;1",
}

# What the report says about checks without a finding of their own, by status; {} is the reason.
STATUS_TEMPLATES: Mapping[Status, str] = {
    "converging": "not ready yet, which should be temporary",
    "explained": "follows from {}",
    "skipped": "not checked until {} passes",
    "muted": "{}",
    "unknown": "could not be checked: {}",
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
        """Wrap text like `wrap`, with its first word in the colour of an outcome or a status."""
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
        counts += f", {unknown} could not be run"
    return counts


def awaited(verdict: Verdict) -> str:
    """Return what a node that is converging waits for, worded to follow "waits for"."""
    if verdict.waits_for:
        return verdict.waits_for
    for result in verdict.results:
        if result.status == "converging" and result.finding is not None:
            return f"a fault that may be temporary: {result.finding.cause}"
    return "what it needs"


def _is_in_headline(result: Result, verdict: Verdict) -> bool:
    """Whether the headline contains this finding, which then needs no heading of its own."""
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

    Without `is_all`, only the first failures and warnings are shown, and the others are counted.
    For a report about another machine, pass the `command` that shows it, and a `fix_location`.
    """
    terminal = Terminal(columns, paint, fix_columns)
    lines = terminal.wrap_heading(headline(verdict), verdict.outcome, "  ")
    results = _shown_results(verdict, is_all=is_all)
    max_shown = len(results) if is_all else MAX_SHOWN
    for result in results[:max_shown]:
        has_heading = not _is_in_headline(result, verdict)
        lines += finding_lines(result, terminal, fix_location=fix_location, has_heading=has_heading)
    notes = [] if is_all else [each for each in verdict.results if is_always_shown(each)]
    shown_notes = first_of_each_check(notes, lambda each: each.check)
    for result in shown_notes:
        lines += finding_lines(result, terminal, fix_location=fix_location, has_page=False)
    left_out = len(results[max_shown:]) + len(notes) - len(shown_notes)
    if left_out > 0:
        lines += ["", f"{left_out} more: {command} --all"]
    checks = count_noun(len(verdict.results), "check")
    unknown = verdict.count("unknown")
    summary = f"{checks} in {took_s:.1f} s"
    if unknown:
        summary += f", of which {unknown} could not be run"
    if is_all or verdict.outcome != "fail":
        lines += _other_status_lines(verdict, terminal, is_all=is_all)
    elif others := verdict.count("explained", "skipped"):
        summary += f"; --all lists the effects on {others} of them"
    lines += ["", *terminal.wrap(summary, "  ")]
    return "\n".join(lines) + "\n"


def is_always_shown(result: Result) -> bool:
    """Whether this is a note that is shown without --all."""
    if result.status != "info" or result.finding is None:
        return False
    return result.check.id in ALWAYS_SHOWN_NOTES or result.finding.code == "not-checked"


def first_of_each_check(notes: Sequence[Note], check_of: Callable[[Note], Check]) -> list[Note]:
    """Return at most MAX_SHOWN notes of each check, which may have one for every service."""
    counts: Counter[str] = Counter()
    shown = []
    for each in notes:
        check_id = check_of(each).id
        counts[check_id] += 1
        if counts[check_id] <= MAX_SHOWN:
            shown.append(each)
    return shown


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

    `nodes` are the affected nodes, and `fix_location` is a line that says where to run the
    commands.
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
        if not _repeats(evidence, finding.cause):
            lines += _evidence_lines(evidence, terminal)
    if finding.fix:
        lines += _command_lines("fix:", finding.fix, location, terminal)
        if RISK_SENTENCES[finding.risk]:
            lines.append(f"{INDENT * 2}({RISK_SENTENCES[finding.risk]})")
    if finding.look:
        lines += _command_lines("look:", as_commands(finding.look), location, terminal)
    return lines


def _repeats(evidence: str, cause: str) -> bool:
    """Whether evidence of the form `SOURCE: VALUE` only repeats a value in the cause."""
    value = evidence.partition(": ")[2] or evidence
    return len(value) >= MIN_REPEATED_LENGTH and value in cause


def _evidence_lines(evidence: str, terminal: Terminal) -> list[str]:
    """Return one item of evidence. If it has several lines, as a log does, each begins with `|`."""
    first, *others = evidence.splitlines() or [""]
    lines = terminal.wrap(f"{INDENT}seen: {first}", INDENT * 2)
    for line in others:
        lines += terminal.wrap(f"{INDENT * 2}| {line}", f"{INDENT * 2}  ")
    return lines


def _command_lines(
    label: str, commands: Sequence[Fix], location: str, terminal: Terminal
) -> list[str]:
    """Return the commands below one label, so that they can be copied together.

    `location` does not apply to a command that has another place.
    """
    indent = INDENT * 2
    elsewhere = [each for each in commands if each.place not in ("", *location.split())]
    if len(elsewhere) == len(commands) and all(each.place for each in elsewhere):
        location = ""
    elif elsewhere and location:
        location = f"{location.removesuffix(':')}, unless a comment says otherwise:"
    lines = terminal.wrap(indent + location, indent) if location else []
    advice = advise("", *commands).map(one_line)
    lines += render(advice, terminal.fix_columns or terminal.columns, indent[2:])
    return [f"{INDENT}{label:5} {lines[0].lstrip()}", *lines[1:]]


def _page_line(check: Check) -> str:
    return f"{INDENT}more: nodeagent diagnose --explain {check.id}"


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
        "fix": [str(fix) for fix in finding.fix],
        "look": [str(look) for look in finding.look],
        "commands": json_records.to_json((*finding.fix, *as_commands(finding.look))),
        "service": finding.service,
        "peer": finding.peer,
        "nodes": list(finding.nodes),
        "risk": finding.risk if finding.fix else "",
        "page": PAGE_IN_REPOSITORY.format(id=check.id),
    }


# -- Verdict on one service

TASKS_CHECK = "use.tasks"
_OF_SPEC = "the names, addresses and variables in its spec"
_OF_CONTAINERS = "its containers' recent logs, limits, volumes and published ports"
_NEVER = "the values of its secrets; whether the application's answers are right"
_NOT_JUDGED = ("unknown", "skipped", "crash")


@frozen_dataclass
class ListedService:
    """A `KnownService` of diagnose/services/tasks.py."""

    name: str
    stack: str
    running: int
    desired: int | None
    replaced_on: tuple[str, ...] = ()
    waits_for: str = ""
    has_failed_update: bool = False


@frozen_dataclass
class ServiceList:
    """The services that a node knows."""

    is_manager: bool = False  # it knows all
    known: tuple[ListedService, ...] = ()


@frozen_dataclass
class ServiceVerdict:
    """One node's verdict on the selected services."""

    verdict: Verdict
    names: frozenset[str]  # of those services
    summary: str  # the message if nothing is wrong with them
    is_from_manager: bool
    not_examined: str = ""  # what could not be looked at, to follow "not looked at:"
    has_failed_update: bool = False  # of one of these services, so waiting does not help

    @property
    def scope(self) -> list[str]:
        """The lines that say what an `OK` is based on; empty for any other outcome."""
        if self.outcome != "ok":
            return []
        looked_at = f"the servers' list of failures; on this node {_OF_CONTAINERS}"
        missing = "its spec, and its tasks on other nodes: ask on a server"
        if self.is_from_manager:
            looked_at = f"its tasks and their history; {_OF_SPEC}; {_OF_CONTAINERS}"
            missing = self.not_examined
        missing = "; ".join(filter(None, (missing, _NEVER)))
        return [f"looked at: {looked_at}", f"not looked at: {missing}"]

    @property
    def outcome(self) -> Outcome:
        return self.verdict.outcome

    @property
    def headline(self) -> str:
        if self.outcome not in ("ok", "incomplete"):
            return headline(self.verdict)
        return f"{OUTCOME_LABELS[self.outcome]} {self.summary}"

    def in_json(self, node_report: JsonObject) -> JsonObject:
        """Return the node's whole report, reduced to this verdict."""
        own = as_json(self.verdict, Facts({}, {}), 0)
        whole_rows = {(row["id"], row["cause"]): row for row in node_report["checks"]}
        rows = []
        for row in own["checks"]:
            whole_row = whole_rows.get((row["id"], row["cause"]), row)
            keys = ("status", "reason", "service", "evidence", "look", "commands")
            rows.append(whole_row | {key: row[key] for key in keys})
        verdict = own["verdict"] | {"sentence": self.headline, "scope": self.scope}
        return node_report | {"verdict": verdict, "checks": rows}

    def as_text(self, terminal: Terminal, fix_location: str) -> str:
        """Return the headline and all findings, the cause first."""
        lines = terminal.wrap_heading(self.headline, self.outcome, "  ")
        for line in self.scope:
            lines += terminal.wrap(f"  {line}", "    ")
        cause = self.verdict.root_cause
        for result in sorted(self.verdict.results, key=lambda each: each is not cause):
            if result.finding is None:
                continue
            if result.status == "explained":
                lines += ["", *terminal.wrap(f"follows from that: {result.finding.cause}", "  ")]
            else:
                # A manager's commands for a service already say where to run them.
                is_located = self.is_from_manager and result.check.id == TASKS_CHECK
                location = "" if is_located else fix_location
                has_heading = not _is_in_headline(result, self.verdict)
                lines += finding_lines(
                    result, terminal, fix_location=location, has_heading=has_heading
                )
        return "\n".join(lines) + "\n"


def judge_service(verdict: Verdict, services: ServiceList, word: str) -> ServiceVerdict:
    """Return the verdict on the service or stack `word`.

    This needs only a node's JSON report. So it also works over SSH. Raises UsageError if the node
    is a manager, and knows no such service or stack.
    """
    names = _select_names(verdict, services, word)
    results = select_results(verdict, names)
    selected = [service for service in services.known if service.name in names]
    summary = "; ".join(_describe(service, services) for service in selected)
    tasks_result = next((each for each in verdict.results if each.check.id == TASKS_CHECK), None)
    if tasks_result is not None and tasks_result.status in _NOT_JUDGED:
        summary = f"service {word} could not be checked: {tasks_result.reason}"
    elif tasks_result is not None and not selected:
        summary = (
            f"no failure of a service {word} is reported, but this node does not know whether "
            "there is such a service: only a server does, while its Swarm works"
        )
        results.append(Result(tasks_result.check, "unknown", reason=summary))
    own = Verdict(tuple(results), _waits_for(results, selected))
    has_failed = any(each.has_failed_update for each in selected)
    return ServiceVerdict(own, names, summary, services.is_manager, has_failed_update=has_failed)


def _select_names(verdict: Verdict, services: ServiceList, word: str) -> frozenset[str]:
    if services.is_manager:
        names = {each.name for each in services.known if word in (each.name, each.stack)}
        if not names:
            raise UsageError(f"there is no service or stack {word!r} ({_hint(services, word)})")
        return frozenset(names)
    known = {service.name for service in services.known}
    known.update(result.finding.service for result in verdict.results if result.finding)
    # `docker stack deploy` names a service STACK_NAME.
    in_stack = {name for name in known if name.startswith(f"{word}_")}
    return frozenset({word} if word in known else in_stack)


def _hint(services: ServiceList, word: str) -> str:
    names = sorted({name for each in services.known for name in (each.name, each.stack) if name})
    without_stack = [name for name in names if name.endswith(f"_{word}")]
    nearest = without_stack or difflib.get_close_matches(word, names, n=1)
    if nearest:
        return f"did you mean {nearest[0]}?"
    return "docker service ls lists them; for a cluster, pass the directory that bootstrap created"


def select_results(verdict: Verdict, names: frozenset[str]) -> list[Result]:
    """Return the findings about these services, and the node's faults that explain or hide them."""
    own = [result for result in verdict.results if _is_about(result, names)]
    cause_ids = {result.reason for result in own if result.status in ("explained", "skipped")}
    of_node = [each for each in verdict.results if each.finding and not _service(each)]
    for result in reversed(of_node):  # a cause may itself follow from an earlier one
        if result.check.id in cause_ids:
            cause_ids.add(result.reason)
    causes = [each for each in of_node if each.check.id in cause_ids and each.status != "info"]
    kept = [result for result in verdict.results if result in own or result in causes]
    shown_ids = {result.check.id for result in kept if result.finding is not None}
    return [_with_own_severity(result, shown_ids) for result in kept]


def _service(result: Result) -> str:
    return result.finding.service if result.finding else ""


def _is_about(result: Result, names: frozenset[str]) -> bool:
    is_not_judged = result.check.id == TASKS_CHECK and result.status in _NOT_JUDGED
    is_at_fault = result.finding is not None and result.finding.peer in names
    return is_not_judged or is_at_fault or _service(result) in names


def _with_own_severity(result: Result, shown_ids: set[str]) -> Result:
    """Restore a finding's severity if it is muted, or if its cause is not shown."""
    has_lost_cause = result.status == "explained" and result.reason not in shown_ids
    if result.finding is not None and (has_lost_cause or result.status == "muted"):
        return replace(result, status=result.finding.severity, reason="")
    return result


def _describe(service: ListedService, services: ServiceList) -> str:
    tasks = count_noun(service.running, "task")
    if not services.is_manager:
        return f"service {service.name} runs {tasks} on this node, and no server reports a failure"
    if service.desired is None:
        return f"job {service.name} runs {tasks}, and has not failed"
    runs = f"service {service.name} runs {service.running} of {service.desired} tasks"
    if not service.replaced_on:
        return runs
    nodes = join_first(sorted(set(service.replaced_on)), 3)
    return (
        f"{runs}, and in the last hour the Swarm has replaced {len(service.replaced_on)} whose "
        f"node was down or drained: {one_line(nodes)}"
    )


def _waits_for(results: Sequence[Result], selected: Sequence[ListedService]) -> str:
    """Return what `--wait` has to wait for, even if there is no fault."""
    for result in results:
        if result.status == "converging" and result.finding is not None:
            return f"this to end: {result.finding.cause}"
    for service in () if any(each.is_open for each in results) else selected:
        if service.running < (service.desired or 0):
            return (
                f"service {service.name}, which runs {service.running} of {service.desired} tasks"
            )
        if service.waits_for:
            return one_line(f"service {service.name} to be up: {service.waits_for}")
    return ""

"""What is wrong with this node, as far as can be seen without changing anything.

`look` collects facts, `diagnose` judges them, and the rest of this file words the verdict: in one
line (`message`), for a terminal (`text`) and as data (`as_json`). The verb in commands/diagnose.py
calls these, and so does the agent for what it writes into `status`.

Golden files and docs/diagnose.schema.json hold the wording and the keys.
"""

from __future__ import annotations

import difflib
import textwrap
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from nodeagent import __version__
from nodeagent.diagnose.checks import CHECKS, SOURCES
from nodeagent.diagnose.correlate import needs_changes, with_changes
from nodeagent.diagnose.facts import Context, collect
from nodeagent.diagnose.facts.baseline_diff import CHANGES
from nodeagent.diagnose.findings import (
    SCHEMA_VERSION,
    Check,
    Facts,
    Finding,
    Outcome,
    Result,
    Status,
    Verdict,
    matches,
)
from nodeagent.diagnose.root_cause import judge
from nodeagent.diagnose.safe_advice import ENGINE_OPTIONS, spare_engine
from nodeagent.errors import Exit
from nodeagent.machine.model import JsonObject
from nodeagent.machine.redaction import Redactor
from nodeagent.machine.terminal_text import one_line, own

PAGES = Path(__file__).parents[1] / "data" / "diagnose"  # a page for each check, by its id
DOCUMENT = "docs/diagnose/{id}.md"  # the same page in the repository
WORDS: Mapping[Outcome, str] = {
    "ok": "OK",
    "converging": "CONVERGING",
    "warn": "WARN",
    "fail": "BROKEN",
    "incomplete": "INCOMPLETE",
}
EXITS: Mapping[Outcome, Exit] = {
    "ok": Exit.OK,
    "converging": Exit.OK,
    "fail": Exit.BLOCKED,
    "warn": Exit.WARNINGS,
    "incomplete": Exit.INCOMPLETE,
}
SET_ASIDE = ("ag.paused", "use.aside")  # what these have to say is always shown
MAX_SHOWN = 3  # findings without --all, and skipped checks that are named
# Of an outcome or a status, by SGR codes (console_codes(4)).
COLOURS = {
    "ok": "32",
    "converging": "36",
    "warn": "33",
    "fail": "31;1",
    "crash": "31;1",
}


class Paint:
    """Words in colour where a terminal shows it."""

    def __init__(self, *, is_on: bool) -> None:
        self._is_on = is_on

    def __call__(self, words: str, code: str) -> str:
        """Return `words` in a colour, by its SGR code; "" for none."""
        if not self._is_on or not code:
            return words
        return own(f"\x1b[{code}m") + words + own("\x1b[0m")


@dataclass(frozen=True)
class _Terminal:
    """Where `text` is shown."""

    columns: int
    paint: Paint

    def folded(self, words: str, indent: str) -> list[str]:
        """Return lines no wider than the terminal, or than 40 characters where that is narrower.

        All but the first begin with `indent`.
        """
        width = max(self.columns, 40)
        lines = textwrap.wrap(words, width, subsequent_indent=indent, break_on_hyphens=False)
        return lines or [""]

    def headed(self, words: str, state: str, indent: str) -> list[str]:
        """Return the same with the first word in the colour of an outcome or a status."""
        first_word = words.split()[0]
        colour = COLOURS.get(state, "")
        coloured_word = self.paint(first_word, colour)
        first_line, *other_lines = self.folded(words, indent)
        coloured_line = first_line.replace(first_word, coloured_word, 1)
        return [coloured_line, *other_lines]


def look(context: Context, *, only: Iterable[str] = (), is_whole: bool = False) -> Facts:
    """Collect all facts of this machine, scrubbed of whatever looks like a secret.

    It takes up to 2 s where something is broken that `only` asks for. Else, and if it `is_whole`
    for somebody who cannot look again, a trial that waits for another machine is given up to 12 s.
    """

    def is_enough(facts: Facts) -> bool:
        verdict = diagnose(facts, only=only)
        first = verdict.first
        lacks_changes = first is not None and needs_changes(first) and facts.known(CHANGES) is None
        if lacks_changes and verdict.outcome != "converging":
            return False
        return verdict.outcome in ("fail", "converging") or not verdict.count("unknown")

    facts = collect(SOURCES, context, lambda facts: not is_whole and is_enough(facts))
    redactor = Redactor()
    sources = redactor.value(facts.sources)
    unknown = redactor.value(facts.unknown)
    return Facts(sources, unknown)


def diagnose(facts: Facts, *, only: Iterable[str] = ()) -> Verdict:
    """Judge facts by all checks, or by `only` these ids, layers and patterns of ids.

    What the node's own spec mutes does not count.
    """
    spec = facts.maybe("spec")
    muted = spec.get("muted", ())
    verdict = judge(CHECKS, facts, only=only, muted=muted)
    verdict = with_changes(verdict, facts)
    options = judge(CHECKS, facts, only=(ENGINE_OPTIONS,))
    return spare_engine(verdict, options, facts)


def named(name: str) -> list[Check]:
    """Return the checks of an id, a layer or a pattern; none if nothing is called so."""
    return [check for check in CHECKS if matches(check, name)]


def meant(name: str) -> str:
    """Return the check or layer that a wrong name is nearly like, as a question; or how to look."""
    names: set[str] = set()
    for check in CHECKS:
        names.add(check.id)
        names.add(check.layer)
    close_names = difflib.get_close_matches(name, sorted(names), n=1)
    if not close_names:
        return "nodeagent diagnose --list names all"
    return f"did you mean {close_names[0]}?"


def message(verdict: Verdict) -> str:
    """Return the verdict in one line: `BROKEN host.net.route: this machine has no route to …`."""
    word = WORDS[verdict.outcome]
    if verdict.outcome == "converging":
        return f"{word}: waits for {verdict.waits_for or 'what it needs'}"
    first = verdict.first
    if first is not None and first.finding is not None:
        return f"{word} {first.check.id}: {first.finding.cause}"
    checks = _counted(len(verdict.results), "check")
    warnings = _counted(verdict.count("warn"), "warning")
    counts = f"{word} {checks}, {warnings}"
    unknown = verdict.count("unknown")
    if unknown:
        counts += f", {unknown} not known"
    return counts


def text(verdict: Verdict, columns: int, took_s: float, *, is_all: bool, paint: Paint) -> str:
    """Return all of it for a terminal `columns` wide: verdict, findings, counts.

    Without `is_all` that is the first findings that count; the others are only counted.
    """
    terminal = _Terminal(columns, paint)
    headline = message(verdict)
    lines = terminal.headed(headline, verdict.outcome, "  ")
    results = _shown_results(verdict, is_all=is_all)
    most_shown = len(results) if is_all else MAX_SHOWN
    for result in results[:most_shown]:
        lines += _finding_lines(result, terminal)
    for result in verdict.results:
        if result.status == "info" and result.check.id in SET_ASIDE and not is_all:
            lines += _finding_lines(result, terminal)
    left_out = len(results) - most_shown
    if left_out > 0:
        lines += ["", f"{left_out} more: nodeagent diagnose --all"]
    lines += _rest_lines(verdict, terminal, is_all=is_all)
    checks = _counted(len(verdict.results), "check")
    lines += ["", f"{checks} in {took_s:.1f} s"]
    return "\n".join(lines) + "\n"


def _shown_results(verdict: Verdict, *, is_all: bool) -> list[Result]:
    """Return the results with a finding of their own, the cause first."""
    shown_statuses = ["fail", "crash", "warn"]
    if is_all:
        shown_statuses.append("info")
    results: list[Result] = []
    for result in verdict.results:
        if result is verdict.first:
            results.insert(0, result)
        elif result.status in shown_statuses:
            results.append(result)
    return results


def _counted(number: int, noun: str) -> str:
    """Return `1 check` or `2 checks`."""
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"


def _finding_lines(result: Result, terminal: _Terminal) -> list[str]:
    """Return a finding with its evidence and the commands that mend it."""
    finding = result.finding or Finding(cause="")
    status = result.status.upper()
    headline = f"{status:5} {result.check.id}: {finding.cause}"
    lines = [""]
    lines += terminal.headed(headline, result.status, "      ")
    if finding.confidence != "proved":
        lines += terminal.folded(f"      this is {finding.confidence}, not proved", "      ")
    for evidence in finding.evidence:
        lines += terminal.folded(f"      seen: {evidence}", "            ")
    for command in finding.fix:
        lines.append(f"      fix:  {one_line(command)}")  # not folded: it is to be copied
    if finding.fix and finding.risk != "safe":
        risk = finding.risk.replace("-", " ")
        lines.append(f"            (this {risk} something)")
    lines.append(f"      more: nodeagent diagnose --explain {result.check.id}")
    return lines


# What is said of checks that have no finding of their own, by their status; {} is the reason.
REST: Mapping[Status, str] = {
    "converging": "still coming up",
    "explained": "follows from {}",
    "skipped": "not judged: needs {}",
    "muted": "{}",
    "unknown": "not known: {}",
}


def _rest_lines(verdict: Verdict, terminal: _Terminal, *, is_all: bool) -> list[str]:
    """Return what was not judged, and what only follows from something else; by the reason."""
    lines: list[str] = []
    for status, words in REST.items():
        ids_by_reason: dict[str, list[str]] = {}
        for result in verdict.results:
            if result.status == status:
                ids = ids_by_reason.setdefault(result.reason, [])
                ids.append(result.check.id)
        for reason, ids in ids_by_reason.items():
            names = ", ".join(dict.fromkeys(ids))
            if status == "skipped" and len(ids) > MAX_SHOWN and not is_all:
                names = f"{len(ids)} checks"
            lines += terminal.folded(f"{names}: {words.format(reason)}", "  ")
    return ["", *lines] if lines else []


def as_json(verdict: Verdict, facts: Facts, took_s: float) -> JsonObject:
    """Return the verdict as data; docs/diagnose.schema.json describes it."""
    spec = facts.maybe("spec")
    first = verdict.first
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
            "sentence": message(verdict),
            "check": check_id,
            "cause": cause,
            "waits_for": verdict.waits_for,
        },
        "checks": [_row(result) for result in verdict.results],
        "unknown": dict(sorted(facts.unknown.items())),
    }


def _row(result: Result) -> JsonObject:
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
        "risk": finding.risk if finding.fix else "",
        "page": DOCUMENT.format(id=check.id),
    }


def explain(check: Check) -> str:
    """Return a check's page: why it matters, its limits, and what a finding's advice omits."""
    return (PAGES / f"{check.id}.md").read_text("utf-8")


def listed() -> str:
    """Return a line for every check, by layer, in the order of blame."""
    return "".join(f"{check.id:28} {check.about}\n" for check in CHECKS)


def listed_as_json() -> JsonObject:
    """Return the same as data."""
    checks = []
    for check in CHECKS:
        row = {
            "id": check.id,
            "layer": check.layer,
            "about": check.about,
        }
        checks.append(row)
    return {"schema_version": SCHEMA_VERSION, "checks": checks}

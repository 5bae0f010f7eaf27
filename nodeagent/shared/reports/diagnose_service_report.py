"""Reduces a node's verdict to one service, or one stack, for `nodeagent diagnose SERVICE`.

This module is pure, and needs only what a node prints as JSON. So it also works over SSH, and with
nodes of releases that do not take a service's name.
"""

from __future__ import annotations

import difflib
from collections.abc import Sequence
from dataclasses import replace

from nodeagent.core.errors import UsageError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import JsonObject
from nodeagent.shared.findings import Facts, Outcome, Result, Verdict
from nodeagent.shared.reports import diagnose_report

TASKS_CHECK = "use.tasks"
_OF_SPEC = "the names, addresses and variables in its spec"
_OF_CONTAINERS = "its containers' recent logs, limits, volumes and published ports"
_NEVER = "the values of its secrets; whether the application's answers are right"
_NOT_JUDGED = ("unknown", "skipped", "crash")


@frozen_dataclass
class ListedService:
    """A `KnownService` of diagnose/service_failures/read_services.py."""

    name: str
    stack: str
    running: int
    desired: int | None


@frozen_dataclass
class ServiceList:
    """The services that a node knows."""

    is_manager: bool = False  # it knows all
    known: tuple[ListedService, ...] = ()


@frozen_dataclass
class ServiceVerdict:
    """What one node can say about the selected services."""

    verdict: Verdict
    names: frozenset[str]  # of those services
    summary: str  # the sentence for when nothing is wrong with them
    is_from_manager: bool
    not_examined: str = ""  # what could not be looked at, to follow "not looked at:"

    @property
    def scope(self) -> list[str]:
        """The lines that say what an `OK` rests on; none for any other outcome."""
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
            return diagnose_report.headline(self.verdict)
        return f"{diagnose_report.OUTCOME_LABELS[self.outcome]} {self.summary}"

    def in_json(self, node_report: JsonObject) -> JsonObject:
        """Return the node's whole report, reduced to this verdict."""
        own = diagnose_report.as_json(self.verdict, Facts({}, {}), 0)
        whole_rows = {(row["id"], row["cause"]): row for row in node_report["checks"]}
        rows = []
        for row in own["checks"]:
            whole_row = whole_rows.get((row["id"], row["cause"]), row)
            rows.append(whole_row | {key: row[key] for key in ("status", "reason", "service")})
        verdict = own["verdict"] | {"sentence": self.headline, "scope": self.scope}
        return node_report | {"verdict": verdict, "checks": rows}

    def as_text(self, terminal: diagnose_report.Terminal, fix_location: str) -> str:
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
                # A manager's commands for a service say themselves where they are to be run.
                is_located = self.is_from_manager and result.check.id == TASKS_CHECK
                location = "" if is_located else fix_location
                has_heading = not diagnose_report.is_in_headline(result, self.verdict)
                lines += diagnose_report.finding_lines(
                    result, terminal, fix_location=location, has_heading=has_heading
                )
        return "\n".join(lines) + "\n"


def judge_service(verdict: Verdict, services: ServiceList, word: str) -> ServiceVerdict:
    """Return the verdict on the service or stack `word`.

    Raises UsageError if this is a manager, and it knows no such service or stack.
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
            "there is such a service: only a server of this release does, while its Swarm works"
        )
        results.append(Result(tasks_result.check, "unknown", reason=summary))
    waits_for = _waits_for(results, selected)
    return ServiceVerdict(Verdict(tuple(results), waits_for), names, summary, services.is_manager)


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
    return "docker service ls names all; for a cluster, name the directory that bootstrap has made"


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
    return [_without_excuse(result, shown_ids) for result in kept]


def _service(result: Result) -> str:
    return result.finding.service if result.finding else ""


def _is_about(result: Result, names: frozenset[str]) -> bool:
    is_not_judged = result.check.id == TASKS_CHECK and result.status in _NOT_JUDGED
    return is_not_judged or _service(result) in names


def _without_excuse(result: Result, shown_ids: set[str]) -> Result:
    """Give a finding its severity back if it is muted, or its cause is not shown."""
    has_lost_cause = result.status == "explained" and result.reason not in shown_ids
    if result.finding is not None and (has_lost_cause or result.status == "muted"):
        return replace(result, status=result.finding.severity, reason="")
    return result


def _describe(service: ListedService, services: ServiceList) -> str:
    tasks = diagnose_report.count_noun(service.running, "task")
    if not services.is_manager:
        return f"service {service.name} runs {tasks} on this node, and no server reports a failure"
    if service.desired is None:
        return f"job {service.name} runs {tasks}, and has not failed"
    return f"service {service.name} runs {service.running} of {service.desired} tasks"


def _waits_for(results: Sequence[Result], selected: Sequence[ListedService]) -> str:
    """Return what `--wait` has to wait for, even if nothing is to blame."""
    for result in results:
        if result.status == "converging" and result.finding is not None:
            return f"this to end: {result.finding.cause}"
    for service in selected:
        if service.running < (service.desired or 0) and not any(each.is_open for each in results):
            return (
                f"service {service.name}, which runs {service.running} of {service.desired} tasks"
            )
    return ""

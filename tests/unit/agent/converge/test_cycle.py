"""One cycle: steps in order, each as far as it goes, and one message for the whole."""

from __future__ import annotations

import logging
import re
from dataclasses import dataclass, field, replace

import pytest

from nodeagent.agent.converge.changes import Change, WriteFile
from nodeagent.agent.converge.cycle import MAX_ROUNDS, Cycle, State, StepResult, preview, run_cycle
from nodeagent.agent.converge.plan import AnyStep, Plan, Step, block, change, done, wait
from nodeagent.core import paths
from nodeagent.core.advice import Fix
from nodeagent.core.errors import HostError
from nodeagent.machine.protocols import Host
from nodeagent.spec.spec import NodeSpec
from tests.unit.fakes import World, make_spec

SPEC = make_spec()


@dataclass(frozen=True)
class Append:
    """A change that leaves its name in a list."""

    name: str
    applied_names: list[str] = field(compare=False, repr=False)
    error: str = ""

    def __str__(self) -> str:
        return f"append {self.name}"

    def apply(self, _host: Host) -> None:
        if self.error:
            raise HostError("append", self.name, self.error)
        self.applied_names.append(self.name)


def host() -> Host:
    return World().machine(SPEC, "10.10.0.11").host


def fixed(name: str, plan: Plan, *requires: str) -> AnyStep:
    return Step(name, requires, lambda _spec, _host: None, lambda _spec, _seen: plan)


def until_applied(name: str, applied_names: list[str], *requires: str, error: str = "") -> AnyStep:
    """A step that is right once its change has been made."""

    def diff(_spec: NodeSpec, state: bool) -> Plan:
        return done(f"{name} is right") if state else change(Append(name, applied_names, error))

    return Step(name, requires, lambda _spec, _host: name in applied_names, diff)


def states(cycle: Cycle) -> dict[str, tuple[str, str]]:
    return {result.name: (result.state, result.message) for result in cycle.results}


def test_each_step_is_brought_as_far_as_it_goes_in_one_cycle() -> None:
    applied_names: list[str] = []
    steps = (until_applied("first", applied_names), until_applied("second", applied_names, "first"))
    cycle = run_cycle(SPEC, host(), steps, lambda _: None)
    assert applied_names == ["first", "second"]
    assert cycle.is_ready
    assert cycle.made_changes == 2
    again = run_cycle(SPEC, host(), steps, lambda _: None)
    assert again.is_ready
    assert again.made_changes == 0
    assert applied_names == ["first", "second"]


@pytest.mark.parametrize(
    "plan",
    [
        pytest.param(wait("the others"), id="waiting"),
        pytest.param(block("no disk", fix="buy one"), id="blocked"),
    ],
)
def test_a_step_that_requires_an_unfinished_one_is_held_and_not_observed(plan: Plan) -> None:
    applied_names: list[str] = []
    steps = (
        fixed("first", plan),
        until_applied("second", applied_names, "first"),
        until_applied("third", applied_names, "second"),
        until_applied("independent", applied_names),
    )
    cycle = run_cycle(SPEC, host(), steps, lambda _: None)
    assert applied_names == ["independent"]
    assert states(cycle)["second"] == ("held", "after first")
    assert states(cycle)["third"] == ("held", "after second")
    assert states(cycle)["independent"] == ("done", "independent is right")
    assert not cycle.is_ready


def test_an_outside_failure_fails_its_step_and_holds_those_after() -> None:
    applied_names: list[str] = []
    steps = (
        until_applied("first", applied_names, error="no route to host"),
        until_applied("second", applied_names, "first"),
        until_applied("independent", applied_names),
    )
    cycle = run_cycle(SPEC, host(), steps, lambda _: None)
    assert states(cycle)["first"] == ("failing", "could not append first: no route to host")
    assert states(cycle)["second"][0] == "held"
    assert applied_names == ["independent"]
    assert not cycle.is_blocked


def test_a_failure_to_observe_is_a_failure_of_the_step() -> None:
    def observe(_spec: NodeSpec, _host: Host) -> None:
        raise HostError("ask", "Consul", "connection refused", "start it")

    step = Step("first", (), observe, lambda _spec, _seen: done("never"))
    [result] = run_cycle(SPEC, host(), (step,), lambda _: None).results
    assert (result.state, result.message) == (
        "failing",
        "could not ask Consul: connection refused (start it)",
    )


def test_changes_made_before_a_failure_are_counted() -> None:
    applied_names: list[str] = []
    plan = change(
        Append("one", applied_names),
        Append("two", applied_names),
        Append("three", applied_names, "full"),
    )
    [result] = run_cycle(SPEC, host(), (fixed("first", plan),), lambda _: None).results
    assert (result.state, result.changes) == ("failing", 2)


def test_a_bug_fails_its_step_alone_and_is_named() -> None:
    """What other nodes write into Consul must not end an agent, whatever nobody has thought of."""

    def observe(_spec: NodeSpec, _host: Host) -> None:
        raise KeyError("token=abc")

    steps = (
        Step("first", (), observe, lambda _spec, _seen: done("never")),
        Step("second", ("first",), lambda _spec, _host: None, lambda _spec, _seen: done("never")),
        Step("third", (), lambda _spec, _host: None, lambda _spec, _seen: done("on it goes")),
    )
    first, second, third = run_cycle(SPEC, host(), steps, lambda _: None).results
    assert (first.state, second.state, third.state) == ("failing", "held", "done")
    pattern = r"this is a bug in nodeagent, at test_cycle.py:[0-9]+: KeyError: 'token=\*+"
    assert re.match(pattern, first.message)
    [failed, *_] = preview(SPEC, host(), steps)
    assert (failed.plan, failed.error) == (None, first.message)


def test_a_step_that_changes_back_and_forth_is_given_up_for_this_cycle() -> None:
    applied_names: list[str] = []
    steps = (
        fixed("first", change(Append("again", applied_names))),
        until_applied("second", applied_names, "first"),
    )
    cycle = run_cycle(SPEC, host(), steps, lambda _: None)
    assert applied_names == ["again"] * MAX_ROUNDS
    assert states(cycle)["first"] == (
        "failing",
        f"still something to change after {MAX_ROUNDS} rounds: append again",
    )
    assert states(cycle)["second"][0] == "held"


def result(name: str, state: State, message: str = "so", fix: str = "") -> StepResult:
    return StepResult(name, state, message, (Fix(fix),) if fix else ())


@pytest.mark.parametrize(
    ("results", "message"),
    [
        pytest.param(
            [
                result("a", "waiting"),
                result("b", "failing"),
                result("c", "blocked", "no", "repair"),
            ],
            "blocked at c: no; repair",
            id="what-a-human-must-do-comes-first",
        ),
        pytest.param(
            [result("a", "waiting"), result("b", "failing", "full")],
            "failing at b: full",
            id="a-failure-before-a-wait",
        ),
        pytest.param(
            [result("a", "done"), result("b", "waiting", "others"), result("c", "held")],
            "waiting at b for others",
            id="a-wait-before-what-it-holds-up",
        ),
        pytest.param(
            [result("a", "blocked", "one", "x"), result("b", "blocked", "two", "y")],
            "blocked at a: one; x",
            id="the-first-of-two",
        ),
        pytest.param(
            [
                StepResult("a", "done", "3 of 3", is_in_status_line=True),
                result("b", "done", "x"),
                StepResult("c", "done", "manager", is_in_status_line=True),
            ],
            "ready: manager; 3 of 3",
            id="ready-names-the-role-and-the-quorum",
        ),
        pytest.param([result("a", "done")], "ready", id="ready-without-those-steps"),
    ],
)
def test_a_cycles_message_follows_from_its_results(results: list[StepResult], message: str) -> None:
    assert Cycle(tuple(results)).message == message


def test_progress_reports_every_change_before_it_is_made() -> None:
    applied_names: list[str] = []
    heard: list[tuple[str, str, int]] = []
    run_cycle(
        SPEC,
        host(),
        (until_applied("first", applied_names),),
        lambda result: heard.append((result.state, result.message, len(applied_names))),
    )
    assert heard == [("changing", "append first", 0), ("done", "first is right", 1)]


def test_each_change_gets_one_log_line(caplog: pytest.LogCaptureFixture) -> None:
    applied_names: list[str] = []
    with caplog.at_level(logging.INFO, "nodeagent.agent.converge.cycle"):
        run_cycle(SPEC, host(), (until_applied("first", applied_names),), lambda _: None)
    assert caplog.messages == ["append first"]


def test_a_paused_node_goes_by_markers_that_it_does_not_write() -> None:
    """What a step has seen is no change of the node, and hides none."""
    marker = WriteFile(paths.RUN / "seen", "yes", 0o600)
    real = WriteFile(paths.DAEMON_JSON, "{}", None)
    machine = host()

    def cycle_after(*due_changes: WriteFile) -> dict[str, tuple[str, str]]:
        def diff(_spec: NodeSpec, has_seen: bool) -> Plan:
            if not has_seen:
                return change(marker, *due_changes)
            return done("has seen it")

        step = Step("engine", (), lambda _spec, host: host.files.read(marker.path) == "yes", diff)
        return states(run_cycle(SPEC, machine, (step,), lambda _: None, paused="by a test"))

    assert cycle_after() == {"engine": ("done", "has seen it")}
    assert cycle_after(real) == {"engine": ("due", f"write {paths.DAEMON_JSON}")}
    assert machine.files.read(marker.path) is None


def messages(plan: Plan | None) -> list[str] | None:
    return None if plan is None else [str(change) for change in plan.changes]


def test_a_preview_says_what_a_cycle_would_do_and_does_nothing() -> None:
    applied_names: list[str] = []

    def observe(_spec: NodeSpec, _host: Host) -> None:
        raise HostError("ask", "Consul", "refused")

    steps = (
        fixed("right", done("fine")),
        until_applied("first", applied_names, "right"),
        until_applied("second", applied_names, "first"),
        Step("silent", (), observe, lambda _spec, _seen: done("never")),
        until_applied("third", applied_names, "silent"),
    )
    previews = tuple(preview(SPEC, host(), steps))
    assert applied_names == []
    assert [(step.name, messages(step.plan), step.error) for step in previews] == [
        ("right", [], ""),
        ("first", ["append first"], ""),
        ("second", None, ""),
        ("silent", None, "could not ask Consul: refused"),
        ("third", None, ""),
    ]


def test_apply_stands_in_for_making_a_change() -> None:
    applied_names: list[str] = []
    applied: list[str] = []

    def apply(change: Change, host: Host) -> None:
        applied.append(str(change))
        change.apply(host)

    run_cycle(SPEC, host(), (until_applied("first", applied_names),), lambda _: None, apply)
    assert applied == ["append first"]


def test_a_step_that_is_not_vital_may_fail_and_is_run_soon_again() -> None:
    step = replace(until_applied("helper", [], error="refused"), is_vital=False)
    cycle = run_cycle(SPEC, host(), (fixed("first", done("right")), step), lambda _: None)
    assert cycle.is_ready
    assert cycle.is_pending
    assert states(cycle)["helper"] == ("done", "could not append helper: refused")
    assert cycle.results[-1].code == "step-retried", "so that `status` shows it"
    calm = run_cycle(SPEC, host(), (fixed("first", done("right")),), lambda _: None)
    assert not calm.is_pending


def test_a_step_that_is_pending_on_other_nodes_makes_no_node_unready() -> None:
    step = fixed("helper", done("they are still busy", is_pending=True))
    cycle = run_cycle(SPEC, host(), (step,), lambda _: None)
    assert (cycle.is_ready, cycle.is_pending) == (True, True)

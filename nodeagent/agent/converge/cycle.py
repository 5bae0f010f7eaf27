"""Runs one cycle: each step makes its plan, and the plan's changes are applied.

`run_cycle` goes through the steps in order. It gets a step's plan, applies the changes in it, and
repeats that until the step is done, waits, is blocked or fails. Steps that require this one are
held unless it is done; the others continue. The result is a `Cycle`, whose `message` is the line
that `status` and the log show for the whole node.

Nothing here waits or keeps state between cycles: `agent/loop.py` decides when to run the next
one. `preview` finds out for `plan` what a cycle would do, and `undo_steps` reverts the steps for
`reset`.
"""

from __future__ import annotations

import logging
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Literal

from nodeagent.agent.converge.changes import (
    Change,
    changed_path,
    is_marker,
    leaves_consul_alone,
    leaves_daemons_alone,
)
from nodeagent.agent.converge.plan import AnyStep, Plan, Step
from nodeagent.core import json_records
from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import (
    Exit,
    HostError,
    RetryPostponed,
    without_tokens,
)
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.redaction import redact
from nodeagent.machine.host_wrappers import cached_consul, cached_host, with_markers_in_memory
from nodeagent.machine.model import JsonObject
from nodeagent.machine.protocols import Host
from nodeagent.shared.fixes import Fixes
from nodeagent.shared.reason_codes import ReasonCode
from nodeagent.shared.reports.node_status import describe_done, describe_step
from nodeagent.spec.spec import NodeSpec

log = logging.getLogger(__name__)

# A step that still has changes after this many rounds is undoing its own changes.
MAX_ROUNDS = 25
# Limits in characters, for the text of an unexpected exception and for any message. Both may quote
# what others have written.
MAX_BUG_TEXT_LENGTH = 200
MAX_MESSAGE_LENGTH = 2000

State = Literal[
    "done",  # nothing is to be changed
    "changing",  # a change is being made; never a step's final state in a cycle
    "waiting",  # another node or program has to act first
    "blocked",  # an operator must act
    "failing",  # something outside the program failed; the next cycle tries again
    "held",  # a step that this one requires is not done
    "due",  # the node is paused, and something would be changed
]

# The message of the first step in the worst state represents the whole node.
_WORST_FIRST: tuple[State, ...] = ("blocked", "failing", "due", "waiting", "changing")


@frozen_dataclass
class StepResult:
    """The state of one step, with its message."""

    name: str
    state: State
    message: str  # depending on the state: what is done, what is waited for, or what failed
    fixes: Fixes = ()  # what the operator can do about a blocked step
    changes: int = 0  # made in this cycle
    is_pending: bool = False  # done, but to be run again soon
    notice: str = ""  # done, and shown in the status line of the whole node
    detail: str = ""  # done: see `Plan.detail`
    code: ReasonCode = ""
    subject: str = ""  # due: the file or the unit's file that the first change concerns
    is_in_status_line: bool = False  # done: the status line of the node includes the message
    poll_s: float = 0.0  # see `Plan.poll_s`
    public_wait: str = ""  # waiting: what other nodes may read in place of the message

    def __post_init__(self) -> None:
        quotes_others = self.state in ("blocked", "failing")
        message = redact(self.message) if quotes_others else self.message
        object.__setattr__(self, "message", single_line(message))
        object.__setattr__(self, "detail", single_line(self.detail))
        object.__setattr__(self, "notice", single_line(self.notice))
        object.__setattr__(self, "public_wait", single_line(self.public_wait))

    @property
    def fix(self) -> str:
        return "\n".join(map(str, self.fixes))

    def as_json(self) -> JsonObject:
        """Return the result in the form that `diagnose` reads: see its `StepFacts`."""
        return {
            "name": self.name,
            "state": self.state,
            "sentence": self.message,
            "fix": self.fix,
            "commands": json_records.to_json(self.fixes),
            "notice": self.notice,
            "detail": self.detail,
            "code": self.code,
            "subject": self.subject,
        }


def single_line(message: str) -> str:
    """Return a message as one printable line of limited length, whatever it quotes."""
    if len(message) > MAX_MESSAGE_LENGTH:
        message = f"{message[:MAX_MESSAGE_LENGTH]}…"
    return one_line(" ".join(message.splitlines()))


@frozen_dataclass
class Cycle:
    """The results of all steps after one cycle."""

    results: tuple[StepResult, ...]
    paused: str = ""  # since when, by whom and why nothing is changed here; "": it is not paused
    is_partial: bool = False  # some results were reused from an earlier cycle

    @property
    def is_ready(self) -> bool:
        """Whether all steps are done; a paused node never counts as ready."""
        return not self.paused and all(result.state == "done" for result in self.results)

    @property
    def is_final(self) -> bool:
        """Whether another cycle is pointless: the node is ready, or an operator has to act."""
        return self.is_ready or self.is_blocked

    @property
    def is_pending(self) -> bool:
        """Whether the next cycle should follow soon."""
        return not self.is_ready or any(result.is_pending for result in self.results)

    @property
    def is_blocked(self) -> bool:
        """Whether an operator has to act before the node can progress, as after a pause."""
        return bool(self.paused) or any(result.state == "blocked" for result in self.results)

    @property
    def made_changes(self) -> int:
        return sum(result.changes for result in self.results)

    @property
    def message(self) -> str:
        """The node's status in one line, including what blocks it or what it waits for."""
        return self._describe(with_error=True)

    @property
    def stable_message(self) -> str:
        """The message without an error's text, which may differ each time that it occurs.

        It stays the same as long as the node makes no progress, so the loop logs it once and can
        measure how long that has lasted.
        """
        return self._describe(with_error=False)

    def _describe(self, *, with_error: bool) -> str:
        worst = self.worst_result
        if worst is not None:
            if worst.state == "failing" and not with_error:
                return "; ".join(filter(None, (self.paused, f"failing at {worst.name}")))
            return describe_step(
                worst.name, worst.state, worst.message, fix=worst.fix, paused=self.paused
            )
        last_first = reversed(self.results)  # a later step says more about the node
        summaries = [result.message for result in last_first if result.is_in_status_line]
        if not summaries:
            return describe_done(self.paused)
        return f"{describe_done(self.paused)}: {'; '.join(summaries + self.notices)}"

    @property
    def notices(self) -> list[str]:
        return [result.notice for result in self.results if result.notice]

    @property
    def worst_result(self) -> StepResult | None:
        """The first step in the worst state; None when all are done."""
        for state in _WORST_FIRST:
            for result in self.results:
                if result.state == state:
                    return result
        return None

    def state_of(self, step: AnyStep) -> State:
        """Return a step's state; `held` if it was not in this cycle."""
        return next((each.state for each in self.results if each.name == step.name), "held")


@frozen_dataclass
class Preview:
    """What one step would do now."""

    name: str
    plan: Plan | None  # None: the step failed, or a step that it requires is not done
    error: str = ""  # why it failed


ProgressCallback = Callable[[StepResult], None]  # called with each new result of a step
Apply = Callable[[Change, Host], None]  # makes a change: `apply_change`, or a test's substitute


class _ObservedHost:
    """The host, and a cached view of it for steps to read.

    The cache sends each query to systemd, the Engines and Consul only once, however many steps make
    it. It is dropped when changes are made.
    """

    def __init__(self, host: Host) -> None:
        self.host = host  # for changes
        self._machine = cached_host(host)
        self.cached = cached_consul(self._machine)

    def invalidate(self, changes: Sequence[Change]) -> None:
        """Drop what these changes can make stale; it is queried when a step next reads it."""
        if all(map(leaves_consul_alone, changes)):
            return
        if not all(map(leaves_daemons_alone, changes)):
            self._machine = cached_host(self.host)
        self.cached = cached_consul(self._machine)


def run_cycle(
    spec: NodeSpec,
    host: Host,
    steps: Sequence[AnyStep],
    progress: ProgressCallback,
    apply: Apply | None = None,
    known: Mapping[str, StepResult] | None = None,
    paused: str = "",
) -> Cycle:
    """Advance each step as far as possible; a step runs once all steps that it requires are done.

    `progress` is called whenever a step's state or message may have changed. `apply` makes each
    change in place of `apply_change`. `known` contains the results of steps that are still done,
    and are skipped. `paused` describes since when, by whom and why the node is paused: then nothing
    is changed, and each step reports its state and what is due.

    An error fails its step and holds the steps that require it. That includes a bug, because what
    other nodes write must never crash an agent.
    """
    results: dict[str, StepResult] = {}
    observed = _ObservedHost(with_markers_in_memory(host) if paused else host)
    allowed_apply = None if paused else apply or apply_change
    for step in steps:
        unfinished = [name for name in step.requires if results[name].state != "done"]
        if unfinished:
            result = StepResult(step.name, "held", f"after {', '.join(unfinished)}")
        elif known and step.name in known:
            results[step.name] = replace(known[step.name], changes=0)
            continue
        else:
            result = _run_step(step, spec, observed, progress, allowed_apply)
        results[step.name] = result
        progress(result)
    return Cycle(tuple(results.values()), paused, is_partial=bool(known))


def apply_change(change: Change, host: Host) -> None:
    """Make one change, with one line in the log before it."""
    log.info("%s", single_line(str(change)))
    change.apply(host)


class QuietRetries:
    """Applies changes like `apply_change`, but does not log each retry of a postponed change."""

    def __init__(self) -> None:
        self._postponed: Change | None = None

    def __call__(self, change: Change, host: Host) -> None:
        try:
            if change == self._postponed:
                change.apply(host)
                log.info("%s: the retry has succeeded", single_line(str(change)))
                self._postponed = None
            else:
                apply_change(change, host)
        except RetryPostponed:
            self._postponed = change
            raise


def _run_step(
    step: AnyStep,
    spec: NodeSpec,
    observed: _ObservedHost,
    progress: ProgressCallback,
    apply: Apply | None,
) -> StepResult:
    """Apply the changes of one step's plans until it asks for none.

    `apply` is None on a paused node. Then the result reports what is due, and only marker files are
    written, in memory.
    """
    host = observed.host
    changes_made = 0
    try:
        for _ in range(MAX_ROUNDS):
            host.systemd.notify(WATCHDOG="1")
            state = step.observe(spec, observed.cached)
            plan = step.guard(spec, observed.cached, step.diff(spec, state))
            if not plan.changes:
                result = _result_without_changes(step, plan)
                return replace(result, changes=changes_made)
            observed.invalidate(plan.changes)  # before they are applied, because one may fail
            if apply is None:
                due_changes = [change for change in plan.changes if not is_marker(change)]
                if due_changes:
                    return _due_result(step, plan, due_changes)
                for marker_change in plan.changes:
                    marker_change.apply(host)
                continue
            for change in plan.changes:
                progress(StepResult(step.name, "changing", str(change)))
                host.systemd.notify(WATCHDOG="1")
                apply(change, host)
                changes_made += 1
        failure = f"still something to change after {MAX_ROUNDS} rounds: {plan.changes[0]}"
    except HostError as error:
        failure = str(error)
    except Exception as error:
        log.debug("a bug in the step %s", step.name, exc_info=True)
        failure = _describe_bug(error)
    if not step.is_vital:
        return StepResult(
            step.name, "done", failure, changes=changes_made, is_pending=True, code="step-retried"
        )
    return StepResult(step.name, "failing", failure, changes=changes_made)


def _describe_bug(error: Exception) -> str:
    """Return what went wrong and where in the program, in one line."""
    frame = traceback.extract_tb(error.__traceback__)[-1]
    file = Path(frame.filename).name
    error_text = without_tokens(f"{type(error).__name__}: {error}")
    return (
        f"this is a bug in nodeagent, at {file}:{frame.lineno}: {error_text[:MAX_BUG_TEXT_LENGTH]}"
    )


def _due_result(step: AnyStep, plan: Plan, due_changes: Sequence[Change]) -> StepResult:
    """Return the result of a step on a paused node: its first change, and how many follow."""
    first, *others = due_changes
    message = f"{first} (and {len(others)} more)" if others else str(first)
    return StepResult(step.name, "due", message, code=plan.code, subject=changed_path(first))


def _result_without_changes(step: AnyStep, plan: Plan) -> StepResult:
    if plan.blocked:
        return StepResult(step.name, "blocked", plan.blocked, plan.fixes, code=plan.code)
    if plan.waits_for:
        return StepResult(
            step.name,
            "waiting",
            plan.waits_for,
            code=plan.code,
            poll_s=plan.poll_s,
            public_wait=plan.public_wait,
        )
    return StepResult(
        step.name,
        "done",
        plan.summary,
        plan.fixes,
        is_pending=plan.is_pending,
        notice=plan.notice,
        detail=plan.detail,
        code=plan.code,
        is_in_status_line=step.is_in_status_line,
        poll_s=plan.poll_s,
    )


def undo_steps(
    spec: NodeSpec,
    host: Host,
    steps: Sequence[AnyStep],
    progress: ProgressCallback,
    apply: Apply | None = None,
) -> Cycle:
    """Restore the machine's original configuration, last step first, as far as each step can.

    Steps without `undo` are left out. Nothing is held: a step that fails does not stop the others.
    The guards are skipped, because the node has left its Swarm or has been drained.
    """
    results = []
    for step in reversed(steps):
        if step.undo is None:
            continue
        undo_step = Step(step.name, (), step.observe, step.undo, is_vital=step.is_vital)
        result = _run_step(undo_step, spec, _ObservedHost(host), progress, apply or apply_change)
        results.append(result)
        progress(result)
    return Cycle(tuple(results))


def preview(spec: NodeSpec, host: Host, steps: Sequence[AnyStep]) -> Iterator[Preview]:
    """Yield what a cycle would do here now, step by step; changes nothing.

    A step is evaluated only if all steps that it requires are done: its plan cannot be known until
    their changes have been made.
    """
    plans: dict[str, Plan | None] = {}
    cached = cached_consul(cached_host(host))
    for step in steps:
        plan = None
        failure = ""
        required_plans = [plans[name] for name in step.requires]
        if all(required and required.is_done for required in required_plans):
            try:
                state = step.observe(spec, cached)
                plan = step.guard(spec, cached, step.diff(spec, state))
            except HostError as error:
                failure = str(error)
            except Exception as error:
                log.debug("a bug in the step %s", step.name, exc_info=True)
                failure = _describe_bug(error)
        plans[step.name] = plan
        yield Preview(step.name, plan, failure)


def exit_code(cycle: Cycle) -> Exit:
    """Return a command's exit code, given its last cycle.

    A failure counts as waiting, because it may be transient: the code is BLOCKED only if an
    operator has to act.
    """
    if cycle.is_ready:
        return Exit.OK
    if cycle.is_blocked:
        return Exit.BLOCKED
    return Exit.WAITING

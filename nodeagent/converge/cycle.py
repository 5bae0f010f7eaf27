"""One cycle: every step is asked what is to be done, and its changes are made.

`run_cycle` goes through the steps in order. It asks each one for its plan, makes the changes in it
and asks again, until the step is done, waits, is blocked or fails. Steps that require this one are
held unless it is done; the others go on. The result is a `Cycle`, whose `sentence` is the line that
`status` and the log show for the whole node.

Nothing here waits or keeps state between cycles: `agent/main_loop.py` decides when to run the next
one. `preview` answers for `plan` what a cycle would do, and `undo_steps` undoes the steps for
`reset`.
"""

from __future__ import annotations

import logging
import traceback
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

from nodeagent.converge.changes import Change, is_marker, leaves_daemons_alone, subject_of
from nodeagent.converge.plan import AnyStep, Plan
from nodeagent.converge.reason_codes import ReasonCode
from nodeagent.errors import HostError, without_tokens
from nodeagent.machine.model import JsonObject
from nodeagent.machine.protocols import Host, cached_consul, cached_host, with_markers_in_memory
from nodeagent.machine.terminal_text import one_line
from nodeagent.spec.spec import NodeSpec

log = logging.getLogger(__name__)

# A step that still finds something to change after so many rounds is changing it back and forth.
MAX_ROUNDS = 25
# Of the words of a bug, and of any sentence: they may quote what others have written.
MAX_CHARACTERS = 200
MAX_MESSAGE_LENGTH = 2000

State = Literal[
    "done",  # nothing is to be changed
    "changing",  # a change is being made; no step ends a cycle like this
    "waiting",  # somebody or something else has to come first
    "blocked",  # an operator must act
    "failing",  # something outside the program failed; the next cycle tries again
    "held",  # a step that this one requires is not done
    "due",  # the node is paused, and something would be changed
]

# Which step's sentence stands for the whole node.
_WORST_FIRST: tuple[State, ...] = ("blocked", "failing", "due", "waiting", "changing")


@dataclass(frozen=True)
class StepResult:
    """How one step stands."""

    name: str
    state: State
    message: str  # what was done, what is waited for, what failed: it goes with the state
    fix: str = ""  # what the operator can do about a blocked step
    changes: int = 0  # made in this cycle
    is_pending: bool = False  # done, and to be looked at soon again
    notice: str = ""  # done, and shown in the status line of the whole node
    detail: str = ""  # done: the end of the message that `code` stands for
    code: ReasonCode = ""
    subject: str = ""  # due: the file or the unit's file that the first change concerns
    is_in_status_line: bool = False  # done: the message is, too

    def __post_init__(self) -> None:
        object.__setattr__(self, "message", single_line(self.message))
        object.__setattr__(self, "detail", single_line(self.detail))
        object.__setattr__(self, "notice", single_line(self.notice))

    def as_json(self) -> JsonObject:
        """Return what `diagnose` is told of the step: see StepRow in diagnose/facts/steps.py."""
        return {
            "name": self.name,
            "state": self.state,
            "sentence": self.message,
            "fix": self.fix,
            "notice": self.notice,
            "detail": self.detail,
            "code": self.code,
            "subject": self.subject,
        }


def single_line(sentence: str) -> str:
    """Return a sentence as the log and `status` can take it, whatever it quotes."""
    if len(sentence) > MAX_MESSAGE_LENGTH:
        sentence = f"{sentence[:MAX_MESSAGE_LENGTH]}…"
    return one_line(" ".join(sentence.splitlines()))


@dataclass(frozen=True)
class Cycle:
    """How all steps stand after one cycle."""

    results: tuple[StepResult, ...]
    paused: str = ""  # since when, by whom and why nothing is changed here; "": it is not paused

    @property
    def is_ready(self) -> bool:
        """Whether all steps are done; a paused node never counts as ready."""
        return not self.paused and all(result.state == "done" for result in self.results)

    @property
    def is_pending(self) -> bool:
        """Whether something is to be looked at soon again."""
        return not self.is_ready or any(result.is_pending for result in self.results)

    @property
    def is_blocked(self) -> bool:
        """Whether an operator has to act before the node gets further; a pause needs that, too."""
        return bool(self.paused) or any(result.state == "blocked" for result in self.results)

    @property
    def made_changes(self) -> int:
        return sum(result.changes for result in self.results)

    @property
    def message(self) -> str:
        """The one line that says how this node stands: what blocks it, or what it waits for."""
        return self._describe(with_error=True)

    @property
    def stable_message(self) -> str:
        """The message without an error's text, which may differ each time that it occurs.

        It stays the same as long as the node gets no further, so the loop logs it once and can
        tell for how long that has lasted.
        """
        return self._describe(with_error=False)

    def _describe(self, *, with_error: bool) -> str:
        pause = f"{self.paused}; " if self.paused else ""
        worst = self.worst_result
        if worst is not None:
            headline = f"{pause}{worst.state} at {worst.name}"
            if worst.state == "failing" and not with_error:
                return headline
            fix = f"; {worst.fix}" if worst.fix else ""
            return f"{headline}: {worst.message}{fix}"
        state = "nothing is due" if self.paused else "ready"
        last_first = reversed(self.results)  # a later step says more about the node
        summaries = [result.message for result in last_first if result.is_in_status_line]
        if not summaries:
            return f"{pause}{state}"
        notices = [result.notice for result in self.results if result.notice]
        return f"{pause}{state}: {'; '.join(summaries + notices)}"

    @property
    def worst_result(self) -> StepResult | None:
        """The first step in the worst state; None when all are done."""
        for state in _WORST_FIRST:
            for result in self.results:
                if result.state == state:
                    return result
        return None

    def state_of(self, step: AnyStep) -> State:
        """Return how a step stands; `held` if it was not in this cycle."""
        return next((each.state for each in self.results if each.name == step.name), "held")


Progress = Callable[[StepResult], None]  # is called with each news of a step
Apply = Callable[
    [Change, Host], None
]  # makes a change: `apply_change`, or what a test puts in its place


class _ObservedHost:
    """The host, and a snapshot of it for steps to read.

    The snapshot asks systemd, the Engines and Consul each question once, however many steps have
    it. It is taken again when changes are made.
    """

    def __init__(self, host: Host) -> None:
        self.host = host  # for changes
        self._machine = cached_host(host)
        self.snapshot = cached_consul(self._machine)

    def refresh(self, changes: Iterable[Change]) -> None:
        """Forget what these changes can make untrue; it is asked when a step next reads it."""
        if not all(map(leaves_daemons_alone, changes)):
            self._machine = cached_host(self.host)
        self.snapshot = cached_consul(self._machine)


def run_cycle(
    spec: NodeSpec,
    host: Host,
    steps: Sequence[AnyStep],
    progress: Progress,
    apply: Apply | None = None,
    known: Mapping[str, StepResult] | None = None,
    paused: str = "",
) -> Cycle:
    """Bring each step as far as it goes now; a step runs when all it requires are done.

    `progress` is called whenever a step's state or sentence may have changed. `apply` makes each
    change in place of `apply_change`. `known` has the results of steps that were asked a moment ago, and
    are not asked again. `paused` says since when, by whom and why the node is paused: then nothing
    is changed, and each step says how it stands and what is due.

    An error fails its step and holds those that require it, also one that is a bug: what other
    nodes write must never end an agent.
    """
    results: dict[str, StepResult] = {}
    observed = _ObservedHost(with_markers_in_memory(host) if paused else host)
    allowed_apply = None if paused else apply or apply_change
    for step in steps:
        if known and step.name in known:
            results[step.name] = replace(known[step.name], changes=0)
            continue
        unfinished = [name for name in step.requires if results[name].state != "done"]
        if unfinished:
            result = StepResult(step.name, "held", f"after {', '.join(unfinished)}")
        else:
            result = _run_step(step, spec, observed, progress, allowed_apply)
        results[step.name] = result
        progress(result)
    return Cycle(tuple(results.values()), paused)


def apply_change(change: Change, host: Host) -> None:
    """Make one change, with one line in the log before it."""
    log.info("%s", single_line(str(change)))
    change.apply(host)


def _run_step(
    step: AnyStep, spec: NodeSpec, observed: _ObservedHost, progress: Progress, apply: Apply | None
) -> StepResult:
    """Make the changes of one step's plans until it asks for none, or only say what is due.

    `apply` is None on a paused node. There only notes are taken, and those in memory.
    """
    host = observed.host
    changes_made = 0
    try:
        for _ in range(MAX_ROUNDS):
            host.systemd.notify(WATCHDOG="1")
            state = step.observe(spec, observed.snapshot)
            plan = step.diff(spec, state)
            if not plan.changes:
                result = _result_without_changes(step, plan)
                return replace(result, changes=changes_made)
            observed.refresh(plan.changes)  # before they are made, for one of them may fail
            if apply is None:
                due_changes = [change for change in plan.changes if not is_marker(change)]
                if due_changes:
                    return _due_result(step, plan, due_changes)
                for note in plan.changes:
                    note.apply(host)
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
        failure = _words_of_bug(error)
    if not step.is_vital:
        return StepResult(step.name, "done", failure, changes=changes_made, is_pending=True)
    return StepResult(step.name, "failing", failure, changes=changes_made)


def _words_of_bug(error: Exception) -> str:
    """Return what went wrong and where in the program, in one line."""
    place = traceback.extract_tb(error.__traceback__)[-1]
    file = Path(place.filename).name
    what = without_tokens(f"{type(error).__name__}: {error}")
    return f"this is a bug in nodeagent, at {file}:{place.lineno}: {what[:MAX_CHARACTERS]}"


def _due_result(step: AnyStep, plan: Plan, due_changes: Sequence[Change]) -> StepResult:
    """Name the first change that is due, and count those that follow."""
    first, *others = due_changes
    message = f"{first} (and {len(others)} more)" if others else str(first)
    return StepResult(step.name, "due", message, code=plan.code, subject=subject_of(first))


def _result_without_changes(step: AnyStep, plan: Plan) -> StepResult:
    if plan.blocked:
        return StepResult(step.name, "blocked", plan.blocked, plan.fix, code=plan.code)
    if plan.waits_for:
        return StepResult(step.name, "waiting", plan.waits_for, code=plan.code)
    return StepResult(
        step.name,
        "done",
        plan.summary,
        is_pending=plan.is_pending,
        notice=plan.notice,
        detail=plan.detail,
        code=plan.code,
        is_in_status_line=step.is_in_status_line,
    )


def undo_steps(
    spec: NodeSpec,
    host: Host,
    steps: Sequence[AnyStep],
    progress: Progress,
    apply: Apply | None = None,
) -> Cycle:
    """Give the machine back what its owner had, last step first, as far as each step can.

    Steps without `undo` are left out. Nothing is held: a step that fails stops no other one.
    """
    results = []
    for step in reversed(steps):
        if step.undo is None:
            continue
        undo_step = replace(step, diff=step.undo)
        result = _run_step(undo_step, spec, _ObservedHost(host), progress, apply or apply_change)
        results.append(result)
        progress(result)
    return Cycle(tuple(results))


@dataclass(frozen=True)
class Preview:
    """What one step would do now."""

    name: str
    plan: Plan | None  # None: it failed, or a step it requires is not done, so nothing can be said
    error: str = ""  # why it failed


def preview(spec: NodeSpec, host: Host, steps: Sequence[AnyStep]) -> Iterator[Preview]:
    """Yield what a cycle would do here now, step by step; changes nothing.

    A step is asked when all that it requires are done: what it would do after their changes cannot
    be told before they are made.
    """
    plans: dict[str, Plan | None] = {}
    snapshot = cached_consul(cached_host(host))
    for step in steps:
        plan = None
        failure = ""
        required_plans = [plans[name] for name in step.requires]
        if all(required and required.is_done for required in required_plans):
            try:
                state = step.observe(spec, snapshot)
                plan = step.diff(spec, state)
            except HostError as error:
                failure = str(error)
            except Exception as error:
                log.debug("a bug in the step %s", step.name, exc_info=True)
                failure = _words_of_bug(error)
        plans[step.name] = plan
        yield Preview(step.name, plan, failure)

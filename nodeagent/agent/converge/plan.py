"""The types of a step, and of the plan that it returns.

A step compares one part of the machine with the spec: `observe` reads the present state, and `diff`
turns it into a `Plan`. `agent/converge/cycle.py` applies the plan's changes and runs the step
again, until it returns `done`. Write plans with the four functions here:

    return change(WriteFile(path, text, 0o644))           # something is to be changed
    return wait("a leader in Consul")                     # somebody else has to act first
    return block("the disk is full", fix="free 1 GiB")    # an operator has to act first
    return done("Consul runs")                            # all is as the spec says

The texts are for people. Where code has to recognise a plan, give it a `code`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Generic, TypeVar

from nodeagent.agent.converge.changes import Change
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.protocols import Host
from nodeagent.shared.fixes import Fix, Fixes, in_words
from nodeagent.shared.reason_codes import ReasonCode
from nodeagent.spec.spec import NodeSpec


@frozen_dataclass
class Plan:
    """A step's result. One of `changes`, `waits_for` and `blocked` is set, or none if done."""

    changes: tuple[Change, ...] = ()
    waits_for: str = ""
    public_wait: str = ""  # what other nodes may read in place of `waits_for`
    blocked: str = ""
    fixes: Fixes = ()  # what the operator can do about `blocked`, or about the `notice`
    summary: str = ""  # describes the state when nothing is left to do
    is_pending: bool = False  # done on this node but not on others, so it soon runs again
    notice: str = ""  # shown in the status line of the whole node, though the step is done
    detail: str = ""  # the problem that `code` or `notice` stands for, as `diagnose` reports it
    code: ReasonCode = ""
    # Set by a step that only waits for another node's answer, and has changed nothing that affects
    # other steps. The step runs again after this time at the earliest, unless there is an event.
    poll_s: float = 0.0

    @property
    def fix(self) -> str:
        return "\n".join(map(str, self.fixes))

    @property
    def is_done(self) -> bool:
        return not (self.changes or self.waits_for or self.blocked)


def change(*changes: Change, code: ReasonCode = "") -> Plan:
    """Return a plan that applies these changes in order; a kill may come after any of them."""
    return Plan(changes=changes, code=code)


def wait(awaited: str, *, private: str = "", code: ReasonCode = "", poll_s: float = 0.0) -> Plan:
    """Return a plan that waits for another node or program; `awaited` completes "waits for …".

    Every node can read `awaited` in Consul's catalogue. Errors, another program's output and
    commands belong in `private`, which continues the sentence only on this node.
    """
    return Plan(waits_for=awaited + private, public_wait=awaited, code=code, poll_s=poll_s)


def block(problem: str, *, fix: str | Fix, code: ReasonCode = "") -> Plan:
    """Return a plan that blocks the node until an operator has acted.

    `fix` describes how. A string is advice in words, whose risk is unknown.
    """
    return Plan(blocked=problem, fixes=(in_words(fix) if isinstance(fix, str) else fix,), code=code)


def done(
    summary: str,
    *,
    is_pending: bool = False,
    notice: str = "",
    detail: str = "",
    code: ReasonCode = "",
    poll_s: float = 0.0,
) -> Plan:
    """Return a plan with nothing to do; `status` shows the step's `summary`, then `detail`."""
    if detail:
        summary = f"{summary}; {detail}"
    return Plan(
        summary=summary,
        is_pending=is_pending,
        notice=notice,
        detail=detail,
        code=code,
        poll_s=poll_s,
    )


Observed = TypeVar("Observed")  # the state that a step's `observe` returns
Wrapped = TypeVar("Wrapped")


@frozen_dataclass
class Step(Generic[Observed]):
    """One part of a node that is brought in line with the spec.

    `observe` reads from the host and changes nothing. `diff` and `undo` receive its result, and no
    host: their plan follows from the spec and that state alone, so tests need no machine.
    """

    name: str
    requires: tuple[str, ...]  # the earlier steps that must be done before this step runs
    observe: Callable[[NodeSpec, Host], Observed]
    diff: Callable[[NodeSpec, Observed], Plan]
    undo: Callable[[NodeSpec, Observed], Plan] | None = None  # restores the owner's configuration
    is_vital: bool = True  # False: an error in this step is retried, and the node is ready anyway
    is_in_status_line: bool = False  # its summary is part of the status line of a ready node
    # Returns the plan of `diff`, or a replacement if that plan must not be carried out now. It only
    # reads.
    guard: Callable[[NodeSpec, Host, Plan], Plan] = lambda _spec, _host, plan: plan

    def wrap(
        self,
        observe: Callable[[NodeSpec, Host], Wrapped],
        diff: Callable[[NodeSpec, Wrapped], Plan],
        undo: Callable[[NodeSpec, Wrapped], Plan],
    ) -> Step[Wrapped]:
        """Return this step with different functions; `undo` is used only if the step had one."""
        return Step(
            self.name,
            self.requires,
            observe,
            diff,
            undo if self.undo else None,
            self.is_vital,
            self.is_in_status_line,
        )


AnyStep = Step[Any]  # for code that only passes a step's state from its `observe` to its `diff`

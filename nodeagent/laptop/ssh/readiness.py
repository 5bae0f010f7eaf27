"""Reads the status of nodes over SSH, and waits until they are ready."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import field, replace
from typing import Annotated

from nodeagent.core import json_records
from nodeagent.core.advice import Line, Say, advise
from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import Exit, HostError, LoginError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.progress import Progress
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh.messages import MAX_MESSAGE_LENGTH, failure_cause
from nodeagent.laptop.ssh.parallel import (
    BLOCKED_TIMEOUT_S,
    READY_TIMEOUT_S,
    RETRY_S,
    in_parallel,
)
from nodeagent.laptop.ssh.shell import CheckedShell
from nodeagent.machine import polling
from nodeagent.machine.protocols import Clock
from nodeagent.machine.ssh.remote_node import CallFailed
from nodeagent.machine.ssh.remote_programs import run_nodeagent
from nodeagent.shared.reports.node_status import describe_step

PROGRESS_INTERVAL_S = 5.0  # the minimum between two reports about a node that is not ready


@frozen_dataclass
class _StepStatus:
    state: str = ""
    message: Annotated[str, json_records.Key("sentence")] = ""
    fix: str = ""


@frozen_dataclass
class NodeStatus:
    """The fields of a node's `status --json` that are needed here; every release prints them."""

    state: str = ""  # ready, waiting, blocked and so on; "": unknown
    message: Annotated[str, json_records.Key("sentence")] = ""
    is_running: bool = False  # whether the agent runs
    paused: str = ""
    step: str = ""  # the step that the message is about
    steps: Mapping[str, _StepStatus] = field(default_factory=dict)

    @property
    def is_stuck(self) -> bool:
        """Whether the user must act. Only the step `consul` fails for an external reason."""
        return self.state == "blocked" or self.steps.get("consul", _StepStatus()).state == "failing"

    @property
    def message_without_fix(self) -> str:
        step = self.steps.get(self.step)
        if step is None or not step.fix:
            return self.message
        message = describe_step(self.step, step.state, step.message, paused=self.paused)
        return one_line(message[:MAX_MESSAGE_LENGTH])

    @classmethod
    def parse(cls, text: str) -> NodeStatus:
        """Parse a node's answer; the state is unknown if the text is not a status."""
        status = json_records.parse(cls, text) or cls()
        if not status.is_running:
            return cls(message="nodeagent is not running")
        return replace(status, message=one_line(status.message[:MAX_MESSAGE_LENGTH]))


class NotReady(HostError):
    """A new node has not become ready."""

    def __init__(self, target: Target, status: NodeStatus) -> None:
        hint = advise("for details, run", target.login.command_line("nodeagent diagnose"))
        super().__init__("wait for", target.name, status.message, hint)
        self.status = status

    def followed_by(self, lines: Sequence[Line]) -> NotReady:
        self.advice = self.advice.below(*lines)
        return self


@frozen_dataclass
class StatusWatcher:
    """Follows the status of nodes; `say` prints a line of progress."""

    shell: CheckedShell
    clock: Clock
    say: Say
    #: Rewrites a node's status message for display on the user's computer.
    reword: Callable[[Target, str], str] = lambda _target, message: message
    _last_progress: dict[str, str] = field(default_factory=dict)  # by the machine's name

    def wait_ready(self, targets: Sequence[Target]) -> None:
        """Wait until all these nodes are ready.

        Raises NotReady if a node is not ready after `READY_TIMEOUT_S`, or is stuck at one step for
        `BLOCKED_TIMEOUT_S`. The other nodes may depend on that node, so they are no longer waited
        for.
        """
        errors: list[NotReady] = []
        in_parallel(lambda target: self._wait_one_ready(target, errors), targets)
        if errors:
            raise errors[0]

    def _wait_one_ready(self, target: Target, errors: list[NotReady]) -> None:
        stuck_since: dict[str, float] = {}  # by the step; a unit that is restarted comes and goes
        for status in self.watch_status(target, READY_TIMEOUT_S):
            if status.state == "ready":
                self.say(Progress.of(target.name, "ready"))
                return
            now = self.clock.monotonic()
            if status.is_stuck:
                stuck_since = {status.step: stuck_since.get(status.step, now)}
                if now - stuck_since[status.step] >= BLOCKED_TIMEOUT_S:
                    break
            elif status.step and status.step not in stuck_since:
                stuck_since = {}
            if errors:
                return
        errors.append(NotReady(target, status))
        self.say(Progress.of(target.name, "not ready"))  # in place of the error's own text

    def watch_status(self, target: Target, timeout_s: float) -> Iterator[NodeStatus]:
        """Yield the node's status as soon as it is ready, and otherwise every few seconds.

        At least one status is yielded. If the caller keeps waiting, each new message is printed.
        """
        for waited_s in polling.attempts(self.clock, interval_s=0.5, timeout_s=timeout_s):
            status = self.read_status(target, progress_interval_s(waited_s))
            yield status
            self.report_progress(target, status)

    def read_status(self, target: Target, wait_s: float = 1.0) -> NodeStatus:
        """Return the status when the node is ready or after `wait_s`; errors are its message."""
        words = ("status", "--json", "--wait", "--timeout", f"{wait_s:.1f}")
        try:
            answer = self.shell.node(target, timeout_s=READY_TIMEOUT_S).call(run_nodeagent, words)
        except CallFailed as error:
            return NodeStatus(message=error.cause)
        except LoginError as error:  # it may be rebooting for the kernel's options
            self.clock.wait(RETRY_S)
            return NodeStatus(message=error.cause)
        if answer.exit_code not in (Exit.OK, Exit.BLOCKED, Exit.WAITING):
            return NodeStatus(message=failure_cause(answer))
        status = NodeStatus.parse(answer.output)
        return replace(status, message=self.reword(target, status.message))

    def report_progress(self, target: Target, status: NodeStatus) -> None:
        """Print the message of a node that is not ready, unless it has just been printed."""
        is_new = self._last_progress.get(target.name) != status.message
        self._last_progress[target.name] = status.message
        if is_new and status.is_running and status.state not in ("ready", "starting"):
            self.say(Progress.of(target.name, status.message))


def progress_interval_s(waited_s: float) -> float:
    """Return the time until the next report. Each starts a process, so slow nodes get fewer."""
    return max(PROGRESS_INTERVAL_S, waited_s / 5)

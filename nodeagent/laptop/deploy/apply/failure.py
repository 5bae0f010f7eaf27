"""Ends a failed deployment: takes its release back if possible, and says what runs now."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator

from nodeagent.core.advice import Fix, Line
from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.core.errors import HostError, RefusedError, SpecError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.deploy.apply.apply import Applier
from nodeagent.laptop.deploy.apply.handover import TimedOut
from nodeagent.laptop.deploy.releases.release_recorder import ReleaseRecorder, outcome_of
from nodeagent.laptop.deploy.releases.releases import FAILED, ROLLED_BACK, UP, History
from nodeagent.laptop.deploy.releases.take_back import TakeBack
from nodeagent.shared.mixed_releases import find_mixed


@frozen_dataclass
class Failure:
    """An `Applier` that has raised, while the lock is still held."""

    error: RefusedError
    applier: Applier
    recorder: ReleaseRecorder
    history: History
    is_rollback: bool

    def end(self, take_back: Callable[[TakeBack], None]) -> RefusedError:
        """Return the error that ends the command. Raises RefusedError if the lock is lost."""
        applier = self.applier
        with contextlib.suppress(HostError):
            applier.changes.confirm_lock()  # otherwise the history and the advice may have changed
        self.recorder.set_result(self.history, FAILED, outcome_of(applier.plan, self.history))
        choice = TakeBack(applier.plan, self.history, applier.sent, applier.failed)
        # After a timeout, the release may still come up.
        if applier.is_taken_back and not isinstance(self.error, TimedOut) and choice.release:
            lines = self._return_to(choice.release.number, choice, take_back)
        else:
            lines = [*applier.describe_unsent(), *self._describe_mixture(), *self._next_steps()]
        return type(self.error)([self.error.advice, *lines])

    def _return_to(
        self, number: int, choice: TakeBack, take_back: Callable[[TakeBack], None]
    ) -> list[Line]:
        try:
            take_back(choice)
        except (RefusedError, SpecError, HostError) as error:
            cause = error.advice.after(f"Returning to release {number} has failed too: ")
            return [cause, *self._describe_mixture(), *self._next_steps()]
        if kept := choice.kept_for_data.items():
            return [
                *(one_line(f"{name} was not rolled back, because {why}.") for name, why in kept),
                *self._describe_mixture(),
                f"Deploy a corrected file; or, if release {number} can use that data, roll back:",
                self._rollback_command(number),
            ]
        with contextlib.suppress(HostError):
            outcome = outcome_of(self.applier.plan, self.history)
            self.recorder.set_result(self.recorder.read(), ROLLED_BACK, outcome)
        return [f"Stack {self.history.stack} runs release {number}, as before."]

    def _describe_mixture(self) -> list[Line]:
        name, target = self.history.stack, self.applier.target
        try:
            mixed = find_mixed(target.read_swarm(name)[0], target.read_releases(name))
        except HostError:
            return []
        return [f"The {each!s}." for each in mixed]

    def _next_steps(self) -> Iterator[Line]:
        """Each command names its release, since the history may change before it is typed."""
        command, current = self.applier.plan.command, self.history.current
        if isinstance(self.error, TimedOut):
            yield "To wait longer:"
            yield Fix(shell_command(*command, "--timeout", f"{2 * self.applier.timeout_s:g}"))
        elif self.is_rollback:
            yield "To try again:"
            yield Fix(shell_command(*command))
        if self.is_rollback or current is None or current.result == UP:
            return
        if previous := self.history.previous:
            yield f"To return to release {previous.number}:"
            yield self._rollback_command(previous.number)

    def _rollback_command(self, number: int) -> Fix:
        words = (self.applier.directory.path, self.history.stack, "--to", str(number))
        return Fix(shell_command("nodeagent", "rollback", *words))

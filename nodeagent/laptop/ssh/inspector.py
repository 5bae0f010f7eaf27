"""Inspects machines over SSH before they become nodes, and waits for new ones to boot."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence

from nodeagent.core.advice import Say, advise, printable
from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import HostError, LoginError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.progress import Progress
from nodeagent.laptop.bootstrap import on_node
from nodeagent.laptop.bootstrap.machine_facts import MachineFacts, validated
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh.parallel import (
    LOGIN_TIMEOUT_S,
    READY_TIMEOUT_S,
    RETRY_S,
    ROOT_LOGIN_TIMEOUT_S,
    in_parallel,
)
from nodeagent.laptop.ssh.shell import CheckedShell
from nodeagent.machine import polling
from nodeagent.machine.protocols import Clock
from nodeagent.machine.ssh.client import HostKeyMismatch

_NO_ROUTE_FROM_HERE = "Network is unreachable"  # waiting for a boot does not help
_IF_LOGIN_IS_WRONG = "if that login is wrong, press Ctrl-C and correct it"


class SeveralLoginsFailed(HostError):
    """More than one machine is unreachable; the message has a line for each."""

    def __init__(self, errors: Sequence[HostError]) -> None:
        super().__init__("log in to", f"{len(errors)} machines", errors[0].cause)
        lines = [advise(f"{each.target}: {each.cause}").with_hint(each.hint) for each in errors]
        self.advice = advise(f"could not log in to {self.target}:").indented(*map(printable, lines))


@frozen_dataclass
class SshInspector:
    """Collects the facts of machines; `say` prints a line of progress."""

    shell: CheckedShell
    clock: Clock
    say: Say

    def inspect_all(
        self, targets: Sequence[Target], *, waits: bool = True
    ) -> dict[str, MachineFacts]:
        """Return each machine's facts by its name. With `waits`, wait for machines to boot.

        If host keys have changed, raises a single HostKeyMismatch for all affected machines, with
        the commands that remove the old keys.
        """
        facts: dict[str, MachineFacts] = {}
        key_errors: list[HostKeyMismatch] = []
        errors: dict[str, HostError] = {}  # the earliest first

        def inspect_one(target: Target) -> None:
            try:
                facts[target.name] = self._inspect(
                    target, lambda: waits and not errors and not key_errors
                )
            except HostKeyMismatch as error:
                key_errors.append(error)
            except HostError as error:
                errors[target.name] = error

        in_parallel(inspect_one, targets)
        if key_errors:
            raise HostKeyMismatch(
                ", ".join(key_error.target for key_error in key_errors),
                ", ".join(key_error.keys for key_error in key_errors),
                " && ".join(key_error.commands for key_error in key_errors),
            )
        # A later LoginError may only be that of a wait which an earlier error has ended.
        in_order = [errors[target.name] for target in targets if target.name in errors]
        if errors:
            others = [error for error in in_order if not isinstance(error, LoginError)]
            if not waits and not others and len(in_order) > 1:
                raise SeveralLoginsFailed(in_order)
            raise [*others, *errors.values()][0]
        return facts

    def inspect_reachable(self, targets: Sequence[Target]) -> dict[str, MachineFacts]:
        """Return the facts of the machines that answer at the first attempt."""
        facts: dict[str, MachineFacts] = {}

        def inspect_one(target: Target) -> None:
            with contextlib.suppress(HostError):
                facts[target.name] = self._facts(target)

        in_parallel(inspect_one, targets)
        return facts

    def _facts(self, target: Target) -> MachineFacts:
        node = self.shell.node(target)
        try:
            return validated(node.call(on_node.machine_facts))
        except ValueError as error:
            raise node.failure(f"unclear answer: {error}") from error

    def _inspect(self, target: Target, may_wait: Callable[[], bool]) -> MachineFacts:
        """Return one machine's facts, waiting for it to boot; raises LoginError on a timeout."""
        errors: list[LoginError] = []
        for waited_s in polling.attempts(self.clock, interval_s=RETRY_S, timeout_s=READY_TIMEOUT_S):
            try:
                return self._facts(target)
            except LoginError as error:
                errors.append(error)
            # ssh's "Permission denied": a new machine may answer before it has its owner's key.
            is_denied = "denied" in errors[-1].cause
            is_last = not may_wait() or _NO_ROUTE_FROM_HERE in errors[-1].cause
            if is_denied and "@" not in target.ssh and (is_last or waited_s > ROOT_LOGIN_TIMEOUT_S):
                raise _root_denied_error(target, errors[-1])
            if is_last or (is_denied and waited_s > LOGIN_TIMEOUT_S):
                break
            if len(errors) == 1 or errors[-1].cause != errors[-2].cause:
                activity = f"wait for it to accept our login: {one_line(errors[-1].cause)}"
                self.say(Progress.of(target.name, f"{activity} ({_IF_LOGIN_IS_WRONG})"))
        hint = advise(errors[-1].hint or "run this again").after(
            "correct its login if that is wrong, or "
        )
        raise LoginError("log in to", target.name, errors[-1].cause, hint)


def _root_denied_error(target: Target, error: LoginError) -> LoginError:
    hint = (
        f"if its image has a user such as ubuntu, debian or admin, write its login as "
        f"USER@{target.ssh}; if it is new and does not have your key yet, run this again; "
        "if your key has a passphrase, run ssh-add first"
    )
    return LoginError("log in as root to", target.name, error.cause, hint)

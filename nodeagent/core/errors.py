"""The program's exceptions and exit codes, and `Secret`.

Which class to raise depends on who can fix the problem:

- the operator, by editing a file: `SpecError`, with each `Problem` and its location;
- the operator, in another way: `UsageError`, `RefusedError` or `NotRootError`;
- nobody, because it may be transient: `HostError`. The agent's loop reports it and tries again.

Each carries an `Advice` (core/advice.py) for the operator, with the command that helps if there is
one: `RefusedError(sentence, command)`. `cli.py` prints it and exits with `exit_code`.

All other exceptions are bugs and show a traceback.
"""

from __future__ import annotations

import contextlib
import enum
import re
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:  # the helper process imports this module, and mostly needs none of these
    from collections.abc import Iterator
    from pathlib import Path

    from nodeagent.core.advice import Advice, Line


class Exit(enum.IntEnum):
    """Exit codes, the same for every command; docs/commands.md lists them for users."""

    OK = 0
    BUG = 1
    USAGE = 2
    BLOCKED = 3  # an operator has to act
    WARNINGS = 4  # `diagnose` found nothing broken, but has warnings
    INCOMPLETE = 5  # `diagnose` could not see everything
    WAITING = 6  # not ready yet, and it may be later
    NOT_ROOT = 77  # EX_NOPERM of sysexits.h
    BAD_SPEC = 78  # EX_CONFIG of sysexits.h


class NodeagentError(Exception):
    """An error with a message for the operator and an exit code for the calling process."""

    exit_code = Exit.BUG

    def __init__(self, problem: Line | list[Line], *commands: str) -> None:
        """`problem` is a sentence that ends with the commands, or several lines."""
        from nodeagent.core.advice import advise, join_lines

        sentence = join_lines(problem) if isinstance(problem, list) else problem
        self.advice = advise(sentence, *commands)
        super().__init__(str(self.advice))

    def __str__(self) -> str:
        return str(self.advice)


class Problem(NamedTuple):
    """One thing that the operator must edit in a file; `str()` is the line that they read."""

    file: str
    line: int | None  # counted from 1; None if it is not known
    path: str  # the key it concerns, as `consul.image`; "" for the whole file
    message: str  # what is wrong, worded to follow the key or the file's name
    hint: str = ""  # what to do about it
    command: str = ""  # with which the hint ends

    @property
    def advice(self) -> Advice:
        from nodeagent.core.advice import advise

        location = f"{self.file}:{self.line}" if self.line else self.file
        subject = f"{self.path}: " if self.path else ""
        hint = advise(self.hint, self.command) if self.command else self.hint
        return advise(f"{location}: {subject}{self.message}").with_hint(hint)

    def __str__(self) -> str:
        return str(self.advice)


class SpecError(NodeagentError):
    """The spec or the secrets are wrong. Only an edit helps, so nothing is tried again."""

    exit_code = Exit.BAD_SPEC

    def __init__(self, problems: tuple[Problem, ...]) -> None:
        super().__init__([problem.advice for problem in problems])
        self.problems = problems

    @property
    def message(self) -> str:
        """The first problem and the number of the others, for output that has only one line."""
        more = len(self.problems) - 1
        tail = f" (and {more} more: nodeagent validate)" if more else ""
        return f"{self.problems[0]}{tail}"


class UsageError(NodeagentError):
    """The command line is invalid."""

    exit_code = Exit.USAGE


class RefusedError(NodeagentError):
    """The command would do harm as things stand now; the operator must act first."""

    exit_code = Exit.BLOCKED

    def __init__(self, problem: Line | list[Line], *commands: str, fix: str = "") -> None:
        """Pass `fix` separately where the refusal can block a step, which shows the two apart."""
        super().__init__(problem, *commands)
        self.problem = str(self.advice)
        self.fix = fix
        if fix:
            self.advice = self.advice.then(f": {fix}")


class NotConfirmed(RefusedError):
    """The command needs a confirmation, and has neither a terminal nor `--yes`.

    `cli.py` appends the command as it was typed, with `--yes`.
    """

    def __init__(self) -> None:
        super().__init__("there is no terminal on which to ask. To answer yes, run:")


class NotRootError(NodeagentError):
    """The command needs root."""

    exit_code = Exit.NOT_ROOT


class HostError(NodeagentError):
    """An outside system failed: "could not OPERATION TARGET: CAUSE (HINT)".

    Adapters raise it `from` the library's error, which is then available as `__cause__`.
    """

    exit_code = Exit.WAITING

    def __init__(
        self,
        operation: str,
        target: str | Path,
        cause: object,
        hint: Line = "",
        retry_after_s: float = 0.0,
    ) -> None:
        """`retry_after_s` is how long the other side has asked us to wait."""
        from nodeagent.core.advice import advise

        self.retry_after_s = retry_after_s
        self.operation = operation
        self.target = str(target)
        # The loop logs an error only when it differs from the previous one, so the same failure
        # must read the same each time. Memory addresses in a library's text would change it.
        text = without_tokens(str(cause))
        words = re.sub(r" at 0x[0-9a-f]+", "", text).split()
        self.cause = " ".join(words) or type(cause).__name__
        self.hint = hint
        advice = advise(f"could not {operation} {self.target}: {self.cause}").with_hint(hint)
        super().__init__(advice.map(lambda text: text.replace("\n", " ")))


class RetryPostponed(HostError):
    """A request was not sent, because it is backing off. The text is that of its last failure."""


class NoAnswer(HostError):
    """A request was accepted, but not answered in time.

    Either the program hangs, or another one that it waits for does. This is distinguished from a
    refused connection, because a program that hangs for long is restarted.
    """

    def __init__(self, operation: str, target: str, within_s: float) -> None:
        super().__init__(operation, target, f"no answer within {within_s:g} s")


class CommandFailed(HostError):
    """A program exited with an error status; `output` is its error text, which may be empty."""

    def __init__(self, command: str, exit_status: int, output: str) -> None:
        super().__init__("run", command, output or f"exit status {exit_status}")
        self.exit_status = exit_status
        self.output = output


class CommandTimeout(HostError):
    """A program was killed because it did not end in time."""

    def __init__(self, command: str, timeout_s: float) -> None:
        super().__init__("run", command, f"timeout: no end within {timeout_s:g} s")


class ModesIgnored(HostError):
    """A file with keys was not written, because its file system cannot keep it private."""

    CAUSE = "its file system ignores permissions, so other users could read the keys"

    def __init__(self, path: Path) -> None:
        hint = "use a directory on another file system, such as your home directory"
        super().__init__("write", path, self.CAUSE, hint)


class AccessDenied(HostError):
    """A request was rejected because of the token that was sent with it."""


class LoginError(HostError):
    """No session on another machine: it does not answer, perhaps not yet, or rejects the login."""


class WrongMachine(HostError, RefusedError):
    """The machine at a login is not the one in the cluster directory. It was sent no command.

    A read-only command continues with the other machines, as after any HostError.
    """

    exit_code = Exit.BLOCKED

    def __init__(self, name: str, problem: str, fix: Line) -> None:
        """`problem` is worded to follow the machine's name."""
        from nodeagent.core.advice import advise

        super().__init__("work on", name, f"it {problem}", fix)
        self.advice = advise(fix).after(f"{name} {problem}: ")


@contextlib.contextmanager
def as_host_error(operation: str, target: str | Path, *errors: type[Exception]) -> Iterator[None]:
    """Raise these errors in the block as HostError: `could not OPERATION TARGET: ERROR`."""
    try:
        yield
    except errors as error:
        raise HostError(operation, target, error) from error


def without_tokens(text: str) -> str:
    """Return another program's text with the value of each `token=…` masked.

    The Engine and classic Swarm put their Consul tokens into URLs, and the URLs into their errors.
    """
    return re.sub(r"token=[^&\s\"\\]+", "token=***", text)


class Secret:
    """A string that is never printed: `repr()`, `str()` and f-strings give `***`."""

    __slots__ = ("_value",)

    def __init__(self, value: str) -> None:
        self._value = value

    def reveal(self) -> str:
        """Return the string; call this only to send it out or to compute with it."""
        return self._value

    def __repr__(self) -> str:
        return "***"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Secret) and other._value == self._value

    def __hash__(self) -> int:
        return hash(self._value)

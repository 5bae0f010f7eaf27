"""The program's exceptions and exit codes, the layout of their messages, and `Secret`.

Which class to raise depends on who can fix the problem:

- the operator, by editing a file: `SpecError`, with each `Problem` and its location;
- the operator, in another way: `UsageError`, `RefusedError` or `NotRootError`;
- nobody, because it may be transient: `HostError`. The agent's loop reports it and tries again.

The text is one message for the operator, with the command that helps if there is one. `cli.py`
prints it and exits with `exit_code`. Append the command with `+ own_line(command)`, so that a
terminal shows it on a line of its own.

All other exceptions are bugs and show a traceback.
"""

from __future__ import annotations

import enum
import re
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:  # the helper process imports this module, and needs no paths
    from collections.abc import Iterable
    from pathlib import Path

MIN_LONG_HINT_CHARACTERS = 40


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


class Message(str):
    """A text that a terminal shows on more lines than a pipe, the journal or another node gets.

    `+`, `str()` and `join_messages` keep the terminal's layout. An f-string drops it.
    """

    on_terminal: str
    ends_line: bool  # on a terminal, whatever follows begins a new line

    @classmethod
    def of(cls, text: str, on_terminal: str, *, ends_line: bool) -> Message:
        message = cls(text)
        message.on_terminal = on_terminal
        message.ends_line = ends_line
        return message

    def __str__(self) -> str:
        return self

    def __add__(self, other: str) -> str:
        if not other:
            return self
        rest = for_terminal(other)
        if self.ends_line and not rest.startswith("\n"):
            rest = f"\n  {rest.lstrip(',;:. ')}"
        ends_line = isinstance(other, Message) and other.ends_line
        return Message.of(f"{self}{other}", self.on_terminal + rest, ends_line=ends_line)

    def __radd__(self, other: str) -> str:
        return Message.of(other, other, ends_line=False) + self


def own_line(command: str) -> str:
    """Return a command to append to a sentence: after a space, or on a terminal below it."""
    return Message.of(f" {command}", f"\n    {command}", ends_line=True)


def in_parentheses(hint: str) -> str:
    """Return a hint to append to a sentence. A terminal gets a long one, or a command, below it."""
    if isinstance(hint, Message) or len(hint) >= MIN_LONG_HINT_CHARACTERS:
        return Message.of(f" ({hint})", f"\n  {for_terminal(hint)}", ends_line=True)
    return f" ({hint})" if hint else ""


def join_messages(separator: str, messages: Iterable[str]) -> str:
    """Like `separator.join`, which would drop the terminal's layout."""
    joined = ""
    for position, message in enumerate(messages):
        joined += separator + message if position else message
    return joined


def for_terminal(text: str) -> str:
    return text.on_terminal if isinstance(text, Message) else text


class NodeagentError(Exception):
    """An error with a message for the operator and an exit code for the calling process."""

    exit_code = Exit.BUG


class Problem(NamedTuple):
    """One thing that the operator must edit in a file; `str()` is the line that they read."""

    file: str
    line: int | None  # counted from 1; None if it is not known
    path: str  # the key it concerns, as `consul.image`; "" for the whole file
    message: str  # what is wrong, worded to follow the key or the file's name
    hint: str = ""  # what to do about it

    def __str__(self) -> str:
        location = f"{self.file}:{self.line}" if self.line else self.file
        subject = f"{self.path}: " if self.path else ""
        return f"{location}: {subject}{self.message}" + in_parentheses(self.hint)


class SpecError(NodeagentError):
    """The spec or the secrets are wrong. Only an edit helps, so nothing is tried again."""

    exit_code = Exit.BAD_SPEC

    def __init__(self, problems: tuple[Problem, ...]) -> None:
        super().__init__(join_messages("\n", map(str, problems)))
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

    def __init__(self, problem: str, *, fix: str = "") -> None:
        """Pass `fix` separately where the refusal can block a step, which shows the two apart."""
        super().__init__(f"{problem}: {fix}" if fix else problem)
        self.problem = problem
        self.fix = fix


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
        hint: str = "",
        retry_after_s: float = 0.0,
    ) -> None:
        """`retry_after_s` is how long the other side has asked us to wait."""
        self.retry_after_s = retry_after_s
        self.operation = operation
        self.target = str(target)
        # The loop logs an error only when it differs from the previous one, so the same failure
        # must read the same each time. Memory addresses in a library's text would change it.
        text = without_tokens(str(cause))
        words = re.sub(r" at 0x[0-9a-f]+", "", text).split()
        self.cause = " ".join(words) or type(cause).__name__
        self.hint = hint
        message = f"could not {operation} {self.target}: {self.cause}" + in_parentheses(hint)
        super().__init__(message.replace("\n", " ") if "\n" in message else message)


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

    def __init__(self, name: str, problem: str, fix: str) -> None:
        """`problem` is worded to follow the machine's name."""
        super().__init__("work on", name, f"it {problem}", fix)
        self._message = f"{name} {problem}: " + fix

    def __str__(self) -> str:
        return self._message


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

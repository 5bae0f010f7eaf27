"""Every way in which the program can fail, the exit code of each, and `Secret`.

Which class to raise is decided by who can help:

- the operator, by editing a file: `SpecError`, with each `Problem` and its place;
- the operator, in another way: `UsageError`, `RefusedError` or `NotRootError`;
- nobody, it may pass: `HostError`. The agent's loop reports it and tries again.

The text is one sentence for the operator, with the command that helps where there is one. `cli.py`
prints it and exits with `exit_code`. All other exceptions are bugs and show a traceback.
"""

from __future__ import annotations

import enum
import re
from pathlib import Path
from typing import NamedTuple


class Exit(enum.IntEnum):
    """Exit codes, the same for every verb; docs/commands.md lists them for users."""

    OK = 0
    BUG = 1
    USAGE = 2
    BLOCKED = 3  # an operator has to act
    WARNINGS = 4  # `diagnose` found nothing broken, but something to look at
    INCOMPLETE = 5  # `diagnose` could not see everything
    WAITING = 6  # not ready yet, and it may be later
    NOT_ROOT = 77  # EX_NOPERM of sysexits.h
    BAD_SPEC = 78  # EX_CONFIG of sysexits.h


class NodeagentError(Exception):
    """An error with a sentence for the operator and an exit code for the caller."""

    exit_code = Exit.BUG


class Problem(NamedTuple):
    """One thing that the operator must edit in a file; `str()` is the line that he reads."""

    file: str
    line: int | None  # counted from 1; None if it is not known
    path: str  # the key it concerns, as `consul.image`; "" for the whole file
    message: str  # what is wrong, as the end of a sentence about the key or the file
    hint: str = ""  # what to do about it

    def __str__(self) -> str:
        place = f"{self.file}:{self.line}" if self.line else self.file
        subject = f"{self.path}: " if self.path else ""
        hint = f" ({self.hint})" if self.hint else ""
        return f"{place}: {subject}{self.message}{hint}"


class SpecError(NodeagentError):
    """The spec or the secrets are wrong. Only an edit helps, so nothing is tried again."""

    exit_code = Exit.BAD_SPEC

    def __init__(self, problems: tuple[Problem, ...]) -> None:
        super().__init__("\n".join(str(problem) for problem in problems))
        self.problems = problems

    @property
    def message(self) -> str:
        """Return the first problem and the number of the others, for a place with one line."""
        more = len(self.problems) - 1
        tail = f" (and {more} more: nodeagent validate)" if more else ""
        return f"{self.problems[0]}{tail}"


class UsageError(NodeagentError):
    """The command line asks for something that makes no sense."""

    exit_code = Exit.USAGE


class RefusedError(NodeagentError):
    """The command would do harm as things stand now; the operator must act first."""

    exit_code = Exit.BLOCKED


class NotRootError(NodeagentError):
    """The verb needs root."""

    exit_code = Exit.NOT_ROOT


class HostError(NodeagentError):
    """An outside system failed: "could not OPERATION TARGET: CAUSE (HINT)".

    Adapters raise it `from` the library's error, which callers can look at as `__cause__`.
    """

    exit_code = Exit.WAITING

    def __init__(self, operation: str, target: str | Path, cause: object, hint: str = "") -> None:
        self.operation = operation
        self.target = str(target)
        # The loop logs an error only when it is another than before, so one failure must read the
        # same each time. Memory addresses in a library's text would change it.
        text = without_tokens(str(cause))
        words = re.sub(r" at 0x[0-9a-f]+", "", text).split()
        self.cause = " ".join(words) or type(cause).__name__
        self.hint = hint
        tail = f" ({hint})" if hint else ""
        sentence = f"could not {operation} {self.target}: {self.cause}{tail}"
        super().__init__(sentence.replace("\n", " "))


class NoAnswer(HostError):
    """A call was accepted and not answered in time.

    Either the called program hangs, or another one that it waits for. That is told apart from a
    refused connection, because a program that hangs for long is restarted.
    """

    def __init__(self, operation: str, target: str, within_s: float) -> None:
        super().__init__(operation, target, f"no answer within {within_s:g} s")


class Denied(HostError):
    """A call was refused for the token that was shown."""


class NotReached(HostError):
    """No session on another machine: it does not answer, perhaps not yet, or refuses the login."""


class AnotherKey(HostError):
    """Machines have other keys than SSH knows for them; `commands` make it forget the known ones.

    That is a stranger, or a new machine with the address of an old one. Only the owner can tell.
    """

    def __init__(self, machines: str, keys: str, commands: str) -> None:
        self.keys = keys
        self.commands = commands
        hint = f"if a provider gave an old address to a new machine: {commands}"
        super().__init__("trust", machines, f"known_hosts has other keys than {keys}", hint)


def without_tokens(text: str) -> str:
    """Return another program's text with the tokens masked that are in it as `token=…`.

    The Engine and classic Swarm put their Consul tokens into URLs, and the URLs into their errors.
    """
    return re.sub(r"token=[^&\s\"\\]+", "token=***", text)


class Secret:
    """A text that never shows itself: `repr()`, `str()` and f-strings give `***`."""

    __slots__ = ("_value",)

    def __init__(self, value: str) -> None:
        self._value = value

    def reveal(self) -> str:
        """Return the text; only for the place where it leaves the program, or is computed with."""
        return self._value

    def __repr__(self) -> str:
        return "***"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Secret) and other._value == self._value

    def __hash__(self) -> int:
        return hash(self._value)

"""Asks on a terminal before a verb does what cannot be undone."""

from __future__ import annotations

import sys

from nodeagent.core.errors import RefusedError


def confirm(question: str, *, is_confirmed: bool) -> None:
    """Ask `question`, and raise RefusedError unless the answer is yes.

    `is_confirmed` is the verb's flag `--yes`. A script, whose standard input is no terminal, is
    not asked.
    """
    if is_confirmed or not can_ask():
        return
    sys.stdout.flush()
    sys.stderr.write(f"{question} [y/N] ")  # standard output may go to a file
    sys.stderr.flush()
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        raise RefusedError("the answer was not yes, so nothing was changed")


def can_ask() -> bool:
    """Whether standard input is a terminal; it is None if the caller has closed it."""
    return sys.stdin is not None and sys.stdin.isatty()

"""Terminal support: capabilities, full-screen output, confirmation prompts and progress rows."""

from __future__ import annotations

import math
import os
import select
import sys
import termios
import tty
from collections.abc import Sequence
from typing import Any

from nodeagent.core.control_characters import trusted
from nodeagent.core.errors import NotConfirmed, RefusedError
from nodeagent.core.wrap_text import terminal_size
from nodeagent.machine import standard_streams

# -- Capabilities and full-screen output
#
# `Screen`, which `nodeagent status --watch` draws on, uses the terminal's alternate screen, as
# editors do. The normal screen, with all that was printed before, is restored at the end, however
# the program ends.

# https://invisible-island.net/xterm/ctlseqs/ctlseqs.html
ENTER_ALTERNATE_SCREEN = "\x1b[?1049h\x1b[?25l"  # and hide the cursor
LEAVE_ALTERNATE_SCREEN = "\x1b[?25h\x1b[?1049l"
CURSOR_HOME = "\x1b[H"  # the cursor to the upper left
CLEAR_LINE = "\x1b[K"
CLEAR_BELOW = "\x1b[J"


def supports_escape_sequences() -> bool:
    """Whether standard output is a terminal that supports escape sequences."""
    terminal_type = os.environ.get("TERM", "dumb")
    return sys.stdout.isatty() and terminal_type != "dumb"


def has_colours() -> bool:
    """Whether output may be in colour: https://no-color.org."""
    return supports_escape_sequences() and "NO_COLOR" not in os.environ


class Screen:
    """Takes over the terminal in a `with` block; keys then arrive at once and are not echoed.

    If standard input is not a terminal there are no keys, and only a signal ends the program.
    """

    def __enter__(self) -> Screen:
        self._shown = ""
        self._settings: list[Any] | None = None  # of termios; None if the input is not a terminal
        if sys.stdin.isatty():
            self._settings = termios.tcgetattr(sys.stdin)
            tty.setcbreak(sys.stdin)
        self._write(trusted(ENTER_ALTERNATE_SCREEN))
        return self

    def __exit__(self, *_: object) -> None:
        self._write(trusted(LEAVE_ALTERNATE_SCREEN))
        if self._settings is not None:
            termios.tcsetattr(sys.stdin, termios.TCSAFLUSH, self._settings)

    def show(self, text: str) -> None:
        """Draw a text over the previous one; lines beyond the terminal's height are left out.

        To avoid flicker, the screen is not cleared first, and an unchanged text is not drawn again.
        """
        height = terminal_size().lines
        lines = text.removesuffix("\n").split("\n")[: height - 1]
        drawn_lines = "".join(f"{trusted(CLEAR_LINE)}{line}\n" for line in lines)
        frame = trusted(CURSOR_HOME) + drawn_lines + trusted(CLEAR_BELOW)
        if frame != self._shown:
            self._write(frame)
            self._shown = frame

    def wait_for_quit(self, within_s: float) -> bool:
        """Wait this long for a key; return whether it was q, or the terminal was closed."""
        inputs = [sys.stdin] if self._settings is not None else []
        readable, _, _ = select.select(inputs, [], [], within_s)
        if not readable:
            return False
        keys = os.read(sys.stdin.fileno(), 64)
        return keys == b"" or b"q" in keys

    def _write(self, text: str) -> None:
        sys.stdout.write(text)
        sys.stdout.flush()


# -- Confirmation

# Ends a question. Computers and servers of different releases recognise a relayed question by it.
CHOICES = " [y/N]"


def confirm(question: str, *, is_confirmed: bool) -> None:
    """Ask `question`, and raise RefusedError unless the answer is yes.

    A command calls this after printing its plan, and before it deletes or replaces data.
    `is_confirmed` is its flag `--yes`. Without a terminal, only that flag is a yes: standard input
    is not read, and NotConfirmed is raised.
    """
    if is_confirmed:
        return
    sys.stdout.flush()
    if not can_ask():
        print(question, file=sys.stderr)
        raise NotConfirmed
    sys.stderr.write(f"{question}{CHOICES} ")  # standard output may go to a file
    sys.stderr.flush()
    require_yes(sys.stdin.readline())


def confirm_on_terminal(question: str, *, is_confirmed: bool) -> None:
    """Like `confirm`, for a change that destroys nothing. A script needs no `--yes` for it."""
    if can_ask():
        confirm(question, is_confirmed=is_confirmed)


def require_yes(answer: str) -> None:
    if answer.strip().lower() not in ("y", "yes"):
        raise RefusedError("the answer was not yes, so nothing was changed")


def with_yes(words: Sequence[str]) -> list[str]:
    """Return a command line with `--yes` as its last option."""
    end = words.index("--") if "--" in words else len(words)
    return [*words[:end], "--yes", *words[end:]]


def can_ask() -> bool:
    """Whether standard input is a terminal; it is None if the caller has closed it."""
    return sys.stdin is not None and sys.stdin.isatty()


# -- Progress rows


class ProgressRows:
    """One row for each machine at the end of standard output, redrawn in place. Not thread-safe.

    It erases nothing but its own rows. After any other output the rows stay as they are, and new
    rows begin below that output. The same happens when the window is resized or is full.
    """

    def __init__(self) -> None:
        self._rows: dict[str, str] = {}  # by the machine's name
        self._drawn_after: object = None  # what `_screen_state` was when they were drawn

    def show(self, machine: str, text: str) -> None:
        """Replace the machine's row, or add one; `text` may have several lines."""
        size = terminal_size()
        rows = {**self._rows, machine: text}
        height = _height(self._rows, size.columns)
        erase = trusted(f"\x1b[{height}A{CLEAR_BELOW}")  # CUU moves the cursor up
        if self._drawn_after != _screen_state() or _height(rows, size.columns) >= size.lines:
            rows, erase = {machine: text}, ""
        sys.stdout.write(erase + "".join(f"{row}\n" for row in rows.values()))
        sys.stdout.flush()
        self._rows = rows
        self._drawn_after = _screen_state()


def _screen_state() -> object:
    return standard_streams.count_writes(), terminal_size()


def _height(rows: dict[str, str], columns: int) -> int:
    """Return how many lines of the screen the rows take; the terminal breaks a very long word."""
    lines = [line for row in rows.values() for line in row.split("\n")]
    return sum(max(math.ceil(len(line) / columns), 1) for line in lines)

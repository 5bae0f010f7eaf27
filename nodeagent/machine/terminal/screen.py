"""Detects what the terminal supports, and draws full-screen for `nodeagent status --watch`.

`Screen` uses the terminal's alternate screen, as editors do. The normal screen, with all that was
printed before, is restored at the end, however the program ends.
"""

from __future__ import annotations

import os
import select
import shutil
import sys
import termios
import tty
from typing import Any

from nodeagent.core.control_characters import trusted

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
        height = shutil.get_terminal_size().lines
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

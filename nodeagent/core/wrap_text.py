"""Wraps paragraphs and the rows of tables to the terminal's width."""

from __future__ import annotations

import shutil
import sys
import textwrap
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    pass


def wrap_row(head: str, message: str, tail: str, columns: int) -> list[str]:
    """Return the lines of a table row: `head`, the wrapped message, `tail` at the right edge."""
    tail_width = 9 if tail else 0
    width = max(columns - len(head) - tail_width, 20)
    first, *rest = _fill(message, width)
    first_line = f"{head}{first:{width}} {tail:>8}"
    indent = " " * len(head)
    return [first_line.rstrip(), *(indent + line for line in rest)]


def wrap_paragraph(message: str, columns: int) -> list[str]:
    """Wrap a message into lines, of which all but the first are indented."""
    width = max(columns - 2, 20)
    first, *rest = _fill(message, width)
    return [first, *("  " + line for line in rest)]


def _fill(message: str, width: int) -> list[str]:
    """Wrap a message, but not at hyphens, so that paths and unit names can be copied."""
    return textwrap.wrap(message, width, break_on_hyphens=False) or [""]


def columns() -> int:
    """Return how wide the terminal is; 80 where there is none."""
    if not sys.stdout.isatty():
        return 80
    return shutil.get_terminal_size((80, 24)).columns


def fix_columns() -> int | None:
    """Return the width for a fix: None in a terminal; else so wide that it stays on one line."""
    return None if sys.stdout.isatty() else 4096

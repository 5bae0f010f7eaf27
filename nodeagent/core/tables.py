"""Lays out all tables. docs/decisions.md#time-and-memory says why no library does."""

from __future__ import annotations

import sys
import textwrap
from collections.abc import Sequence
from itertools import accumulate, zip_longest

UNLIMITED = sys.maxsize  # the width of a table in a file
_GAP = "  "  # between two columns

Rows = Sequence[Sequence[str]]


def table_lines(
    titles: Sequence[str], rows: Rows, columns: int, *, indent: str = "", notes: Sequence[str] = ()
) -> list[str]:
    """Return a table's lines, with each row's note below it. `titles` may be empty.

    No cell is shortened. If the table is too wide, its longest cells do not count for their
    columns' widths. In the first column, such a cell gets its own line, as in the output of `df`.
    Elsewhere it pushes the rest of its row to the right, and what no longer fits goes on the next
    line.
    """
    width = max(columns - len(indent), 20)
    starts = _column_starts(titles, rows, width)
    lines = _row_lines(titles, starts, width) if titles else []
    for row, note in zip_longest(rows, notes, fillvalue=""):
        lines += _row_lines(row, starts, width)
        lines += textwrap.wrap(
            note, width, initial_indent="  ", subsequent_indent="    ", break_on_hyphens=False
        )
    return [indent + line for line in lines]


def row_heads(rows: Rows) -> list[str]:
    """Return the indented and aligned start of each row, for `wrap_row` to add a message."""
    lines = table_lines((), rows, UNLIMITED, indent="  ")
    width = max(map(len, lines), default=0) + len(_GAP)
    return [line.ljust(width) for line in lines]


def wrap_row(head: str, message: str, tail: str, columns: int) -> list[str]:
    """Return the lines of a table row: `head`, the wrapped message, `tail` at the right edge."""
    tail_width = 9 if tail else 0
    width = max(columns - len(head) - tail_width, 20)
    first, *rest = textwrap.wrap(message, width, break_on_hyphens=False) or [""]
    first_line = f"{head}{first:{width}} {tail:>8}"
    indent = " " * len(head)
    return [line.rstrip() for line in (first_line, *(indent + line for line in rest))]


def _column_starts(titles: Sequence[str], rows: Rows, width: int) -> list[int]:
    lengths = [
        sorted({max(len(cell), len(title)) for cell in (title, *cells)})
        for title, cells in zip_longest(titles, zip(*rows, strict=True), fillvalue="")
    ]

    def excess() -> int:
        return sum(each[-1] + len(_GAP) for each in lengths) - len(_GAP) - width

    while excess() > 0 and any(each[1:] for each in lengths):
        max((each for each in lengths if each[1:]), key=lambda each: each[-1]).pop()
    return list(accumulate((each[-1] + len(_GAP) for each in lengths[:-1]), initial=0))


def _row_lines(row: Sequence[str], starts: Sequence[int], width: int) -> list[str]:
    lines = [""]
    for cell, column_start in zip(row, starts, strict=True):
        for part in textwrap.wrap(cell, width - len(_GAP), break_on_hyphens=False):
            start = max(column_start, len(lines[-1] + _GAP)) if lines[-1] else column_start
            is_after_long_name = column_start < start and column_start == starts[1]
            if is_after_long_name or start + len(part) > width:
                lines.append("")
                start = min(column_start, width - len(part))
            lines[-1] = lines[-1].ljust(start) + part
    return lines

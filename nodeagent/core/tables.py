"""Lays out tables for the terminal's width."""

from __future__ import annotations

import textwrap
from collections.abc import Sequence
from itertools import accumulate

_GAP = "  "  # between the columns of a table


def wrap_row(head: str, message: str, tail: str, columns: int) -> list[str]:
    """Return the lines of a table row: `head`, the wrapped message, `tail` at the right edge."""
    tail_width = 9 if tail else 0
    width = max(columns - len(head) - tail_width, 20)
    first, *rest = textwrap.wrap(message, width, break_on_hyphens=False) or [""]
    first_line = f"{head}{first:{width}} {tail:>8}"
    indent = " " * len(head)
    return [first_line.rstrip(), *(indent + line.rstrip() for line in rest)]


def lay_out_table(rows: Sequence[Sequence[str]], columns: int) -> list[list[str]]:
    """Return the lines of each row, the first of which is the header. No cell is shortened.

    If the table is too wide, its longest cells do not count for their columns' widths. In the first
    column, such a cell gets its own line, as in the output of `df`. Elsewhere it pushes the rest of
    its row to the right, and what no longer fits goes on the next line.
    """
    lengths = [
        sorted({max(len(cell), len(title)) for cell in (title, *cells)})
        for title, *cells in zip(*rows, strict=True)
    ]

    def excess() -> int:
        return sum(each[-1] + len(_GAP) for each in lengths) - len(_GAP) - columns

    while excess() > 0 and any(each[1:] for each in lengths):
        max((each for each in lengths if each[1:]), key=lambda each: each[-1]).pop()
    starts = list(accumulate((each[-1] + len(_GAP) for each in lengths[:-1]), initial=0))
    return [_lay_out_row(row, starts, columns) for row in rows]


def _lay_out_row(row: Sequence[str], starts: Sequence[int], columns: int) -> list[str]:
    lines = [""]
    for cell, column_start in zip(row, starts, strict=True):
        for part in textwrap.wrap(cell, columns - len(_GAP), break_on_hyphens=False):
            start = max(column_start, len(lines[-1] + _GAP)) if lines[-1] else column_start
            is_after_long_name = column_start == starts[1] < start
            if is_after_long_name or start + len(part) > columns:
                lines.append("")
                start = min(column_start, columns - len(part))
            lines[-1] = lines[-1].ljust(start) + part
    return lines

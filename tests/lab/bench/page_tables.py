"""The generated tables in a page of the manual, each between two comments."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence


def markdown(headings: Sequence[str], rows: Iterable[Sequence[str]], align: str = "---") -> str:
    """`align` is for all columns but the first."""
    lines = [f"| {' | '.join(cells)} |" for cells in (headings, *rows)]
    lines.insert(1, "|---|" + f"{align}|" * (len(headings) - 1))
    return "\n".join(lines)


def replaced(page: str, name: str, table: str) -> str:
    begin = f"<!-- table: {name} -->"
    old = f"(?s){begin}.*?(?=<!-- end -->)"
    changed, count = re.subn(old, lambda _: f"{begin}\n\n{table}\n\n", page)
    if count != 1:
        raise LookupError(f"the page needs one {begin}")
    return changed

"""What a terminal may get to read: text, and the escape sequences of our own.

Much of what nodeagent prints was written by others: other machines, containers, logs, bundles of
facts. A terminal obeys control characters in it: it takes back lines, hides text, or types. So the
standard streams pass everything through `readable` (adapters/standard_streams.py), and no verb has to think
of it. The program marks its own sequences with `own`, and nobody else can.
"""

from __future__ import annotations

import os
import re
from typing import Any

_MARK = f"\x1b{os.urandom(8).hex()}"  # of this process; stands for the escape character
# C0 without tab and newline, DEL and C1; line and paragraph separators; and all that has the
# property Bidi_Control, by which text shows in another order: https://www.unicode.org/reports/tr9
_CONTROLS = "\x00-\x08\x0b-\x1f\x7f-\x9f\u2028\u2029\u061c\u200e\u200f\u202a-\u202e\u2066-\u2069"
# A whole control sequence goes, such as a colour: the rest of it would be noise (ECMA-48, 5.4).
_SEQUENCE = r"(?:\x1b\[|\x9b)[0-?]*[ -/]*[@-~]"
_REMOVED = re.compile(f"{_MARK}|{_SEQUENCE}|[{_CONTROLS}]")


def own(sequence: str) -> str:
    """Return an escape sequence so that `readable` lets it pass."""
    return sequence.replace("\x1b", _MARK)


def readable(text: str) -> str:
    """Return a text without what a terminal would obey, but with our `own` sequences."""
    return _REMOVED.sub(lambda found: "\x1b" if found[0] == _MARK else "", text)


def one_line(text: str) -> str:
    """Return a text of others as words that can stand within a line, a table or a picture."""
    if text.isprintable():  # as nearly all are
        return text
    return "".join(filter(str.isprintable, text))


def one_line_each(data: Any) -> Any:
    """Return data with each text in it as `one_line`: JSON, too, may end up on a terminal."""
    if isinstance(data, str):
        return one_line(data)
    if isinstance(data, dict):
        return {key: one_line_each(value) for key, value in data.items()}
    if isinstance(data, list):
        return [one_line_each(value) for value in data]
    return data

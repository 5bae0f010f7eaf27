"""JSON that somebody else has written: a key in Consul, a file, what a program prints.

Whoever can write there may write anything, and a reader expects one kind of error for it. Python's
own decoder has others: a RecursionError for what is nested too deep, and integers so long that they
can be read and not be written again. So all other modules read JSON by `parse`, and answers that
quote others by `parse_answer`.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable, Iterator
from typing import Any

MAX_LEVELS = 50  # of objects and arrays in each other; a container's file has 7
MAX_DIGITS = 19  # as many as 64 bits can need
LATEST_S = 1e11  # about 3,000 years after 1970; what claims to be a later time is none

Pairs = Callable[[list[tuple[str, Any]]], dict[str, Any]]  # makes an object of its names and values


def parse(text: str | bytes, pairs: Pairs | None = None) -> Any:
    """Return the value in a text.

    Raises ValueError for what is no JSON. It is a JSONDecodeError, or its text is what is in there
    that no program writes: NaN, a number that is too long, too many levels, half a character.
    """
    try:
        value = _decode(text, pairs)
    except RecursionError:
        raise ValueError(_TOO_DEEP) from None
    if _brackets_in(text) > MAX_LEVELS and _is_too_deep(value):
        raise ValueError(_TOO_DEEP)
    if isinstance(text, str) and _HALF_CHARACTER.search(text):
        _refuse_half_characters(value)
    return value


def time_of(value: Any) -> float:
    """Return a value as a time or a span in s; raises ValueError or TypeError for what is none."""
    time_s = float(value)
    if not 0 <= time_s < LATEST_S:  # NaN is none, either
        raise ValueError(f"{str(value)[:20]} is no time")
    return time_s


def parse_answer(text: str) -> Any:
    """Return the value in an answer of Consul or an Engine, with null for what is too deep in it.

    Such an answer quotes many: a worker's root can register a service with a proxy's configuration
    of a thousand levels, and that must not keep the servers from all other services. Raises
    ValueError for what is no JSON.
    """
    try:
        return json.loads(text)
    except RecursionError:
        return json.loads(_without_deep_parts(text))


_TOO_DEEP = f"more than {MAX_LEVELS} levels of objects and arrays"
_HALF_CHARACTER = re.compile(r"\\u[dD][89a-fA-F]")  # or the first half of a whole one


_TEXT_OR_BRACKET = re.compile(r'"[^"\\]*(?:\\.[^"\\]*)*"|[][{}]', re.DOTALL)


def _without_deep_parts(text: str) -> str:
    """Return JSON with null for each object or array below MAX_LEVELS others."""
    kept = []
    kept_until = 0
    level = 0
    for match in _TEXT_OR_BRACKET.finditer(text):
        if match[0] in ("[", "{"):
            level += 1
            if level == MAX_LEVELS + 1:
                kept += [text[kept_until : match.start()], "null"]
        elif match[0] in ("]", "}"):
            if level == MAX_LEVELS + 1:
                kept_until = match.end()
            level -= 1
    if level:
        raise ValueError(_TOO_DEEP)
    return "".join(kept) + text[kept_until:]


def _integer(digits: str) -> int:
    if len(digits.lstrip("-")) > MAX_DIGITS:
        raise ValueError(f"a number of {len(digits)} digits")
    return int(digits)


def _fraction(digits: str) -> float:
    number = float(digits)
    if not math.isfinite(number):
        raise ValueError("a number that is too large")
    return number


def _refuse_constant(name: str) -> Any:
    """Refuse NaN and Infinity, which Go's decoder does not take either."""
    raise ValueError(f"{name}, which is not JSON")


_CHECKS: dict[str, Any] = {
    "parse_int": _integer,
    "parse_float": _fraction,
    "parse_constant": _refuse_constant,
}
_DECODER = json.JSONDecoder(**_CHECKS)  # making one takes as long as reading a short text


def _decode(text: str | bytes, pairs: Pairs | None) -> Any:
    """Return what `json.loads` does with our checks; only it knows bytes and byte order marks."""
    if isinstance(text, str) and pairs is None and not text.startswith("\ufeff"):
        return _DECODER.decode(text)
    return json.loads(text, object_pairs_hook=pairs, **_CHECKS)


def _refuse_half_characters(value: Any) -> None:
    """Refuse what no file and no output could take: \\ud800 without its other half."""
    try:
        json.dumps(value, ensure_ascii=False).encode("utf-8", "surrogateescape")
    except UnicodeEncodeError:
        raise ValueError("half a character") from None


def _brackets_in(text: str | bytes) -> int:
    """Return how many objects and arrays it can have at most, which is quick to count."""
    if isinstance(text, bytes):
        return text.count(b"{") + text.count(b"[")
    return text.count("{") + text.count("[")


def _is_too_deep(value: Any) -> bool:
    """Whether there are more than MAX_LEVELS objects and arrays in each other."""
    outer: list[Any] = [[value]]
    for _ in range(MAX_LEVELS + 1):
        inner: list[Any] = []
        for container in outer:
            inner += _containers_in(container)
        if not inner:
            return False
        outer = inner
    return True


def _containers_in(container: Any) -> Iterator[Any]:
    values = container.values() if isinstance(container, dict) else container
    return (value for value in values if isinstance(value, (dict, list)))

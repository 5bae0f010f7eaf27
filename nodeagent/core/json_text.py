"""Parses untrusted JSON: values in Consul, files, and the output of other programs.

Such a text can contain anything, and callers expect a single type of error, ValueError. Python's
own decoder also raises RecursionError for deep nesting, and accepts integers so long that they
cannot be written again. So all other modules read JSON with `parse`, or with `parse_response` if it
is an API response that embeds data from many sources.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable, Iterator
from typing import Any

from nodeagent.core.file_limits import MAX_LEVELS

JsonObject = dict[str, Any]  # from another program's response, or from a file

MAX_DIGITS = 19  # as many as 64 bits can need
MAX_TIME_S = 1e11  # about 3,000 years after 1970; a later time is invalid

_TOO_DEEP = f"more than {MAX_LEVELS} levels of objects and arrays"
_SURROGATE = re.compile(r"\\u[dD][89a-fA-F]")  # paired or not


_STRING_OR_BRACKET = re.compile(r'"[^"\\]*(?:\\.[^"\\]*)*"|[][{}]', re.DOTALL)

PairsHook = Callable[[list[tuple[str, Any]]], dict[str, Any]]  # as `object_pairs_hook` of json


def parse(text: str | bytes, pairs: PairsHook | None = None) -> Any:
    """Return the value in a JSON text.

    Raises ValueError for invalid JSON. That is either a JSONDecodeError, or its message names what
    the text contains that no program writes: NaN, a number that is too long, too many levels, or an
    unpaired surrogate.
    """
    try:
        value = _decode(text, pairs)
    except RecursionError:
        raise ValueError(_TOO_DEEP) from None
    if _count_brackets(text) > MAX_LEVELS and _is_too_deep(value):
        raise ValueError(_TOO_DEEP)
    if isinstance(text, str) and _SURROGATE.search(text):
        _reject_unpaired_surrogates(value)
    return value


def valid_seconds(value: Any) -> float:
    """Return a time or a duration in seconds; raises ValueError or TypeError if it is invalid."""
    time_s = float(value)
    if not 0 <= time_s < MAX_TIME_S:  # also true for NaN
        raise ValueError(f"{str(value)[:20]} is not a valid time")
    return time_s


def parse_response(text: str, hook: Callable[[dict[str, Any]], Any] | None = None) -> Any:
    """Return the value in a response of Consul or an Engine, with null for parts nested too deeply.

    Such a response embeds data from many sources. Root on a worker can register a service whose
    proxy configuration has a thousand levels, and that must not keep the servers from reading all
    other services. Raises ValueError for invalid JSON. `hook` is json's `object_hook`.
    """
    try:
        return json.loads(text, object_hook=hook)
    except RecursionError:
        return json.loads(_without_deep_parts(text), object_hook=hook)


def _without_deep_parts(text: str) -> str:
    """Return the JSON with null for each object or array that is nested in MAX_LEVELS others."""
    kept = []
    kept_until = 0
    level = 0
    for match in _STRING_OR_BRACKET.finditer(text):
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


def _parse_int(digits: str) -> int:
    if len(digits.lstrip("-")) > MAX_DIGITS:
        raise ValueError(f"a number of {len(digits)} digits")
    return int(digits)


def _parse_float(digits: str) -> float:
    number = float(digits)
    if not math.isfinite(number):
        raise ValueError("a number that is too large")
    return number


def _reject_constant(name: str) -> Any:
    """Reject NaN and Infinity, as Go's decoder does."""
    raise ValueError(f"{name}, which is not JSON")


_CHECKS: dict[str, Any] = {
    "parse_int": _parse_int,
    "parse_float": _parse_float,
    "parse_constant": _reject_constant,
}
_DECODER = json.JSONDecoder(**_CHECKS)  # creating one takes as long as parsing a short text


def _decode(text: str | bytes, pairs: PairsHook | None) -> Any:
    """Decode with our checks; `json.loads` is needed for bytes, byte order marks and the hook."""
    if isinstance(text, str) and pairs is None and not text.startswith("\ufeff"):
        return _DECODER.decode(text)
    return json.loads(text, object_pairs_hook=pairs, **_CHECKS)


def _reject_unpaired_surrogates(value: Any) -> None:
    """Reject surrogates such as \\ud800 without their other half: they cannot be written out."""
    try:
        json.dumps(value, ensure_ascii=False).encode("utf-8", "surrogateescape")
    except UnicodeEncodeError:
        raise ValueError("half a character") from None


def _count_brackets(text: str | bytes) -> int:
    """Return an upper bound of the number of objects and arrays, which is quick to compute."""
    if isinstance(text, bytes):
        return text.count(b"{") + text.count(b"[")
    return text.count("{") + text.count("[")


def _is_too_deep(value: Any) -> bool:
    """Whether objects and arrays are nested more than MAX_LEVELS deep."""
    outer: list[Any] = [[value]]
    for _ in range(MAX_LEVELS + 1):
        inner: list[Any] = []
        for container in outer:
            inner += _nested_containers(container)
        if not inner:
            return False
        outer = inner
    return True


def _nested_containers(container: Any) -> Iterator[Any]:
    values = container.values() if isinstance(container, dict) else container
    return (value for value in values if isinstance(value, (dict, list)))


def nested_object(data: dict[str, Any], *keys: str) -> dict[str, Any]:
    """Return the JSON object at this path of keys; {} if a key is missing or null."""
    for key in keys:
        data = data.get(key) or {}
    return data

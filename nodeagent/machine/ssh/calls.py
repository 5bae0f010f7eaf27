"""A call of one of our functions on another machine, and how its values travel.

The function runs there as root, from the modules of the user's computer, so the machine may have
any release or none. Its module may import, at its top, any of ours that needs only the standard
library. Its parameters and its result have types that core/json_records.py can convert. It reports
a failure by raising OSError or HostError.
"""

from __future__ import annotations

import functools
import inspect
import os
import select
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

from nodeagent.core import json_records
from nodeagent.core.errors import HostError

KEEPALIVE_S = 5  # between two empty lines to the function of a stream


class Call(NamedTuple):
    function: Callable[..., object]
    arguments: tuple[object, ...]  # one for each of its parameters

    @classmethod
    def of(cls, function: Callable[..., object], /, *arguments: Any, **keywords: Any) -> Call:
        bound = signature_of(function).bind(*arguments, **keywords)
        bound.apply_defaults()
        return cls(function, tuple(bound.arguments.values()))


def answer(function: Callable[..., object], arguments: Sequence[object]) -> int:
    """On the machine, print the result as JSON, or each item on a line; return the exit code."""
    try:
        result = function(**parse_arguments(function, arguments))
        for item in result if isinstance(result, Iterator) else [result]:
            print(json_records.dump(item), flush=True)
    except (OSError, HostError) as error:
        print(getattr(error, "cause", error), file=sys.stderr, flush=True)
        return 1
    return 0


def parse_arguments(function: Callable[..., object], arguments: Sequence[object]) -> dict[str, Any]:
    """Return the arguments in JSON as the types of the function's parameters, by their names."""
    given = zip(signature_of(function).parameters.values(), arguments, strict=True)
    return {it.name: json_records.convert(it.annotation, value, it.name) for it, value in given}


@functools.cache
def signature_of(function: Callable[..., object]) -> inspect.Signature:
    return inspect.signature(function, eval_str=True)


def questions(max_silence_s: float | None = None) -> Iterator[None]:
    """In the function of a stream, yield once for each `Stream.ask`.

    It ends when the stream is closed or the user's command ends, however it ends. It also ends if
    the user's computer is silent for `max_silence_s`, because it sleeps or has lost its network.
    """
    while select.select([0], [], [], max_silence_s)[0] and (received := os.read(0, 4096)):
        yield from [None] * received.count(b"?")

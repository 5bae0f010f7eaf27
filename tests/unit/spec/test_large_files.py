"""A file of the owner's gives one message, and takes no more time than its size explains."""

from __future__ import annotations

import json
import time
from collections.abc import Callable

import pytest

from nodeagent.core.errors import SpecError
from nodeagent.diagnose.engine import facts
from nodeagent.spec import daemon_json, spec

LARGER = 8  # times as large
# Of the times, which differ by a half from run to run; what grows with the square takes 64 times.
MAX_TIMES = 4 * LARGER
MAX_LENGTH = 300  # characters of what is wrong


def options(text: str) -> str:
    """Return what is wrong with this text of daemon.json, or ""; diagnose reads it, too."""
    facts.parse_daemon_json(text)
    try:
        daemon_json.parse(text)
    except ValueError as error:
        return str(error)
    return ""


def spec_file(text: str) -> str:
    """Return the first of what is wrong with this text of node.yaml, or ""."""
    try:
        spec.parse(text, "node.yaml", spec.Spec)
    except SpecError as error:
        return str(error.problems[0])
    return ""


def keys(count: int, name: str = "key") -> str:
    return ", ".join(f'"{name}{number}": {number}' for number in range(count))


def twice(name: str) -> str:
    return f'{{"{name}": 1, "{name}": 2}}'


Read = Callable[[str], str]
FILES: dict[str, tuple[Read, int, Callable[[int], str]]] = {
    "a key twice among many": (options, 2500, lambda size: f'{{{keys(size)}, "key7": 0}}'),
    "one key again and again": (options, 2500, lambda size: "{" + '"a": 1, ' * size + '"a": 2}'),
    "misspelt keys": (options, 2500, lambda size: f"{{{keys(size, 'registry-miror')}}}"),
    "many log options": (options, 2500, lambda size: f'{{"log-opts": {{{keys(size)}}}}}'),
    "a long name twice": (options, 100_000, lambda size: twice("x" * size)),
    "many levels": (options, 10_000, lambda size: '{"a": ' * size + "1" + "}" * size),
    "spaces": (options, 100_000, lambda size: '{"a": 1,' + " " * size + "}"),
    "no JSON": (options, 100_000, lambda size: "{" + "," * size),
    "a long text": (options, 100_000, lambda size: json.dumps({"log-driver": "x" * size})),
    "a spec with a key again and again": (spec_file, 500, lambda size: "cluster: demo\n" * size),
    "a spec with unknown keys": (spec_file, 500, lambda size: "{" + keys(size, "clustr") + "}"),
    "a spec of many levels": (spec_file, 7000, lambda size: "[" * size),
    "a spec with a long value": (spec_file, 7000, lambda size: f"cluster: {'x' * size}"),
    "a spec whose aliases blow up": (
        spec_file,
        300,
        lambda size: "a0: &a0 [x]\n" + "".join(_tenfold(level) for level in range(size)),
    ),
}


def _tenfold(level: int) -> str:
    return f"a{level + 1}: &a{level + 1} [*a{level}, *a{level}]\n"


def seconds(read: Read, text: str) -> float:
    """Return the processor's time for this text: of short ones, the least of three."""
    times: list[float] = []
    while len(times) < 3 and sum(times) < 0.5:
        began = time.process_time()
        read(text)
        times.append(time.process_time() - began)
    return min(times)


@pytest.mark.parametrize("name", FILES)
@pytest.mark.full
def test_the_time_to_read_a_spec_grows_with_its_size_alone(name: str) -> None:
    read, size, text_of = FILES[name]
    small, large = text_of(size), text_of(LARGER * size)
    assert len(read(large)) <= MAX_LENGTH
    least_s = 0.001  # below it, the clock says little
    assert seconds(read, large) <= MAX_TIMES * max(seconds(read, small), least_s)

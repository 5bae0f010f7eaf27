"""No check crashes over what other nodes say of themselves."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from nodeagent.diagnose import diagnose
from nodeagent.shared.findings import Facts
from tests.unit.clusters.garbling import WORDS
from tests.unit.diagnose.test_diagnose import healthy
from tests.unit.variants import full

#: Facts that other nodes have a part in.
SOURCES = ("consul.agent", "consul.led", "consul.dns", "swarm.nodes")
MAX_ENTRIES = 2  # of each list: the others are alike


def texts_in(value: Any, key_path: tuple[Any, ...] = ()) -> Iterator[tuple[Any, ...]]:
    """Yield where the texts in a value are, as the keys that lead there."""
    if isinstance(value, str):
        yield key_path
    elif isinstance(value, dict):
        for key, inner in value.items():
            yield from texts_in(inner, (*key_path, key))
    elif isinstance(value, list):
        for position, inner in enumerate(value[:MAX_ENTRIES]):
            yield from texts_in(inner, (*key_path, position))


@pytest.mark.parametrize("role", ["server", full("worker"), full("classic")])
@pytest.mark.parametrize("word", WORDS.values(), ids=WORDS)
def test_no_check_crashes(role: str, word: str) -> None:
    facts = healthy(role)
    present = {source: facts.sources[source] for source in SOURCES if source in facts.sources}
    key_paths = list(texts_in(present))
    assert len(key_paths) > 10
    for key_path in key_paths:
        holder: Any = present
        for key in key_path[:-1]:
            holder = holder[key]
        original = holder[key_path[-1]]
        holder[key_path[-1]] = word
        verdict = diagnose.diagnose(Facts(facts.sources, facts.unknown))
        holder[key_path[-1]] = original
        crashes = [result for result in verdict.results if result.status == "crash"]
        assert not crashes, (key_path, crashes[0].finding)

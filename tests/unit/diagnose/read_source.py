"""Reads one source of facts, by the name that it has in bundles, on a machine given as tables."""

from __future__ import annotations

from typing import Any

from nodeagent.diagnose.checks import SOURCES
from nodeagent.diagnose.collect import Context
from tests.unit.diagnose.probes import FakeProbes


def read(name: str, probes: FakeProbes, **options: Any) -> Any:
    [source] = [source for source in SOURCES if source.name == name]
    return source.read(Context(probes, **options))

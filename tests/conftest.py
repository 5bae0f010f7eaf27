"""What runs when, and where: pytest-xdist gives each worker whole groups (`--dist loadgroup`)."""

from __future__ import annotations

import itertools
import os
from collections import defaultdict
from pathlib import Path
from typing import Any

import pytest

# A failed assert shows its values also outside test files, but only in modules imported after this.
pytest.register_assert_rewrite("tests.lab")

from tests import time_limits
from tests.journeys.budgets import BUDGETS_S, FIRST
from tests.lab.rig import fixtures

TESTS = Path(__file__).parent
JOURNEY = "journey"  # the property by which a step's reports name its journey


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(time_limits)
    config.pluginmanager.register(fixtures)


@pytest.hookimpl(tryfirst=True)  # xdist reads the marks in the same hook
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark tests by their folders. Journeys come first, the longest of them first of all."""
    for item in items:
        kind, folder, *_ = item.path.relative_to(TESTS).parts
        group = f"{item.path.parent.name}/{item.path.stem}"
        if kind == "journeys":
            group = folder
            item.user_properties.append((JOURNEY, folder))
        if kind == "campaigns":
            item.add_marker(pytest.mark.campaign)
        if kind in ("journeys", "campaigns"):
            _mark_as_booting(item)
            if group != FIRST:
                item.add_marker(pytest.mark.full)
        item.add_marker(pytest.mark.xdist_group(group))

    def budget_s(item: pytest.Item) -> int:
        journey = dict(item.user_properties).get(JOURNEY)
        return BUDGETS_S[str(journey)] if journey else 0

    items.sort(key=budget_s, reverse=True)


def _mark_as_booting(item: pytest.Item) -> None:
    item.add_marker(pytest.mark.lab)
    if os.geteuid() != 0:
        item.add_marker(pytest.mark.skip(reason="boots machines: needs root (sudo)"))


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Show what each journey has taken, by the clock and of a processor, beside its budget."""
    clock_s: dict[str, float] = defaultdict(float)
    processor_s: dict[str, float] = defaultdict(float)
    for report in itertools.chain(*terminalreporter.stats.values()):
        if not isinstance(report, pytest.TestReport):
            continue
        properties: dict[str, Any] = dict(report.user_properties)
        if JOURNEY in properties:
            clock_s[properties[JOURNEY]] += report.duration
            processor_s[properties[JOURNEY]] += properties.get(fixtures.PROCESSOR, 0)
    if clock_s:
        terminalreporter.write_line(f"{'journey':16} {'clock':>6} {'processor':>10} {'budget':>7}")
    for name in sorted(clock_s):
        seconds = f"{clock_s[name]:4.0f} s {processor_s[name]:8.0f} s {BUDGETS_S[name]:5} s"
        terminalreporter.write_line(f"{name:16} {seconds}")

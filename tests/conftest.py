"""What runs when, and where: pytest-xdist gives each worker whole groups (`--dist loadgroup`)."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

# A failed assert shows its values also outside test files, but only in modules imported after this.
pytest.register_assert_rewrite("tests.lab")

from tests import shared_cluster, time_limits, timing
from tests.journeys.budgets import BUDGETS_S, FIRST
from tests.lab.rig import fixtures

TESTS = Path(__file__).parent


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(time_limits)
    config.pluginmanager.register(fixtures)
    config.pluginmanager.register(shared_cluster)
    config.pluginmanager.register(timing)


@pytest.hookimpl(tryfirst=True)  # xdist reads the marks in the same hook
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark tests by their folders. Journeys come first, the longest of them first of all."""
    for item in items:
        kind, folder, *_ = item.path.relative_to(TESTS).parts
        group = f"{item.path.parent.name}/{item.path.stem}"
        if kind == "journeys":
            group = folder
        if kind == "campaigns":
            item.add_marker(pytest.mark.campaign)
        if kind in ("journeys", "campaigns"):
            _mark_as_booting(item)
            if group != FIRST:
                item.add_marker(pytest.mark.full)
        item.add_marker(pytest.mark.xdist_group(group))

    def budget_s(item: pytest.Item) -> int:
        kind, folder, *_ = item.path.relative_to(TESTS).parts
        return BUDGETS_S[folder] if kind == "journeys" else 0

    items.sort(key=budget_s, reverse=True)


def _mark_as_booting(item: pytest.Item) -> None:
    item.add_marker(pytest.mark.lab)
    if os.geteuid() != 0:
        item.add_marker(pytest.mark.skip(reason="boots machines: needs root (sudo)"))

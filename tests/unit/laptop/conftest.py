"""Spares the tests of the laptop's commands most of their YAML, which takes half of the time."""

from __future__ import annotations

import pytest
import yaml

from nodeagent.laptop import user_data
from tests.unit.cached_functions import cache_results


@pytest.fixture(autouse=True)
def _cache_yaml(monkeypatch: pytest.MonkeyPatch) -> None:
    cache_results(monkeypatch, yaml, "compose", "dump", "safe_dump")


@pytest.fixture(autouse=True)
def _short_bootstrap(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """The script is most of all user-data, and only the tests in user_data/ look at it."""
    if request.path.parent.name != "user_data":
        monkeypatch.setattr(user_data, "read_data_file", lambda _name: "import sys\npass\n")

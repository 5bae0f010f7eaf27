"""Each test runs in an empty project directory, and has a home directory beside it."""

from __future__ import annotations

import pytest


@pytest.fixture(autouse=True)
def _project_directory(tmp_path, monkeypatch):
    (tmp_path / "shop").mkdir()
    monkeypatch.chdir(tmp_path / "shop")

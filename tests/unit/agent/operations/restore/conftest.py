"""The simulated cluster of the tests of moves and restores."""

from __future__ import annotations

import pytest

from tests.unit.agent.operations.restore.moving_cluster import MovingCluster


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    made = MovingCluster(tmp_path, monkeypatch)
    yield made
    made.stop_task()

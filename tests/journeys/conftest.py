"""Every step of a journey has to leave its cluster whole: see tests/shared_cluster.py."""

from __future__ import annotations

import pytest


@pytest.fixture(autouse=True)
def always_whole_afterwards(whole_afterwards: None) -> None:
    """Use that fixture in all steps."""

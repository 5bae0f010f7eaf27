"""The owner of the machines of one test."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.campaigns.rented_machines.owner import Owner, with_laptop
from tests.lab.rig.lab import Lab


@pytest.fixture
def owner(lab: Lab, tmp_path: Path) -> Iterator[Owner]:
    with with_laptop(lab, tmp_path) as made:
        yield made

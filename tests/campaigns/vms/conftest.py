"""A region of the provider, for the virtual machines of one file."""

from __future__ import annotations

import pytest

from tests.lab import host
from tests.lab.droplet import Region
from tests.lab.lab import Lab


@pytest.fixture(scope="module")
def region(lab: Lab) -> Region:
    host.prepare(packages=host.DROPLET_PACKAGES)
    return Region(lab)

"""A region of the provider, for the virtual machines of one file."""

from __future__ import annotations

import pytest

from tests.campaigns.rented_machines.conftest import owner
from tests.lab.rig import disk, host
from tests.lab.rig.droplet import Region
from tests.lab.rig.lab import Lab

__all__ = ["owner"]


@pytest.fixture(scope="module")
def region(lab: Lab) -> Region:
    host.prepare(packages=host.DROPLET_PACKAGES)
    disk.debian()  # its first build takes longer than doctl waits for a droplet
    return Region(lab)

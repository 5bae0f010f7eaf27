"""Two servers, or a worker, are cut off from the others and let back."""

from __future__ import annotations

import pytest

from tests.lab.rig.lab import Machine
from tests.lab.scenarios.partitions import assert_partition_heals


@pytest.mark.parametrize("who", ["two", "worker"])
def test_a_cluster_recovers_when_a_partition_ends(four: list[Machine], who: str) -> None:
    assert_partition_heals(four, who)

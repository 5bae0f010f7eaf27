"""A cluster for the files that need just any."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.lab.clusters import cluster
from tests.lab.rig.lab import Lab, Machine


@pytest.fixture(scope="module")
def four(lab: Lab) -> Iterator[list[Machine]]:
    """Three servers and a worker from user-data alone, ready."""
    addresses = {**cluster.SERVERS, **cluster.WORKERS}
    with cluster.ready(cluster.make(lab, cluster.cluster_file(lab), addresses)) as machines:
        yield machines

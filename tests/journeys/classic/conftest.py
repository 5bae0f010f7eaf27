"""A server and a worker from the cluster file of docs/classic-swarm.md."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.lab.clusters import cluster, owners_machines
from tests.lab.clusters.classic_cluster import keys_of_the_page
from tests.lab.clusters.owners_machines import Site
from tests.lab.rig.lab import Lab


@pytest.fixture(scope="package")
def site(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    directory = tmp_path_factory.mktemp("owner")
    with owners_machines.site(lab, directory, "classic", **keys_of_the_page(lab)) as made:
        made.begin(cluster.PAIR)
        yield made

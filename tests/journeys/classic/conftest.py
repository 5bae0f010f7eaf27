"""A server and a worker from the cluster file of docs/classic.md."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
import yaml

from tests.lab.clusters import cluster, owners_machines
from tests.lab.clusters.classic_cluster import classic_file
from tests.lab.clusters.owners_machines import Site
from tests.lab.rig import pages
from tests.lab.rig.lab import Lab
from tests.lab.standins import repositories


@pytest.fixture(scope="package")
def site(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    directory = tmp_path_factory.mktemp("owner")
    keys = yaml.safe_load(pages.printed("classic.md", "cluster: doccur", {"eth1": "host0"}))
    for readers_own in ("agent", "servers", "join"):
        del keys[readers_own]
    keys["swarm"] = classic_file(lab)["swarm"] | keys["swarm"]
    keys["updates"] = {"window": "never", "packages": ["engine"]}
    source = repositories.publish(
        lab, directory, repositories.POINT_RELEASE, "1.1", name=repositories.CONTAINERD
    )
    with owners_machines.site(lab, directory, "classic", **keys) as made:
        made.user_data(cluster.PAIR)
        server, worker = made.make(cluster.PAIR)
        repositories.use(server, directory, source, name=repositories.CONTAINERD)
        repositories.use_only(worker, f"deb [trusted=yes] {source} ./\n")
        made.boot(made.all)
        cluster.wait_ready(made.all)
        yield made

"""Three servers and a worker of the last release, and a client of their services."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from nodeagent import __version__
from tests.lab.clusters import cluster, owners_machines
from tests.lab.clusters.owners_machines import Site
from tests.lab.rig import metadata, releases
from tests.lab.rig.lab import Lab
from tests.lab.scenarios.drains import CLIENT, Serving
from tests.lab.standins import repositories

REPLICAS = {"one": 1, "four": 4}


@pytest.fixture(scope="package")
def site(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    directory = tmp_path_factory.mktemp("owner")
    addresses = {**cluster.SERVERS, **cluster.WORKERS}
    metadata.serve(lab)
    url = repositories.publish(lab, directory, repositories.SECURITY, "1")
    keys: dict[str, Any] = {
        "machine": "disposable",
        "updates": {"window": "never", "packages": ["security", "nodeagent"]},
        "backups": {"every": "never"},
    }
    with owners_machines.site(lab, directory, **keys) as made:
        made.release = releases.of(releases.THIRD)
        made.user_data(addresses)
        for machine in made.make(addresses):
            repositories.use(machine, directory, url)
            metadata.give_notice(machine, None)
        made.boot(made.all)
        cluster.wait_ready(made.all)
        yield made


@pytest.fixture(scope="package")
def serving(lab: Lab, site: Site) -> Serving:
    """The four with this tree's release, and a fifth machine with the client."""
    for machine in site.all:
        if releases.version_on(machine) != __version__:
            releases.install(lab, machine, cluster.release())
    site.release, site.keys = None, {}
    site.user_data(cluster.SERVERS)
    site.add(CLIENT, "10.10.0.30")
    made = Serving(site, REPLICAS)
    made.begin()
    return made

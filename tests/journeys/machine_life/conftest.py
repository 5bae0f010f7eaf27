"""A server and a worker of the last release, whose source of packages has a security update."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.lab.clusters import cluster, owners_machines
from tests.lab.clusters.owners_machines import Site
from tests.lab.rig import releases
from tests.lab.rig.lab import Lab
from tests.lab.standins import repositories

IN_ZONE = "[Manager]\nDefaultEnvironment=TZ="


@pytest.fixture(scope="package")
def site(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    """Their clocks show other hours than UTC."""
    directory = tmp_path_factory.mktemp("owner")
    url = repositories.publish(
        lab, directory, repositories.SECURITY, "2", name=repositories.LIBRARY
    )
    updates = {"window": "never", "packages": ["nodeagent"]}
    with owners_machines.site(lab, directory, updates=updates) as made:
        made.release = releases.of(releases.LAST)
        made.user_data(cluster.PAIR)
        for machine, zone in zip(made.make(cluster.PAIR), ("WEST+11", "EAST-13"), strict=True):
            repositories.use(machine, directory, url, name=repositories.LIBRARY)
            machine.write("/etc/systemd/system.conf.d/zone.conf", f"{IN_ZONE}{zone}\n")
        made.boot(made.all)
        cluster.wait_ready(made.all)
        yield made


@pytest.fixture(scope="package")
def upgraded(lab: Lab, site: Site) -> None:
    """Both have this tree's release, even if the first step was left out; so would a clone."""
    site.release = releases.upcoming(lab)
    for machine in site.all:
        if releases.version_on(machine) == releases.LAST_VERSION:
            releases.install(lab, machine, site.release)
    site.user_data(cluster.PAIR)
    user_data = (site.directory / "worker.yaml").read_text("utf-8")
    site["worker1"].write("/var/lib/cloud/seed/nocloud/user-data", user_data, 0o600)

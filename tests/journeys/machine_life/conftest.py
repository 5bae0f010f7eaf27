"""A server and a worker whose sources have a security update and a newer Engine."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.lab.clusters import cluster, owners_machines
from tests.lab.clusters.owners_machines import Site
from tests.lab.rig import images
from tests.lab.rig.lab import Lab
from tests.lab.standins import registry, repositories

IN_ZONE = "[Manager]\nDefaultEnvironment=TZ="
ALL_SOURCES = 'Unattended-Upgrade::Origins-Pattern { "origin=*"; };\n'


@pytest.fixture(scope="package")
def site(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    """They pull Consul from a registry, and their clocks show other hours than UTC."""
    directory = tmp_path_factory.mktemp("owner")
    urls = (
        repositories.publish(lab, directory, repositories.SECURITY, "2", name=repositories.LIBRARY),
        repositories.newer_engine(lab),
    )
    with (
        registry.started(lab, tmp_path_factory.mktemp("registry"), is_open=True) as authority,
        owners_machines.site(lab, directory, consul={"image": registry.CONSUL}) as made,
    ):
        registry.push(lab, images.consul_archive(), registry.CONSUL)
        made.user_data(cluster.PAIR)
        for machine, zone in zip(made.make(cluster.PAIR), ("WEST+11", "EAST-13"), strict=True):
            registry.trust(machine, authority)
            repositories.use(machine, directory, *urls, name=repositories.LIBRARY)
            machine.write("/etc/systemd/system.conf.d/zone.conf", f"{IN_ZONE}{zone}\n")
        worker = made["worker1"]
        repositories.install(worker, repositories.UNATTENDED_UPGRADES, repositories.NEEDRESTART)
        worker.write("/etc/apt/apt.conf.d/60owner", ALL_SOURCES)
        made.boot(made.all)
        cluster.wait_ready(made.all)
        yield made

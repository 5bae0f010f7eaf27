"""What docs/upgrade.md says about other updaters, and a new major version of Docker."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from nodeagent.core import paths
from nodeagent.core.errors import Exit
from tests.journeys.machine_life.test_2_changes import of_the_page, set_updates
from tests.lab.clusters import cluster, owners_machines
from tests.lab.clusters.owners_machines import Site
from tests.lab.observers.updates import wait_due
from tests.lab.rig import images
from tests.lab.rig.lab import Lab, Machine
from tests.lab.rig.pages import printed
from tests.lab.standins import registry, repositories
from tests.lab.standins.repositories import LIBRARY

pytestmark = [pytest.mark.in_order, pytest.mark.usefixtures("whole_afterwards")]
ALL_SOURCES = 'Unattended-Upgrade::Origins-Pattern { "origin=*"; };\n'


@pytest.fixture(scope="module")
def site(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    """They pull Consul from a registry, and their sources have a newer library and Engine."""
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
        for machine in made.make(cluster.PAIR):
            registry.trust(machine, authority)
            repositories.use(machine, directory, *urls, name=repositories.LIBRARY)
        worker = made["worker1"]
        repositories.install(worker, repositories.UNATTENDED_UPGRADES, repositories.NEEDRESTART)
        worker.write("/etc/apt/apt.conf.d/60owner", ALL_SOURCES)
        made.boot(made.all)
        cluster.wait_ready(made.all)
        yield made


def unattended(machine: Machine) -> str:
    """What unattended-upgrades would install."""
    machine.sh("apt-get --quiet update", timeout_s=60)
    said = machine.sh("unattended-upgrade --dry-run --verbose 2>&1", check=False, timeout_s=180)
    return said.partition("Packages that will be upgraded: ")[2].partition("\n")[0]


def restarted_by_needrestart(machine: Machine) -> str:
    """What it says that it would do, once containerd and journald were replaced."""
    machine.sh(
        "for p in /usr/bin/containerd /usr/lib/systemd/systemd-journald; do "
        "cp -a $p $p.new; mv $p.new $p; done"
    )
    said = machine.sh("needrestart -l -r l -m a 2>&1", timeout_s=60)
    return said.partition("Services to be restarted:")[2].partition("\n\n")[0]


def test_without_updates_in_the_spec_nothing_is_updated(pair: list[Machine]) -> None:
    worker = pair[1]
    refused = worker.run("nodeagent", "update", check=False)
    assert (refused.returncode, "asks for no updates" in refused.stderr) == (Exit.BLOCKED, True)
    assert "Starting" not in worker.journal(paths.UPDATE_UNIT)
    assert "runc" in unattended(worker).split()
    assert "containerd.service" in restarted_by_needrestart(worker)


def test_other_updaters_leave_the_engine_alone(pair: list[Machine]) -> None:
    worker = pair[1]
    set_updates(pair, of_the_page(window="never"))
    wait_due(pair[0], pair, LIBRARY)
    upgraded = unattended(worker).split()
    assert LIBRARY in upgraded
    assert not {"docker.io", "containerd", "runc"} & set(upgraded)
    restarted = restarted_by_needrestart(worker)
    assert "journald" in restarted
    assert "containerd.service" not in restarted


def test_another_major_version_of_the_engine_is_only_named(pair: list[Machine]) -> None:
    set_updates(pair, of_the_page(window="never"))
    said = " ".join(pair[1].sh(printed("upgrade.md", "# look now").splitlines()[0]).split())
    due, _, held = said.partition("held back on worker1: ")
    assert "docker.io" not in due
    assert "docker.io 28." in held
    assert "is a new major version (allow it in updates.engine)" in held


@pytest.mark.ends_cluster
def test_the_files_for_other_updaters_go_with_the_key_and_with_a_reset(worker: Machine) -> None:
    set_updates([worker], {"window": "never"})
    files = [printed("upgrade.md", name) for name in ("apt.conf.d", "needrestart/conf.d")]
    find = f"ls {' '.join(files)} 2>/dev/null || :"
    assert worker.sh(find).split() == files
    set_updates([worker], None)
    assert worker.sh(find) == ""
    set_updates([worker], {"window": "never"})
    assert worker.sh(find).split() == files
    worker.sh("nodeagent leave; nodeagent reset", timeout_s=240)
    assert worker.sh(find) == ""

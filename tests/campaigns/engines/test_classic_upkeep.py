"""The cluster of docs/classic-swarm.md runs Compose, gets keys and updates, and is restored."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from nodeagent.core import paths, port_numbers
from tests.lab.clusters import classic_cluster, cluster, owners_machines
from tests.lab.clusters.classic_cluster import IS_REAL, primary
from tests.lab.clusters.owners_machines import Site
from tests.lab.observers.discovery import passing, wait_listed
from tests.lab.observers.units import engine_pid
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios import compose
from tests.lab.standins import repositories

pytestmark = pytest.mark.usefixtures("whole_afterwards")


@pytest.fixture(scope="module")
def site(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    directory = tmp_path_factory.mktemp("owner")
    keys = classic_cluster.keys_of_the_page(lab)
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


def test_what_compose_starts_is_in_consul(pair: list[Machine], tmp_path: Path) -> None:
    """Through the primary; with a stand-in, through a worker's own Engine."""
    leads, worker = primary(pair), pair[1]
    engine = {"DOCKER_HOST": f"unix:///proc/{worker.leader}/root/run/docker.sock"}
    if IS_REAL:
        for name, path in {
            "ca": paths.ENGINE_AUTHORITIES,
            "cert": paths.ENGINE_CERTIFICATE,
            "key": paths.ENGINE_CERTIFICATE,
        }.items():
            (tmp_path / f"{name}.pem").write_text(leads.read(str(path)), "utf-8")
        engine = {
            "DOCKER_HOST": f"tcp://{leads.address}:{port_numbers.CLASSIC_MANAGER_PORT}",
            "DOCKER_TLS_VERIFY": "1",
            "DOCKER_CERT_PATH": str(tmp_path),
        }
    with compose.up(leads.lab, tmp_path, engine):
        runs_on = [machine for machine in pair if "shop" in machine.sh("docker ps")]
        endpoints = [f"{machine.address}:{compose.PORT}" for machine in runs_on]
        assert len(endpoints) == 1
        wait_listed(leads, passing("shop", *endpoints))
    wait_listed(leads, {})


def assert_only_the_engine_is_restarted(machine: Machine, command: str) -> None:
    container = "docker inspect --format '{{.State.Pid}} {{.State.StartedAt}}' own"
    before, engine = machine.sh(container), engine_pid(machine)
    machine.sh(command, timeout_s=300)

    def is_restarted() -> bool | Waiting:
        is_due = (
            machine.run("test", "-e", str(paths.ENGINE_RESTART_PENDING), check=False).returncode
            == 0
        )
        is_new = engine_pid(machine) not in (engine, "0")
        return (is_new and not is_due) or Waiting(cluster.status(machine).get("sentence"))

    wait_until(is_restarted, 300, f"a restart for {command}")
    cluster.wait_ready([machine])
    assert machine.sh(container, timeout_s=120) == before


def test_a_rotation_and_an_update_restart_only_the_engine(server: Machine) -> None:
    server.sh(f"docker run --detach --name own {cluster.BOX_IMAGE} sleep 9999")
    for command in ("nodeagent secrets rotate ca", "nodeagent update --now"):
        assert_only_the_engine_is_restarted(server, command)
    assert server.sh(f"dpkg-query --show {repositories.CONTAINERD}").split()[1] == "1.1"
    server.sh("docker rm --force own")


def test_a_classic_cluster_is_restored_on_new_machines(site: Site) -> None:
    """All that it has is in Consul."""
    network = site["worker1"].sh("docker network create -d overlay inner")
    backup = site.take_away(site["server1"])
    site.destroy(site.machines)
    del site.keys["updates"]
    site.boot(site.to_restore(backup, {"server2": "10.10.0.12", "worker2": "10.10.0.22"}))
    cluster.wait_ready(site.all)
    server, worker = site.all
    assert worker.sh("docker network inspect -f {{.Id}} inner") == network
    server.sh(f"docker run -d --name here --network inner {cluster.BOX_IMAGE} sleep 999")
    worker.sh(f"docker run --rm --network inner {cluster.BOX_IMAGE} ping -c 1 -w 20 here")

"""The cluster of docs/classic.md, with one server and one worker."""

from __future__ import annotations

import time
from pathlib import Path

from nodeagent.core import paths, port_numbers
from nodeagent.machine.pki.local_pki import LocalPki
from nodeagent.spec import cluster_secrets
from tests.lab.clusters import classic_cluster, cluster
from tests.lab.clusters.classic_cluster import (
    IS_REAL,
    STARTS,
    info,
    primary,
    reaches,
    run_both,
    servers,
)
from tests.lab.clusters.owners_machines import Site
from tests.lab.observers.discovery import passing, wait_listed
from tests.lab.observers.units import engine_pid
from tests.lab.rig import pages
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Machine
from tests.lab.scenarios import compose
from tests.lab.standins import repositories


def test_the_manager_has_both_nodes_and_is_found_by_its_srv_record(
    server: Machine, worker: Machine
) -> None:
    def has_both() -> bool | Waiting:
        """It finds a node in Consul only after that has registered, and then connects to it."""
        said = info(server) or {}
        found = [said.get(key) for key in ("Role", "Nodes", "healthy")]
        return found == ["primary", "2", "2"] or Waiting(said)

    wait_until(has_both, 60, "the manager to have both nodes")
    name = pages.printed("classic.md", "primary.swarm", {".consul": ".example.com"})
    record = wait_until(lambda: worker.sh(f"dig +short SRV {name}"), 60, "the primary's name")
    assert record.split()[2:] == [
        str(port_numbers.CLASSIC_MANAGER_PORT),
        "server1.node.sfo1.example.com.",
    ]


def test_a_snapshot_of_consul_is_where_the_page_says(server: Machine) -> None:
    server.sh("nodeagent consul snapshot save /tmp/consul.snap")
    server.sh(f"gzip --test <{pages.printed('classic.md', 'consul/tmp')}/consul.snap")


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


def test_strangers_get_nothing_from_any_port(pair: list[Machine]) -> None:
    """None, another cluster's, the certificate all workers share, a worker's own Engine's."""
    worker = pair[1]
    now, pki = time.time(), LocalPki()
    foreign = cluster_secrets.new(pki, now)
    [(seed, authority)] = cluster_secrets.engine_authorities(foreign, pki)
    others = pki.issue(seed, authority, ("server1",), 3600, now, (pair[0].address,)).reveal()
    shared = worker.read(str(paths.CONSUL_CERTIFICATE))
    own = worker.read(str(paths.ENGINE_CERTIFICATE))
    good = pair[0].read(str(paths.ENGINE_CERTIFICATE))
    ports = [(machine, port_numbers.ENGINE_PORT) for machine in pair]
    ports += [(machine, port_numbers.CLASSIC_MANAGER_PORT) for machine in servers(pair)]
    for machine, port in ports:
        at = f"{machine.address}:{port}"
        answers = {"plain": ask(worker, f"http://{at}/info")}
        for name, pem in {
            "none": "",
            "another cluster's": others,
            "the workers'": shared,
            "a worker's Engine's": own,
            "a server's": good,
        }.items():
            answers[name] = ask(worker, f"https://{at}/info", pem)
        right = answers.pop("a server's")
        assert '"ID"' in right, (at, right)
        for name, answer in answers.items():
            assert '"ID"' not in answer, (at, name, answer)


def ask(machine: Machine, url: str, pem: str = "") -> str:
    """What curl gets there with this certificate, whatever it thinks of the server's."""
    machine.write("/run/stranger.pem", pem, 0o600)
    certificate = ["--cert", "/run/stranger.pem"] if pem else []
    return machine.run("curl", "-sk", "-m", "5", *certificate, url, check=False).stdout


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


def test_containers_of_an_overlay_reach_each_other_also_after_a_power_cut(
    server: Machine, worker: Machine
) -> None:
    """Their network is in a Consul that starts alongside their Engines."""
    classic_cluster.command(server, server, "network create -d overlay spanning")
    run_both(server, worker, server)
    wait_until(lambda: reaches(server, worker), 60, "the containers to reach each other")
    for machine in (server, worker):
        machine.kill()
    for machine in (server, worker):
        machine.boot()
    cluster.wait_ready([server, worker])
    wait_until(lambda: reaches(server, worker), 120, "the containers to reach each other again")
    assert max(int(machine.sh(STARTS)) for machine in (server, worker)) <= 2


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

"""The cluster of docs/classic-swarm.md, with one server and one worker."""

from __future__ import annotations

import time

from nodeagent.core import paths, port_numbers
from nodeagent.machine.pki.local_pki import LocalPki
from nodeagent.spec import cluster_secrets
from tests.lab.clusters import classic_cluster
from tests.lab.clusters.classic_cluster import info, reaches, run_both, servers
from tests.lab.rig import pages
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Machine


def test_the_manager_has_both_nodes_and_is_found_by_its_srv_record(
    server: Machine, worker: Machine
) -> None:
    def has_both() -> bool | Waiting:
        """It finds a node in Consul only after that has registered, and then connects to it."""
        said = info(server) or {}
        found = [said.get(key) for key in ("Role", "Nodes", "healthy")]
        return found == ["primary", "2", "2"] or Waiting(said)

    wait_until(has_both, 60, "the manager to have both nodes")
    name = pages.printed("classic-swarm.md", "primary.swarm", {".consul": ".example.com"})
    record = wait_until(lambda: worker.sh(f"dig +short SRV {name}"), 60, "the primary's name")
    assert record.split()[2:] == [
        str(port_numbers.CLASSIC_MANAGER_PORT),
        "server1.node.sfo1.example.com.",
    ]


def test_a_snapshot_of_consul_is_where_the_page_says(server: Machine) -> None:
    server.sh("nodeagent consul snapshot save /tmp/consul.snap")
    server.sh(f"gzip --test <{pages.printed('classic-swarm.md', 'consul/tmp')}/consul.snap")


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


def test_containers_of_an_overlay_reach_each_other(server: Machine, worker: Machine) -> None:
    classic_cluster.command(server, server, "network create -d overlay spanning")
    run_both(server, worker, server)
    wait_until(lambda: reaches(server, worker), 60, "the containers to reach each other")

"""A node whose load balancer has an address that is also on another node."""

from __future__ import annotations

from pathlib import Path

from tests.lab.clusters import cluster, owners_machines
from tests.lab.rig.host import wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios import backups, duplicate_addresses

ADDRESSES = {"server1": "10.10.7.11", "worker1": "10.10.7.21", "worker2": "10.10.7.22"}
DIAGNOSE = "nodeagent diagnose --only swarm.overlay"


def load_balancer(node: Machine) -> str | None:
    return duplicate_addresses.addresses(node, "small").get("small-endpoint")


def wait_containers(node: Machine, name: str, count: int) -> None:
    listing = f"docker ps -qf name={name}"
    wait_until(lambda: len(node.sh(listing).split()) == count, 60, f"{count} containers of {name}")


def test_diagnose_does_not_blame_a_firewall_and_a_drain_mends_it(lab: Lab, tmp_path: Path) -> None:
    """Docker's race at a boot is too rare for a test, so the same state is made another way.

    An ended task's container that is started by hand keeps its node's load balancer, whose address
    the Swarm frees. In a small subnet, the Swarm soon gives that address to another node.
    """
    with owners_machines.site(lab, tmp_path) as site:
        site.begin(ADDRESSES)
        nodes = server, stale, affected = [site[name] for name in ADDRESSES]

        def start_task(name: str, node: Machine) -> None:
            server.sh(
                f"docker service create -d --name {name} --constraint node.hostname=={node.name} "
                "--network small --endpoint-mode dnsrr --no-resolve-image --stop-signal SIGKILL "
                f"{cluster.BOX_IMAGE} sleep 1d"
            )
            wait_containers(node, name, 1)

        def gets_stale_address() -> bool:
            server.sh("docker service rm third", check=False)
            wait_until(lambda: not load_balancer(affected), 60, "the node to leave the network")
            start_task("third", affected)
            return load_balancer(affected) == load_balancer(stale)

        server.sh("docker network create -d overlay --subnet 10.64.0.0/28 small")
        start_task("first", server)
        start_task("second", stale)
        ended = stale.sh("docker ps -qf name=second")
        server.sh("docker service update --force --update-order start-first second", timeout_s=60)
        stale.sh(f"docker start {ended}")
        server.sh("docker node update --availability drain worker1")
        wait_until(lambda: "should be removed" in stale.journal("docker"), 60, "a freed address")
        server.sh("docker node update --availability active worker1")
        wait_containers(stale, "second", 2)
        stale.sh(f"docker rm -f {ended}")
        wait_until(gets_stale_address, 200, "the same address on both workers")

        backups.wait_said(affected, DIAGNOSE, "in one network")
        assert duplicate_addresses.mend(nodes, "small") == [stale, affected]
        wait_containers(stale, "second", 1)
        wait_containers(affected, "third", 1)
        assert duplicate_addresses.mend(nodes, "small") == []
        for node in nodes:
            node.sh(f"{DIAGNOSE} --wait --timeout 60", timeout_s=90)

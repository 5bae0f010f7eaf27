"""Names of the cluster and of the world outside resolve on nodes, in containers and on a client."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from nodeagent.agent.steps import dns
from tests.lab.clusters import cluster
from tests.lab.observers import names
from tests.lab.rig import pages
from tests.lab.rig.host import wait_until
from tests.lab.rig.lab import Lab, Machine

CLIENT, GONE = "10.10.0.98", "10.10.0.96"


@pytest.fixture(scope="module")
def node(pair: list[Machine]) -> Iterator[Machine]:
    """The worker, with a container on each kind of network."""
    server, worker = pair
    server.sh("docker network create -d overlay --attachable named-overlay")
    worker.sh("docker network create -d bridge named-bridge")
    names.start_containers(worker)
    yield worker
    worker.sh("docker ps -aq --filter name=box- | xargs -r docker rm --force")


def test_names_resolve_everywhere(node: Machine) -> None:
    assert "through systemd-resolved" in names.dns_message(node)
    names.assert_all_resolve(node)


def test_without_consul_names_outside_resolve(node: Machine) -> None:
    names.assert_outside_resolves_without_consul(node)


def test_a_stranger_on_the_network_is_told_no_names(lab: Lab, node: Machine) -> None:
    names.assert_strangers_hear_nothing(lab, node)


def test_a_client_outside_follows_the_page(lab: Lab, server: Machine, worker: Machine) -> None:
    """One of the two nodes that it names is away."""
    addresses = {"10.10.0.11": GONE, "10.10.0.12": server.address}
    script = pages.printed("services.md", "resolved.conf.d", addresses)
    client = lab.machine("client", address=CLIENT)

    def address_of(name: str) -> str:
        return client.sh(f"getent ahostsv4 {name}", check=False).partition(" ")[0]

    try:
        client.boot()
        cluster.edit_spec(server, dns={"clients": [CLIENT]})
        client.wait_booted()
        client.sh(script)
        wait_until(lambda: address_of(names.CONSUL) == server.address, 60, "the cluster's name")
        assert address_of(names.OUTSIDE) == names.OUTSIDE_ADDRESS
        question = ("dig", "+tries=1", "+time=1", "-p", "8600", f"@{server.address}")
        assert "REFUSED" in client.run(*question, "example.com").stdout
        assert worker.run(*question, names.CONSUL, check=False).returncode, "it is no client"
    finally:
        client.destroy()
        cluster.edit_spec(server, dns=None)


def test_names_resolve_without_systemd_resolved(node: Machine) -> None:
    names.do_without_resolved(node)
    names.assert_all_resolve(node)
    ours = names.OWNERS.replace("\nnameserver", f"\n{dns.NAMESERVER_LINE}nameserver")
    assert cluster.inside(node, "/etc/resolv.conf").read_bytes() == ours.encode()
    assert node.sh("stat -c '%u:%g %a' /etc/resolv.conf") == "0:33 640"
    names.assert_outside_resolves_without_consul(node)

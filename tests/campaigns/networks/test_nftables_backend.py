"""The port filter and the metadata block hold on an Engine whose firewall is nftables."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest

from nodeagent.core import paths
from nodeagent.core.quantities import version_numbers
from nodeagent.spec.start_failures import SWARM_NFTABLES_BY_DEFAULT_SINCE
from tests.campaigns.security.test_metadata_block import NETWORKS, assert_blocked
from tests.lab.clusters import cluster
from tests.lab.observers.diagnosis import wait_healthy
from tests.lab.rig import images, metadata
from tests.lab.rig.flavours import FLAVOURS
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios import published_ports
from tests.lab.scenarios.published_ports import PUBLIC, scan, wait_scan

pytestmark = pytest.mark.skipif(
    version_numbers(FLAVOURS["trixie"].engine) < SWARM_NFTABLES_BY_DEFAULT_SINCE,
    reason="needs Engine 29.10 or newer",
)
ADDRESS = "10.10.22.12"
PORTS = (80, 443, 8001, 8009, 8012, 8016)
FORWARDING = "net.ipv4.ip_forward=1\nnet.ipv6.conf.all.forwarding=1\n"


@pytest.fixture(scope="module")
def server(lab: Lab) -> Iterator[Machine]:
    file = cluster.cluster_file(lab, servers=1, join=[ADDRESS])
    [machine] = cluster.make(lab, file, {"server-n1": ADDRESS})
    published_ports.give_public_addresses(machine)
    machine.write(str(paths.DAEMON_JSON), json.dumps({"firewall-backend": "nftables"}))
    machine.write("/etc/sysctl.d/forwarding.conf", FORWARDING)
    with published_ports.strangers(lab), cluster.ready([machine], 600):
        assert "docker-bridges" in machine.sh("nft list tables")
        assert "DOCKER" not in machine.sh("iptables-save")
        machine.sh(f"curl -sSf {lab.serve(images.box_archive())} | docker load", timeout_s=120)
        yield machine


def test_no_container_reaches_the_metadata_service(lab: Lab, server: Machine) -> None:
    metadata.serve(lab)
    for name, driver in NETWORKS.items():
        if driver:
            server.sh(f"docker network create -d {driver} {name}")
    assert_blocked(server)


def test_only_public_ports_answer_a_stranger(lab: Lab, server: Machine) -> None:
    published_ports.publish(server, PORTS)
    assert {int(each.split()[1][:-4]) for each in scan(lab)} == set(PORTS)
    published_ports.as_the_page_says(server)
    wait_scan(lab, PUBLIC)
    wait_healthy(server, 180)

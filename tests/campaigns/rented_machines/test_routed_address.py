"""Machines with nothing but /32 addresses, whose packets all pass a gateway, as at Hetzner.

The private network is that of docs.hetzner.com/networking/networks/technical-concepts/architecture.
Each machine has its own cable to the lab's network, which is the gateway.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator

import pytest

from tests.campaigns.rented_machines.owner import LARGE_BYTES, Owner, in_task
from tests.lab.rig.host import wait_until
from tests.lab.rig.lab import BRIDGE, GATEWAY, Lab, Machine

PUBLIC = {"server1": "192.0.2.11", "worker1": "198.51.100.21"}
PRIVATE = {"server1": "10.0.0.2", "worker1": "10.0.0.3"}  # in Docker's default `ingress` network
PUBLIC_GATEWAY = "172.31.1.1"
PRIVATE_GATEWAY = "10.0.0.1"
PRIVATE_MTU = 1450
VXLAN_BYTES = 50

NETWORK = """\
[Match]
Name={interface}
[Network]
Address={address}/32
DNS={dns}
IPv6AcceptRA=no
[Route]
Destination={gateway}/32
Scope=link
[Route]
Destination={destination}
Gateway={gateway}
"""
COUNTER = """
add table ip gateway
add counter ip gateway vxlan
add chain ip gateway forward { type filter hook forward priority 0; }
add rule ip gateway forward ip daddr 10.0.0.0/16 udp dport 4789 counter name vxlan
"""


@pytest.fixture
def gateway(lab: Lab) -> Iterator[None]:
    """The lab's network routes, and counts the overlay's packets in the private network."""
    with contextlib.ExitStack() as undo:
        lab.run("ip", "address", "add", f"{PUBLIC_GATEWAY}/32", "dev", BRIDGE)
        undo.callback(lab.run, "ip", "address", "delete", f"{PUBLIC_GATEWAY}/32", "dev", BRIDGE)
        for address in PUBLIC.values():
            lab.run("ip", "route", "add", address, "dev", BRIDGE)
            undo.callback(lab.run, "ip", "route", "delete", address)
        lab.run("sysctl", "-qw", "net.ipv4.ip_forward=1")
        undo.callback(lab.run, "sysctl", "-qw", "net.ipv4.ip_forward=0")
        lab.run("nft", COUNTER)
        undo.callback(lab.run, "nft", "delete table ip gateway")
        yield


def boot_with_two_networks(machine: Machine) -> None:
    private = PRIVATE[machine.name]
    for interface, address, gateway, destination in (
        ("host0", machine.address, PUBLIC_GATEWAY, "0.0.0.0/0"),
        ("enp7s0", private, PRIVATE_GATEWAY, "10.0.0.0/16"),
    ):
        values = {"address": address, "gateway": gateway, "destination": destination}
        network = NETWORK.format(interface=interface, dns=GATEWAY, **values)
        machine.write(f"/etc/systemd/network/10-{interface}.network", network)
    machine.boot()
    machine.wait_cloud_init(180)

    lab, cable, mtu = machine.lab, f"to-{machine.name}", ("mtu", str(PRIVATE_MTU))
    peer = ("peer", "name", "enp7s0", *mtu, "netns", str(machine.leader))
    lab.run("ip", "link", "add", cable, *mtu, "up", "type", "veth", *peer)
    lab.run("ip", "address", "add", PRIVATE_GATEWAY, "peer", private, "dev", cable)
    wait_until(lambda: machine.sh("ip route show 10.0.0.0/16"), 30, "the private network")


def forwarded_overlay_bytes(lab: Lab) -> int:
    listed = json.loads(lab.run("nft", "--json", "list counter ip gateway vxlan").stdout)
    return int(listed["nftables"][-1]["counter"]["bytes"])


@pytest.mark.usefixtures("gateway")
def test_overlay_traffic_crosses_the_gateway(lab: Lab, owner: Owner) -> None:
    machines = [owner.rent(name, address) for name, address in PUBLIC.items()]
    for machine in machines:
        boot_with_two_networks(machine)
    owner.configure()

    assert "All 2 nodes are ready" in owner.bootstrap(PRIVATE)
    owner.deploy(ingress=False)
    owner.wait_service()

    assert forwarded_overlay_bytes(lab) > 2 * LARGE_BYTES
    for machine in machines:
        assert int(in_task(machine, "cat /sys/class/net/eth0/mtu")) == PRIVATE_MTU - VXLAN_BYTES
        for address in PRIVATE.values():  # no overlay network hides the private one
            assert in_task(machine, f"timeout 10 wget -qO- {address}") == "Hello, world\n"
    owner.assert_healthy()

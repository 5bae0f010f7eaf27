"""One address of this machine is its cluster address, or a message says what there is instead."""

from __future__ import annotations

import json

import pytest

from nodeagent.machine.model import Interface
from nodeagent.spec.address import NoAddress, cluster_address, pinned_address

LO = Interface("lo", "127.0.0.1/8")
PUBLIC = Interface("eth0", "203.0.113.7/24")
PRIVATE = Interface("eth1", "10.10.0.11/16")
BRIDGE = Interface("docker0", "172.17.0.1/16")
ALL = (LO, PUBLIC, PRIVATE, BRIDGE)
SHARED = Interface("eth1", "10.10.0.100/32")  # by keepalived, while this machine is the master

DOCKERS = Interface("docker_gwbridge", "10.200.0.1/16")
TUNNEL = Interface("wg0", "10.8.0.1/24")


@pytest.mark.parametrize(
    ("spec_address", "interfaces", "address"),
    [
        pytest.param("10.10.0.11", ALL, "10.10.0.11", id="by-address"),
        pytest.param("10.10.0.0/16", ALL, "10.10.0.11", id="by-network"),
        pytest.param("10.0.0.0/8", ALL, "10.10.0.11", id="by-wider-network"),
        pytest.param("10.10.99.99/16", ALL, "10.10.0.11", id="by-network-with-host-bits"),
        pytest.param("eth1", ALL, "10.10.0.11", id="by-interface"),
        pytest.param("10.10.0.0/16", (*ALL, SHARED), "10.10.0.11", id="with-a-floating-one"),
        pytest.param("eth1", (SHARED, *ALL), "10.10.0.11", id="by-interface-with-a-shared-one"),
        pytest.param("10.10.0.0/16", (LO, SHARED), "10.10.0.100", id="of-a-cloud-that-routes-each"),
        pytest.param(
            "10.0.0.0/8",
            (PRIVATE, Interface("vrrp.51", "10.10.0.100/32")),
            "10.10.0.11",
            id="with-one-that-keepalived-has-on-an-interface-of-its-own",
        ),
        pytest.param(
            "10.0.0.0/8",
            (PRIVATE, Interface("lo", "10.99.0.1/32")),
            "10.10.0.11",
            id="with-one-that-many-machines-have",
        ),
        pytest.param(
            "10.0.0.0/8", (SHARED, DOCKERS), "10.10.0.100", id="which-a-bridge-does-not-replace"
        ),
        pytest.param(
            "10.10.0.0/16",
            (*ALL, Interface("eth1", "10.10.0.11/24"), SHARED),
            "10.10.0.11",
            id="that-dhcp-and-a-static-file-both-assign",
        ),
        pytest.param(
            "ens3.100", (LO, Interface("ens3.100", "10.10.0.11/16")), "10.10.0.11", id="by-vlan"
        ),
    ],
)
def test_the_cluster_address_is_found_among_the_interfaces(
    spec_address: str, interfaces: tuple[Interface, ...], address: str
) -> None:
    assert cluster_address(spec_address, interfaces) == address


HAS = "203.0.113.7 (eth0), 10.10.0.11 (eth1), 172.17.0.1 (docker0)"
TWICE = (*ALL, Interface("eth1", "10.10.0.12/16"))
ANYCAST = "10.10.0.11 (eth1), 10.10.0.12 (eth1)"


@pytest.mark.parametrize(
    ("spec_address", "interfaces", "message"),
    [
        pytest.param(
            "10.20.0.0/16",
            ALL,
            f"address 10.20.0.0/16 matches none of this machine's: {HAS}",
            id="network-of-another-datacenter",
        ),
        pytest.param(
            "10.10.0.12",
            ALL,
            f"address 10.10.0.12 matches none of this machine's: {HAS}",
            id="address-of-another-machine",
        ),
        pytest.param(
            "eth9", ALL, f"address eth9 matches none of this machine's: {HAS}", id="no-such-card"
        ),
        pytest.param(
            "lo", ALL, f"address lo matches none of this machine's: {HAS}", id="loopback-is-no-use"
        ),
        pytest.param(
            "eth1", TWICE, f"address eth1 matches 2 addresses here: {ANYCAST}", id="card-with-two"
        ),
        pytest.param(
            "10.10.0.0/16",
            TWICE,
            f"address 10.10.0.0/16 matches 2 addresses here: {ANYCAST}",
            id="network-with-two",
        ),
        pytest.param(
            "10.0.0.0/8",
            (SHARED, TUNNEL),
            "address 10.0.0.0/8 matches 2 addresses here: 10.10.0.100 (eth1), 10.8.0.1 (wg0)",
            id="a-tunnel-and-the-one-of-a-cloud-that-routes-each",
        ),
        pytest.param(
            "10.10.0.0/16",
            (LO,),
            "address 10.10.0.0/16 matches none of this machine's: it has none",
            id="no-network-card-at-all",
        ),
    ],
)
def test_an_address_that_fits_no_single_interface_is_refused(
    spec_address: str, interfaces: tuple[Interface, ...], message: str
) -> None:
    with pytest.raises(NoAddress) as refused:
        cluster_address(spec_address, interfaces)
    assert refused.value.cause == message


VIRTUAL = Interface("eth1", "10.10.0.100/16")  # by keepalived, with the length of the network
ANCHOR = Interface("eth0", "10.10.0.7/16")
IN_VPC = Interface("eth1", "10.10.64.2/16")
NET = "10.10.0.0/16"


@pytest.mark.parametrize(
    ("spec_address", "interfaces", "recorded", "is_member", "kept"),
    [
        pytest.param(NET, (*ALL, VIRTUAL), "10.10.0.11", True, "10.10.0.11", id="virtual-one-came"),
        pytest.param(
            NET, (VIRTUAL, *ALL), "10.10.0.11", False, "10.10.0.11", id="before-it-was-a-member"
        ),
        pytest.param("eth1", (VIRTUAL, *ALL), "10.10.0.11", True, "10.10.0.11", id="by-interface"),
        pytest.param(NET, (LO, VIRTUAL), "10.10.0.11", True, NET, id="the-machine-has-it-no-more"),
        pytest.param(
            "10.10.0.100", (*ALL, VIRTUAL), "10.10.0.11", True, "10.10.0.100", id="edited"
        ),
        pytest.param("10.20.0.0/16", ALL, "10.10.0.11", True, "10.20.0.0/16", id="another-network"),
        pytest.param(NET, (ANCHOR, IN_VPC), "10.10.0.7", False, NET, id="the-anchor-came-first"),
        pytest.param(NET, (ANCHOR, IN_VPC), "10.10.64.2", True, "10.10.64.2", id="it-is-a-member"),
        pytest.param(NET, ALL, None, False, NET, id="first-boot"),
    ],
)
def test_a_node_keeps_its_address_for_as_long_as_it_has_it(
    spec_address: str,
    interfaces: tuple[Interface, ...],
    recorded: str | None,
    is_member: bool,
    kept: str,
) -> None:
    identity = None if recorded is None else json.dumps({"address": recorded})
    assert pinned_address(spec_address, interfaces, identity, is_member=is_member) == kept


@pytest.mark.parametrize("identity", ["", "{,}", "[]", "7", '{"cluster": "demo"}'])
def test_a_record_without_an_address_keeps_none(identity: str) -> None:
    assert pinned_address(NET, ALL, identity, is_member=True) == NET


def test_of_two_interfaces_both_are_named() -> None:
    with pytest.raises(
        NoAddress, match=r"matches 2 .*: 10\.10\.0\.7 \(eth0\), 10\.10\.64\.2 \(eth1\)"
    ):
        cluster_address(NET, (ANCHOR, IN_VPC))

"""Which of this machine's addresses is its cluster address.

The spec's `address` is the same on all machines, so it mostly is a network or an interface, and may
match several addresses. `cluster_address` picks the one by which other machines reach this one for
as long as it runs, or raises. `kept_address` stands before it, where the spec is read: a node that
is in a cluster stays at the address it has there.

Consul, the Swarm and the certificates all hold the result, so whatever changes here must give nodes
that are running the address that they have.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Sequence
from ipaddress import IPv4Address, IPv4Interface, IPv4Network

from nodeagent.errors import HostError
from nodeagent.machine import json_text
from nodeagent.machine.model import Interface
from nodeagent.machine.protocols import Host
from nodeagent.spec.spec import Spec
from nodeagent.spec.value_types import PUBLIC

Interfaces = Sequence[Interface]  # one for each address: an interface may be there twice

_BRIDGE = re.compile("docker|br-[0-9a-f]{12}$")  # Docker's own names for bridges
# RFC 1918, RFC 6598 (Tailscale and carriers) and RFC 3927. Python's `is_private` would not do: it
# leaves out the second, and has the ranges for documentation.
_PRIVATE_RANGES = tuple(
    IPv4Network(network)
    for network in (
        "10.0.0.0/8",
        "172.16.0.0/12",
        "192.168.0.0/16",
        "100.64.0.0/10",
        "169.254.0.0/16",
    )
)


class NoAddress(HostError):
    """The spec's `address` names none of this machine's addresses, or more than one.

    The identity step blocks on it; where it goes away during a cycle, that step is tried again.
    """

    def __init__(self, cause: str) -> None:
        super().__init__("find", "this node's cluster address", cause)


def address_of(spec: Spec, host: Host) -> str:
    """Return this node's cluster address; raises NoAddress.

    A round asks the machine for its interfaces once, and all its steps get the same answer.
    """
    return cluster_address(spec.address, host.network.interfaces())


@functools.lru_cache(maxsize=4)
def cluster_address(spec_address: str, interfaces: tuple[Interface, ...]) -> str:
    """Return the one IPv4 address that the spec's `address` means, without a prefix length.

    `spec_address` is an address, a network, the name of an interface or `PUBLIC`. Raises NoAddress
    with a sentence that lists what the machine has.
    """
    candidates = _matching(spec_address, interfaces)
    if len(candidates) > 1:
        candidates = _without_bridges(candidates) or candidates
        candidates = _without_shared(candidates)
    if len(candidates) == 1:
        return str(_ip(candidates[0]))
    if candidates:
        listed = _listed(candidates)
        count = len(candidates)
        raise NoAddress(f"address {spec_address} matches {count} addresses here: {listed}")
    listed = _listed(_usable(interfaces)) or "it has none"
    raise NoAddress(f"address {spec_address} matches none of this machine's: {listed}")


def find_address(spec_address: str, interfaces: tuple[Interface, ...]) -> str:
    """As `cluster_address`, and "" where that raises."""
    try:
        return cluster_address(spec_address, interfaces)
    except NoAddress:
        return ""


def private_range(address: str) -> IPv4Network | None:
    """Return the whole range of a private address, such as 10.0.0.0/8; None for any other."""
    ip = IPv4Address(address)
    return next((network for network in _PRIVATE_RANGES if ip in network), None)


def is_public(address: str) -> bool:
    """Whether the internet may reach this IPv4 address."""
    return private_range(address) is None and not IPv4Address(address).is_loopback


def across_subnets(address: str) -> str:
    """Return the spec's `address` that means this one, and its like in any other subnet."""
    return str(private_range(address) or PUBLIC)


def subnet_of(address: str, interfaces: Interfaces) -> IPv4Network:
    """Return the subnet of an address that this machine has."""
    entry = next(entry for entry in interfaces if str(_ip(entry)) == address)
    return IPv4Interface(entry.address).network


def _listed(entries: Interfaces) -> str:
    """Return `10.10.0.11 (eth1), 10.20.0.11 (eth2)`."""
    return ", ".join(f"{_ip(entry)} ({entry.name})" for entry in entries)


def kept_address(
    spec_address: str, interfaces: Interfaces, identity: str | None, *, is_member: bool
) -> str:
    """Return the address that this node has been in its cluster with, or `spec_address` as it is.

    `identity` is the text of paths.IDENTITY, which has the recorded address.

    The node keeps it as long as the machine has it and the spec means it, whatever addresses come
    beside it: keepalived adds shared ones with the length of the network, too. Before the node has
    been a member, that is so only on one interface. Of two, the first that came up may be the wrong
    one: a droplet's anchor address looks as private as its address in the VPC.
    """
    try:
        record = json_text.parse(identity or "{}")
        recorded = record.get("address", "")
    except (ValueError, AttributeError):
        return spec_address  # the step `identity` says what is wrong with the record
    candidates = _matching(spec_address, interfaces)
    addresses = [str(_ip(entry)) for entry in candidates]
    if recorded not in addresses:
        return spec_address
    names = {entry.name for entry in _without_bridges(candidates)}
    if is_member or len(names) == 1:
        return str(recorded)
    return spec_address


def _matching(spec_address: str, interfaces: Interfaces) -> Interfaces:
    """Return all addresses that the spec's `address` can mean."""
    usable = _usable(interfaces)
    if any(entry.name == spec_address for entry in interfaces):
        return [entry for entry in usable if entry.name == spec_address]
    if spec_address == PUBLIC:
        return _without_bridges([entry for entry in usable if is_public(str(_ip(entry)))])
    if not spec_address[0].isdigit():
        return []  # the name of an interface that is not here
    network = IPv4Network(spec_address, strict=False)
    return [entry for entry in usable if _ip(entry) in network]


def _usable(interfaces: Interfaces) -> Interfaces:
    """Leave out 127.0.0.0/8: no other machine reaches it."""
    return [entry for entry in interfaces if not _ip(entry).is_loopback]


def _without_bridges(candidates: Interfaces) -> Interfaces:
    """Leave out Docker's bridges, which lead nowhere."""
    return [entry for entry in candidates if not _BRIDGE.match(entry.name)]


def _without_shared(candidates: Interfaces) -> Interfaces:
    """Leave out addresses that go from machine to machine, or that many machines have.

    Such an address has no network of its own (/32), and stands beside one that has: on its
    interface, within its network, or on lo. A cloud that routes each address gives nothing but /32:
    then all count.
    """
    with_network = [entry for entry in candidates if not entry.address.endswith("/32")]
    if not with_network:
        return candidates
    names = {"lo"}
    networks = []
    for entry in with_network:
        names.add(entry.name)
        networks.append(IPv4Interface(entry.address).network)
    own_addresses = []
    for entry in candidates:
        is_in_network = any(_ip(entry) in network for network in networks)
        is_beside = entry.name in names or is_in_network
        if entry in with_network or not is_beside:
            own_addresses.append(entry)
    return own_addresses


@functools.lru_cache(maxsize=256)  # asked many times a round, always for the same few
def _ip(interface: Interface) -> IPv4Address:
    return IPv4Interface(interface.address).ip


def interface_of(address: str, interfaces: Interfaces) -> str:
    """Return the name of the interface that has an address; "" if none has."""
    return next((entry.name for entry in interfaces if str(_ip(entry)) == address), "")

"""Chooses this machine's cluster address, and fills in values from the provider's metadata.

The spec's `address` is the same on all machines, so it is usually a network or an interface, and
may match several addresses. `cluster_address` picks the one at which other machines reach this one
for as long as it runs, or raises. `pinned_address` is applied earlier, when the spec is read: a
node that is in a cluster keeps the address it has there.

Consul, the Swarm and the certificates all store the result, so no change to this module may give a
running node a different address.

Because one spec serves all machines, it can also say `metadata:private` for the address and
`metadata:region` for the datacenter or a label. A machine with such a spec queries the metadata
service once per boot, and caches the answer in paths.METADATA.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Sequence
from dataclasses import replace
from ipaddress import IPv4Address, IPv4Interface, IPv4Network

from nodeagent.core import json_records, paths
from nodeagent.core.errors import HostError, Problem, SpecError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import Droplet, Interface
from nodeagent.machine.protocols import Host
from nodeagent.spec.spec import Spec
from nodeagent.spec.value_types import AUTO_PUBLIC, METADATA_PRIVATE, METADATA_REGION

Interfaces = Sequence[Interface]  # one entry per address, so an interface may appear twice

IPV4 = re.compile(r"\d{1,3}(\.\d{1,3}){3}")
_BRIDGE = re.compile("docker|br-[0-9a-f]{12}$")  # Docker's own names for bridges
# RFC 1918, RFC 6598 (Tailscale and carriers) and RFC 3927. Python's `is_private` does not fit: it
# omits the second range, and includes the ranges reserved for documentation.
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
    """The spec's `address` matches none of this machine's addresses, or more than one.

    The step `identity` blocks on this error. If the address disappears during a cycle, the step
    that was running is retried.
    """

    def __init__(self, cause: str) -> None:
        super().__init__("find", "this node's cluster address", cause)


@frozen_dataclass
class _RecordedAddress:
    """The one field of identity.json that is needed here."""

    address: str = ""


def node_address(spec: Spec, host: Host) -> str:
    """Return this node's cluster address; raises NoAddress.

    The machine's interfaces are read once per round, so all steps of a round get the same address.
    """
    return cluster_address(spec.address, host.network.interfaces())


@functools.lru_cache(maxsize=4)
def cluster_address(spec_address: str, interfaces: tuple[Interface, ...]) -> str:
    """Return the one IPv4 address that the spec's `address` selects, without a prefix length.

    `spec_address` is an address, a network, the name of an interface or `AUTO_PUBLIC`. Raises
    NoAddress with a message that lists the machine's addresses.
    """
    candidates = _matching_addresses(spec_address, interfaces)
    if len(candidates) > 1:
        candidates = _without_bridges(candidates) or candidates
        candidates = _without_floating(candidates)
    # An interface can have one address twice, with different prefix lengths.
    count = len({_ip(entry) for entry in candidates})
    if count == 1:
        return str(_ip(candidates[0]))
    if candidates:
        listed = _format_addresses(candidates)
        raise NoAddress(f"address {spec_address} matches {count} addresses here: {listed}")
    listed = _format_addresses(_without_loopback(interfaces)) or "it has none"
    raise NoAddress(f"address {spec_address} matches none of this machine's: {listed}")


def find_address(spec_address: str, interfaces: tuple[Interface, ...]) -> str:
    """Like `cluster_address`, but return "" instead of raising."""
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


def address_for_any_subnet(address: str) -> str:
    """Return a value for the spec's `address` that also matches other subnets' addresses.

    That is the whole private range of this address, or `AUTO_PUBLIC` if it is in none.
    """
    return str(private_range(address) or AUTO_PUBLIC)


def subnet_containing(address: str, interfaces: Interfaces) -> IPv4Network:
    """Return the subnet of an address that this machine has."""
    entry = next(entry for entry in interfaces if str(_ip(entry)) == address)
    return IPv4Interface(entry.address).network


def _format_addresses(entries: Interfaces) -> str:
    """Return `10.10.0.11 (eth1), 10.20.0.11 (eth2)`."""
    return ", ".join(f"{_ip(entry)} ({entry.name})" for entry in entries)


def pinned_address(
    spec_address: str, interfaces: Interfaces, identity: str | None, *, is_member: bool
) -> str:
    """Return the address recorded for this node if it still applies, else `spec_address`.

    `identity` is the text of paths.IDENTITY, which holds the recorded address.

    The node keeps that address as long as the machine has it and the spec matches it, even if other
    matching addresses appear: keepalived can add floating addresses with the network's prefix
    length. Until the node has been a member, this applies only if all matching addresses are on one
    interface. With two interfaces, the first to come up may be the wrong one: a droplet's anchor
    address looks as private as its address in the VPC.
    """
    record = json_records.parse(_RecordedAddress, identity)
    if record is None:
        return spec_address  # if it is damaged, the step `identity` reports that
    candidates = _matching_addresses(spec_address, interfaces)
    addresses = [str(_ip(entry)) for entry in candidates]
    if record.address not in addresses:
        return spec_address
    names = {entry.name for entry in _without_bridges(candidates)}
    if is_member or len(names) == 1:
        return record.address
    return spec_address


def _matching_addresses(spec_address: str, interfaces: Interfaces) -> Interfaces:
    """Return all addresses that the spec's `address` matches."""
    usable = _without_loopback(interfaces)
    if any(entry.name == spec_address for entry in interfaces):
        return [entry for entry in usable if entry.name == spec_address]
    if spec_address == AUTO_PUBLIC:
        return _without_bridges([entry for entry in usable if is_public(str(_ip(entry)))])
    if not spec_address[0].isdigit():
        return []  # the name of an interface that is not here
    network = IPv4Network(spec_address, strict=False)
    return [entry for entry in usable if _ip(entry) in network]


def _without_loopback(interfaces: Interfaces) -> Interfaces:
    """Leave out 127.0.0.0/8: no other machine reaches it."""
    return [entry for entry in interfaces if not _ip(entry).is_loopback]


def _without_bridges(candidates: Interfaces) -> Interfaces:
    """Leave out Docker's bridges, which other machines cannot reach."""
    return [entry for entry in candidates if not _BRIDGE.match(entry.name)]


def _without_floating(candidates: Interfaces) -> Interfaces:
    """Leave out floating addresses, which move between machines or exist on many of them.

    Such an address is a /32 that accompanies an address with a real network: it is on the same
    interface, within that network, or on lo. A cloud that routes each address separately assigns
    only /32 addresses, and then none is left out.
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
        is_floating = entry.name in names or is_in_network
        if entry in with_network or not is_floating:
            own_addresses.append(entry)
    return own_addresses


@functools.lru_cache(maxsize=256)  # called many times per round, with the same few arguments
def _ip(interface: Interface) -> IPv4Address:
    return IPv4Interface(interface.address).ip


def interface_with_address(address: str, interfaces: Interfaces) -> str:
    """Return the name of the interface that has an address; "" if none has."""
    return next((entry.name for entry in interfaces if str(_ip(entry)) == address), "")


# -- Provider metadata


def fetch_metadata(spec: Spec, host: Host) -> Spec:
    """Return the spec with the provider's metadata filled in, from the cache or from the service.

    Raises HostError if the service cannot be reached, and SpecError if it lacks a needed value.
    """
    if not needs_metadata(spec):
        return spec
    cached_text = host.files.read(paths.METADATA)
    spec = metadata_from_cache(spec, cached_text)
    if not needs_metadata(spec):
        return spec
    droplet = host.metadata.query()
    filled_spec = _fill_placeholders(spec, droplet)
    if needs_metadata(filled_spec):
        problem = Problem(
            file=str(paths.SPEC),
            line=None,
            path="address",
            message=(
                f"found {METADATA_PRIVATE}, and the metadata service names no private network here"
            ),
            hint="create the machine in a VPC, or give an address, a network or an interface",
        )
        raise SpecError((problem,))
    record = json_records.dump(droplet)
    host.files.write(paths.METADATA, record, 0o644)
    return filled_spec


def metadata_from_cache(spec: Spec, text: str | None) -> Spec:
    """Return the spec with the metadata that was cached in this boot, if there is any.

    `text` is that of paths.METADATA. A damaged cache counts as empty, so the service is queried
    again.
    """
    droplet = json_records.parse(Droplet, text)
    return _fill_placeholders(spec, droplet) if droplet else spec


def needs_metadata(spec: Spec) -> bool:
    """Whether the spec has a placeholder for a value from the provider's metadata service."""
    return spec.address == METADATA_PRIVATE or METADATA_REGION in (
        spec.datacenter,
        *(spec.labels or {}).values(),
    )


def _fill_placeholders(spec: Spec, droplet: Droplet) -> Spec:
    """Replace the placeholders; the address placeholder stays if there is no private network."""
    if spec.address == METADATA_PRIVATE and droplet.private_address:
        spec = replace(spec, address=droplet.private_address)
    if spec.datacenter == METADATA_REGION:
        spec = replace(spec, datacenter=droplet.region)
    for name, value in (spec.labels or {}).items():
        if value == METADATA_REGION:
            spec = replace(spec, labels={**(spec.labels or {}), name: droplet.region})
    return spec

"""Chooses a new Swarm's default address pool, which must not overlap this machine's networks."""

from __future__ import annotations

from collections.abc import Sequence
from ipaddress import IPv4Network

from nodeagent.machine.model import Interface

# The Engine's default for a new Swarm's networks is 10.0.0.0/24 and what follows.
_FIRST_DEFAULT_NETWORKS = IPv4Network("10.0.0.0/16")
_OTHER_POOLS = ("10.64.0.0/10", "10.128.0.0/10", "10.192.0.0/10", "192.168.128.0/17")


def free_pool(interfaces: Sequence[Interface]) -> str:
    """Return an address pool that overlaps none of this machine's networks; "" for the default.

    Many providers have their private networks in the Engine's default range, too. Containers would
    then not reach the machines there.
    """
    networks = [_enclosing_network(interface) for interface in interfaces]

    def is_free(pool: IPv4Network) -> bool:
        return not any(pool.overlaps(network) for network in networks)

    if is_free(_FIRST_DEFAULT_NETWORKS):
        return ""
    for pool in _OTHER_POOLS:
        if is_free(IPv4Network(pool)):
            return pool
    return ""


def _enclosing_network(interface: Interface) -> IPv4Network:
    """Return the network around an interface's subnet, which is usually a /16 or larger."""
    address, _, prefix_length = interface.address.partition("/")
    network_length = min(int(prefix_length), 16)
    return IPv4Network(f"{address}/{network_length}", strict=False)

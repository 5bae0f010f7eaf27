"""The kernel's neighbour and FDB tables of an overlay network, and the Swarm's view of it.

For each container on another node, the Engine writes a neighbour entry, which maps its IP address
to a MAC address, and an entry in the forwarding database (FDB), which maps that to its node.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple, Protocol

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import JsonObject


class Neighbour(NamedTuple):
    """A permanent entry of `ip neighbour`."""

    device: int  # the index of the VXLAN interface
    mac: str
    address: str


class FdbEntry(NamedTuple):
    """An entry of `bridge fdb`."""

    device: int
    mac: str
    node: str  # the IP address of the node that has this MAC address


@frozen_dataclass
class OverlayTables:
    """The kernel's tables for one overlay network."""

    neighbours: frozenset[Neighbour] = frozenset()
    fdb_entries: frozenset[FdbEntry] = frozenset()  # the permanent ones
    learned: frozenset[FdbEntry] = frozenset()  # learned from packets; expire after 5 idle minutes


@frozen_dataclass
class OverlayEndpoints:
    """The endpoints of one overlay network, as far as this node's Engine knows them."""

    #: The node of each address; "" for this node, and while two nodes have it because a task moves.
    #: Load balancers, of which each node has one, are not listed, nor are tasks that are not
    #: healthy.
    nodes: Mapping[str, str]
    peers: frozenset[str] = frozenset()  # the nodes that are in the network


class Overlays(Protocol):
    """This node's overlay networks, by the names of their namespaces. Methods raise HostError."""

    def names(self) -> list[str]: ...

    def tables(self, overlay: str, /) -> OverlayTables: ...

    def endpoints(self, overlay: str) -> OverlayEndpoints:
        """Query the Engine, which logs an error for each endpoint that it does not list."""

    def write(self, overlay: str, entry: FdbEntry, /) -> None:
        """Add an FDB entry, replacing any other for its MAC address."""

    def remove(self, overlay: str, entry: FdbEntry, /) -> None: ...

    def wait(self, timeout_s: float, /) -> bool:
        """Wait until the tables may have changed since the last call; False after the timeout."""


def parse_endpoints(network: JsonObject) -> OverlayEndpoints:
    """Parse the response to `GET /networks/ID?verbose=true`."""
    nodes: dict[str, str] = {}
    for service in (network.get("Services") or {}).values():
        for task in service.get("Tasks") or ():
            address = task["EndpointIP"]
            node = (task.get("Info") or {}).get("Host IP", "")
            nodes[address] = node if nodes.get(address, node) == node else ""
    for container in (network.get("Containers") or {}).values():
        nodes[container["IPv4Address"].partition("/")[0]] = ""
    peers = frozenset(peer["IP"] for peer in network.get("Peers") or ())
    return OverlayEndpoints(nodes, peers)

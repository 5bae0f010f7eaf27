"""An overlay network's tables in the kernel, and what the Swarm knows of the same network.

For each container on another node the Engine writes a *neighbour* (its address has this MAC
address) and a *row* of the forwarding table (that MAC address is on this node).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from nodeagent.machine.model import JsonObject
from nodeagent.machine.versions import numbers


class Neighbour(NamedTuple):
    """A permanent entry of `ip neighbour`."""

    device: int  # the index of the VXLAN interface
    mac: str
    address: str


class Row(NamedTuple):
    """An entry of `bridge fdb`."""

    device: int
    mac: str
    node: str  # its address


@dataclass(frozen=True)
class Tables:
    """What the kernel has for one overlay network."""

    neighbours: frozenset[Neighbour] = frozenset()
    rows: frozenset[Row] = frozenset()  # the permanent ones
    learned: frozenset[Row] = frozenset()  # from packets; forgotten after 5 minutes without any


@dataclass(frozen=True)
class Endpoints:
    """What the Swarm knows of one overlay network, as this node's Engine has heard it."""

    #: The node of each address; "" for this node, and while two have it because a task moves.
    #: Load balancers, of which each node has one, are not listed, nor tasks that are not healthy.
    nodes: Mapping[str, str]
    peers: frozenset[str] = frozenset()  # the nodes that are in the network


class Overlays(Protocol):
    """This node's overlay networks, each by the name of its namespace. All raise HostError."""

    def names(self) -> list[str]: ...

    def tables(self, overlay: str, /) -> Tables: ...

    def endpoints(self, overlay: str) -> Endpoints:
        """Ask the Engine, which logs an error for each endpoint that it does not list."""

    def write(self, overlay: str, row: Row, /) -> None:
        """Write a row, in place of any other for its MAC address."""

    def remove(self, overlay: str, row: Row, /) -> None: ...

    def wait(self, timeout_s: float, /) -> bool:
        """Return whether tables may have changed since the last call, as soon as they have."""


def loses_rows(engine_version: str) -> bool:
    """Whether an Engine writes no row where the kernel has learned one in the meantime.

    https://github.com/moby/moby/pull/53663 ends that in 29.9.0. 25.0.13 got the code of 29.0.
    """
    version = numbers(engine_version)[:3]
    return (29,) <= version < (29, 9) or (25, 0, 13) <= version < (25, 1)


def parse_endpoints(network: JsonObject) -> Endpoints:
    """Read an answer to `GET /networks/ID?verbose=true`."""
    nodes: dict[str, str] = {}
    for service in (network.get("Services") or {}).values():
        for task in service.get("Tasks") or ():
            address = task["EndpointIP"]
            node = (task.get("Info") or {}).get("Host IP", "")
            nodes[address] = node if nodes.get(address, node) == node else ""
    for container in (network.get("Containers") or {}).values():
        nodes[container["IPv4Address"].partition("/")[0]] = ""
    peers = frozenset(peer["IP"] for peer in network.get("Peers") or ())
    return Endpoints(nodes, peers)

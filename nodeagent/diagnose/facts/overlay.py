"""Whether containers reach those on other nodes: pings through the overlay networks there are.

The Engine keeps a network namespace for each overlay network, with the tables of who is where. From
these the source learns an address on each other node, and pings it from a namespace of this node
that is in the same network. Nothing is made for it, neither a container nor a network.

Only traffic shows a firewall that drops VXLAN (UDP 4789), or a network that carries smaller packets
than VXLAN sends: all nodes stay ready.
"""

from __future__ import annotations

from ipaddress import IPv4Interface, IPv4Network, ip_address
from typing import NamedTuple

from nodeagent import paths
from nodeagent.diagnose.facts import DEEP_TIMEOUT_S, Context, Source, at_once
from nodeagent.errors import HostError
from nodeagent.machine import json_text
from nodeagent.machine.model import JsonObject
from nodeagent.machine.probe_protocol import Probes

SPACES = "/run/docker/netns"  # the Engine's network namespaces, an overlay network's with a hyphen
MAX_WAYS = 30  # that are tried: each is one node in one network
MAX_DEEP_WAYS = 200
MAX_ENDS = 3  # that are tried on each of them
SMALL = 500  # bytes: what every network carries
SIZES = (1410, 1400, 1350, 1230)  # what VXLAN leaves of the MTUs that clouds and tunnels have
HEADERS = 28  # bytes of IP's and ICMP's


class Way(NamedTuple):
    """How this node gets into an overlay network."""

    space: str  # a namespace of this node that is in the network
    mtu: int  # of the interface there


class End(NamedTuple):
    """A container's address on another node, and how to get there."""

    node: str
    address: str
    way: Way


def _overlay(context: Context) -> JsonObject:
    """Of each node in each network an address, the MTU, and the biggest packet that comes back.

    That is 0 where none does.
    """
    probes = context.probes
    ends = _ends(context) if probes.stat(SPACES) else {}  # which only root may ask
    asked = sorted(ends)[: MAX_DEEP_WAYS if context.is_deep else MAX_WAYS]
    errors: list[HostError] = []

    def reached(name: str) -> JsonObject:
        try:
            return _reached(probes, ends[name][:MAX_ENDS])
        except HostError as error:
            errors.append(error)
            return {}

    results = at_once(reached, asked, DEEP_TIMEOUT_S)
    if errors and context.is_deep:
        raise errors[0]
    if errors:
        return {}  # there is no ping, for one
    return {
        "nodes": [results[name] for name in asked if results.get(name)],
        "left_out": len(ends) - len(asked),
    }


def _ends(context: Context) -> dict[str, list[End]]:
    """Return what is on each other node in each network, by the tables that the Engine keeps."""
    probes = context.probes
    spaces = probes.glob(f"{SPACES}/*")
    overlays = [space for space in spaces if "-" in space]
    entrances = [space for space in spaces if "-" not in space]
    if not context.is_deep and context.mode != "classic":
        entrances = [space for space in entrances if "_" in space]  # ingress_sbox, lb_…
    ways = _ways(probes, entrances) if overlays else {}
    ends: dict[str, list[End]] = {}
    for overlay in overlays:
        nodes = _nodes_by_mac(probes, overlay)
        for neighbour in _inside(probes, overlay, "ip -j neighbour") if nodes else ():
            node = nodes.get(neighbour.get("lladdr", ""))
            for network, way in ways.items():
                if node and ip_address(neighbour["dst"]) in network:
                    end = End(node, neighbour["dst"], way)
                    ends.setdefault(f"{node} {network}", []).append(end)
    return ends


def _nodes_by_mac(probes: Probes, overlay: str) -> dict[str, str]:
    """Return the other nodes of an overlay network by the MAC addresses of their containers."""
    nodes = {}
    for entry in _inside(probes, overlay, "bridge -j fdb"):
        if "dst" in entry:
            nodes[entry["mac"]] = entry["dst"]
    return nodes


def _ways(probes: Probes, spaces: list[str]) -> dict[IPv4Network, Way]:
    """Return a way into each network.

    The last one is taken: ingress_sbox or lb_…, the Engine's own, which has no firewall.
    """
    ways = {}
    for space in spaces:
        if space.endswith("/default"):  # the machine's own
            continue
        for card in _inside(probes, space, "ip -j -4 address"):
            way = Way(space, card["mtu"])
            for address in card["addr_info"]:
                interface = IPv4Interface(f"{address['local']}/{address['prefixlen']}")
                ways[interface.network] = way
    return ways


def _inside(probes: Probes, space: str, command: str) -> list[JsonObject]:
    """Return what iproute2 says in a namespace.

    That is nothing where the namespace is gone, whose file stays a while.
    """
    try:
        printed = probes.run("nsenter", f"--net={space}", *command.split())
    except HostError:
        return []
    return list(json_text.parse(printed or "[]"))


def _reached(probes: Probes, ends: list[End]) -> JsonObject:
    """Return how far packets to a node get; {} if the node itself is off.

    Several ends are tried: one container may be gone, or answer no ping.
    """
    if _comes_back(probes, ends[0], ends[0].way.mtu):
        return _result(ends[0], ends[0].way.mtu)
    if probes.connect(ends[0].node, paths.ENGINE_GOSSIP_PORT, 1.0) != "connected":
        return {}
    for end in ends:
        if _comes_back(probes, end, SMALL):
            return _result(end, _biggest(probes, end))
    return _result(ends[0], 0)


def _biggest(probes: Probes, end: End) -> int:
    """Return the size of the biggest packet that comes back from an end that answers."""
    for size in (end.way.mtu, *(size for size in SIZES if size < end.way.mtu)):
        if _comes_back(probes, end, size):
            return size
    return SMALL


def _result(end: End, size: int) -> JsonObject:
    return {"node": end.node, "address": end.address, "mtu": end.way.mtu, "most": size}


def _comes_back(probes: Probes, end: End, size: int) -> bool:
    """Whether a packet of `size` bytes does; a lost one is sent again.

    Where the kernel has been told of a narrow way, it sends pieces, as it would for any program.
    """
    data_bytes = size - HEADERS
    ping = f"ping -nq -c 1 -i 0.3 -w 1 -M want -s {data_bytes} {end.address} || [ $? = 1 ]"
    inside = f"--net={end.way.space}"
    report = probes.run("nsenter", inside, "sh", "-c", ping, timeout_s=4)
    return ", 0 received" not in report


SOURCES = (Source("swarm.overlay", _overlay, is_slow=True),)

"""The checks of the network between the nodes: its MTU, its routes, and overlapping subnets."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from ipaddress import IPv4Address
from typing import NamedTuple, TypedDict

from nodeagent.core import paths
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import CommandFailed
from nodeagent.core.json_text import nested_object
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.diagnose.engine.facts import daemon_json_options, try_engine_query
from nodeagent.diagnose.judge import BROKEN_WITHOUT_CLUSTER
from nodeagent.diagnose.network.address import (
    BRIDGE_NAMES,
    cluster_address_of,
    cluster_interface,
    is_external_interface,
    parse_network,
)
from nodeagent.diagnose.network.dns import RESOLVER
from nodeagent.diagnose.network.peers import PEERS, peer_addresses
from nodeagent.machine.linux.proc_net import ROUTE_TABLE, parse_routes
from nodeagent.shared.findings import Check, Facts, Finding, failure, post_startup_check, warning
from nodeagent.spec.daemon_json import DRIVER_MTU

# -- MTU

VXLAN_OVERHEAD_BYTES = 50  # what VXLAN adds to each packet of an overlay network
DEFAULT_UNDERLAY_MTU = 1500  # that the Engine assumes without DRIVER_MTU


def check_mtu(facts: Facts) -> Iterator[Finding]:
    """Find an MTU that is too small for overlay networks, so that big responses hang."""
    name, interface = cluster_interface(facts)
    mtu = interface["mtu"] if interface else 0
    sent_bytes = _assumed_underlay_mtu(facts)
    if mtu and name != "lo" and mtu < sent_bytes:
        yield warning(
            cause=f"{name} carries packets of {mtu} bytes, and overlay networks send {sent_bytes}",
            evidence=(
                f"/sys/class/net/{name}/mtu: {mtu}",
                f"{DRIVER_MTU}: {sent_bytes}, by default or in {paths.DAEMON_JSON}",
                overlay_mtu_advice(mtu),
            ),
            explains=("swarm.overlay",),
        )


def _assumed_underlay_mtu(facts: Facts) -> int:
    """Return the MTU that this Engine assumes for the network underneath its overlay networks."""
    engine_config = daemon_json_options(facts)
    try:
        driver_options = engine_config["default-network-opts"]["overlay"]
        return int(driver_options[DRIVER_MTU])
    except (KeyError, TypeError, ValueError):  # absent, or not a number
        return DEFAULT_UNDERLAY_MTU


def overlay_mtu_advice(underlay_mtu: int) -> str:
    """Say how to create an overlay network for an underlay with this MTU."""
    return f"an overlay network fits if it is created with --opt={DRIVER_MTU}={underlay_mtu}"


# -- Routes and overlapping subnets

USE_OTHER_SUBNET = "that network has to be created again, with a --subnet that nothing else uses"
ELSEWHERE = "198.51.100.1"  # reserved for documentation, so only a default route leads there
_DOCKER_DEVICE = re.compile(r" dev (docker0|docker_gwbridge|br-[0-9a-f]{12}|veth[0-9a-f]{7}) ")


class RouteFacts(TypedDict):
    card: str
    network: str
    metric: int
    is_refused: bool


class Routes(TypedDict):
    routes: list[RouteFacts]
    overlays: dict[str, str]
    default_into: str  # Docker's interface that has the default route; earlier bundles lack it


def docker_interface_towards(context: Context, address: str) -> str:
    """Return Docker's interface into which the kernel routes an address, or ""; sends nothing."""
    try:
        answer = context.probes.run("ip", "route", "get", address)
    except CommandFailed:  # there is no route
        return ""
    return "".join(_DOCKER_DEVICE.findall(answer)[:1])


def _routes(context: Context) -> Routes:
    """Return the kernel's main routing table (proc_pid_net(5)) and the overlays' subnets."""
    routes = [
        RouteFacts(
            card=route.interface,
            network=str(route.network),
            metric=route.metric,
            is_refused=route.is_rejected,
        )
        for route in parse_routes(context.read_text(ROUTE_TABLE))
    ]
    return {
        "routes": routes,
        "overlays": _overlay_subnets(context),
        "default_into": docker_interface_towards(context, ELSEWHERE),
    }


def _overlay_subnets(context: Context) -> dict[str, str]:
    """Return the names of overlay networks by subnet, as far as the Engine knows them."""
    names = {}
    for network in try_engine_query(context, "/networks", 0.3, driver=["overlay"]) or ():
        for pool in nested_object(network, "IPAM").get("Config") or ():
            subnet = pool.get("Subnet")
            if subnet:
                names[str(subnet)] = str(network["Name"])
    return names


ROUTES = FactSource("net.routes", _routes, is_slow=True)


def _route_to(facts: Facts, address: str) -> RouteFacts | None:
    """Return the route that a packet takes by the main table; None if there is none."""
    target = IPv4Address(address)
    routes = facts[ROUTES]["routes"]
    matching_routes = [route for route in routes if target in parse_network(route["network"])]
    return min(matching_routes, key=_route_priority, default=None)


def _route_priority(route: RouteFacts) -> tuple[int, int]:
    """Sort routes as the kernel chooses them: the longest prefix, then the lowest metric."""
    network = parse_network(route["network"])
    return -network.prefixlen, route["metric"]


def _check_routes(facts: Facts) -> Iterator[Finding]:
    """Find machines of the cluster without a usable route, and Docker networks that hide routes."""
    if device := facts[ROUTES].get("default_into"):
        yield failure(
            cause=f"the default route leads into Docker's interface {device}",
            evidence=("neither a network manager nor a gateway's subnet may use that interface",),
            look=("ip route show default",),
            explains=("use.names", "use.packages", "host.dns"),
        )
    own_name, _ = cluster_interface(facts)
    asked = facts[PEERS]["asked"]
    for peer in peer_addresses(facts):
        if "connected" in asked.get(peer, {}).values():
            continue
        route = _route_to(facts, peer)
        if route is None:
            evidence = "/proc/net/route: none matches"
            yield _no_route_finding(facts, peer, "this machine has no route", evidence)
            return
        interface = route["card"]
        network = route["network"]
        evidence = f"/proc/net/route: {network} by {interface}"
        if route["is_refused"]:
            yield _no_route_finding(facts, peer, "a route rejects traffic", evidence)
            return
        if interface.startswith(BRIDGE_NAMES) and interface != own_name:
            yield failure(
                cause=f"the route to {peer} leads into Docker's network {interface}, {network}",
                evidence=(evidence, USE_OTHER_SUBNET),
                look=("docker network ls",),
                explains=("host.net.peers", *BROKEN_WITHOUT_CLUSTER),
            )
            return
    yield from _check_overlaps(facts)


def _no_route_finding(facts: Facts, peer: str, problem: str, evidence: str) -> Finding:
    """Return the failure for an unroutable machine. If it is a server, the cluster is cut off."""
    explains: tuple[str, ...] = ("host.net.peers",)
    if peer in facts[PEERS]["servers"]:
        explains += BROKEN_WITHOUT_CLUSTER
    return failure(
        cause=f"{problem} to {peer}, a machine of the cluster",
        evidence=(evidence,),
        look=("ip route",),
        explains=explains,
    )


class DockerNetwork(NamedTuple):
    """A network of Docker's on this machine: a bridge, or an overlay network."""

    name: str
    subnet: str
    hides_routes: bool  # it shadows external routes to the addresses in its subnet


def _check_overlaps(facts: Facts) -> Iterator[Finding]:
    """Find Docker networks that overlap external addresses, which containers then cannot reach."""
    network_routes = _non_default_routes(facts)
    for name, subnet, hides_routes in _docker_networks(facts):
        docker_network = f"Docker's network {name}, {subnet}"
        hidden_route = _overlapping_route(subnet, network_routes) if hides_routes else None
        if hidden_route is not None:
            hidden = f"the route {hidden_route['network']} of {hidden_route['card']}"
            yield _overlap_finding(f"{docker_network}, overlaps {hidden}", name)
            return
        for server in facts[RESOLVER]["answers"]:
            if ":" not in server and _is_any_in([server], subnet):
                yield _overlap_finding(
                    f"the name server {server} lies within {docker_network}", name
                )
                return


def _overlapping_route(subnet: str, routes: Iterable[RouteFacts]) -> RouteFacts | None:
    """Return the first route to other machines that overlaps a subnet."""
    subnet_network = parse_network(subnet)
    for route in routes:
        if is_external_interface(route["card"]) and parse_network(route["network"]).overlaps(
            subnet_network
        ):
            return route
    return None


def _non_default_routes(facts: Facts) -> list[RouteFacts]:
    """Return the routes of the main table, without the default ones."""
    routes = facts[ROUTES]["routes"]
    return [route for route in routes if not route["network"].endswith("/0")]


def _docker_networks(facts: Facts) -> list[DockerNetwork]:
    """Return Docker's networks on this machine.

    A bridge always hides routes. An overlay network hides only its own part of a wider route, so it
    counts only if a machine of the cluster is in that part.
    """
    networks = []
    for route in _non_default_routes(facts):
        interface = route["card"]
        if interface.startswith(BRIDGE_NAMES):
            bridge = DockerNetwork(interface, route["network"], hides_routes=True)
            networks.append(bridge)
    machines = [cluster_address_of(facts), *facts[PEERS]["asked"]]
    overlays = facts[ROUTES]["overlays"]
    for subnet, name in overlays.items():
        has_machine = _is_any_in(machines, subnet)
        networks.append(DockerNetwork(name, subnet, has_machine))
    return networks


def _is_any_in(addresses: Sequence[str], subnet: str) -> bool:
    """Whether one of these IPv4 addresses is in a subnet; "" stands for an unknown address."""
    network = parse_network(subnet)
    known_addresses = filter(None, addresses)
    return any(IPv4Address(address) in network for address in known_addresses)


def _overlap_finding(cause: str, name: str) -> Finding:
    return warning(
        cause=cause,
        evidence=(
            "ip route",
            shell_command("docker", "network", "inspect", name),
            USE_OTHER_SUBNET,
        ),
    )


CHECKS = (
    Check("host.net.mtu", "host", "overlay networks fit into the interface's MTU", check_mtu),
    post_startup_check(
        "host.net.route", "host", "routes lead to the other machines", _check_routes
    ),
)

"""The firewall's rules for a bundle, and the probe of containers' routes on a copy of them.

The routes between other machines and this node's containers are probed in a network namespace.
machine/probes/firewall.py explains why they cannot be probed on the machine itself.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from ipaddress import IPv4Address, IPv4Interface
from typing import TypedDict

from nodeagent.core.errors import HostError
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.diagnose.consul.facts import query_consul
from nodeagent.machine.model import Interface
from nodeagent.machine.probes.protocol import NetworkPath, NetworkSetup
from nodeagent.shared.firewall.rule_sets import NFT_LOADER, rules_by_loader

MAX_LINES = 500  # of a rule set in a bundle: some have thousands of addresses to block
_LEFT_OUT = ("#", "-A FORWARD", "-A DOCKER")


class Firewall(TypedDict):
    """The rules that filter this machine's own traffic, for whoever reads a bundle."""

    iptables: list[str]
    legacy: list[str]  # tables of their own, with the same names; a packet has to pass both
    nft: list[str]
    has_ufw: bool
    has_firewalld: bool


def _firewall(context: Context) -> Firewall:
    rule_sets = context.cached(rules_by_loader)

    def lines(loader: str) -> list[str]:
        listed = rule_sets.get(loader, "").splitlines()
        return [line for line in listed if not line.startswith(_LEFT_OUT)][:MAX_LINES]

    return {
        "iptables": lines("iptables-restore"),
        "legacy": lines("iptables-legacy-restore"),
        "nft": lines(NFT_LOADER),
        "has_ufw": "ENABLED=yes" in context.read_text("/etc/ufw/ufw.conf"),
        "has_firewalld": context.exists("/run/firewalld"),
    }


FIREWALL = FactSource("net.firewall", _firewall)


# -- Routes of containers

MAX_ROUTES = 20  # each blocked route costs a full timeout
# The Engine's DNAT rule: the published address and port, then the container's address and port.
_DNAT_RULE = re.compile(
    r"(?m)^-A DOCKER(?:-INGRESS)? (?:-d (\S+)/32 )?.*-p tcp .*--dport (\d+) "
    r"-j DNAT --to-destination ([\d.]+):(\d+)$"
)


def _interface_for_address(context: Context, address: str) -> Interface | None:
    """Return the interface whose subnet contains an address."""
    for interface in context.addresses:
        if IPv4Address(address) in IPv4Interface(interface.address).network:
            return interface
    return None


def routes_to_probe(
    context: Context, own_address: str, titles: Mapping[str, str]
) -> dict[str, NetworkPath]:
    """Return the routes to probe, by probe name; `titles` names each published port's container."""
    routes = {}
    rules = context.cached(rules_by_loader).get("iptables-restore", "")
    for published_at, port, address, container_port in _DNAT_RULE.findall(rules):
        bridge = _interface_for_address(context, address)
        if bridge is not None and published_at in ("", own_address):
            publisher = titles.get(port, "the Swarm")
            routes[f"port {port} of {publisher}, for other machines"] = NetworkPath(
                bridge.name, address, int(container_port), int(port)
            )
            routes[f"the way out of {bridge.name}"] = NetworkPath(bridge.name, address)
    return routes if own_address != "127.0.0.1" else {}


def probe_routes(
    context: Context, own_address: str, due: Mapping[str, NetworkPath]
) -> dict[str, str]:
    """Return the error of each route, or ""; {} if the firewall's rules cannot be copied."""
    interface = next(
        each for each in context.addresses if each.address.startswith(f"{own_address}/")
    )
    probed = dict(list(due.items())[:MAX_ROUTES])
    used = {route.bridge for route in probed.values()}
    bridges = {each.name: each.address for each in context.addresses if each.name in used}
    settings = ["net/ipv4/ip_forward"]
    settings += [f"net/ipv4/conf/{name}/forwarding" for name in (interface.name, *bridges)]
    network = NetworkSetup(
        interface=interface.name,
        address=interface.address,
        remote_address=_remote_address(context, own_address),
        bridges=bridges,
        settings={name: context.read_text(f"/proc/sys/{name}") for name in settings},
        rules=context.cached(rules_by_loader),
        paths=list(probed.values()),
    )
    try:
        errors = context.probes.probe_paths(network)
    except HostError:  # a rule refers to something that was not copied, such as an ipset(8)
        return {}
    results = {}
    for (name, route), error in zip(probed.items(), errors, strict=True):
        if error:
            results[name] = f"on a copy of the firewall, {_describe_route(network, route)}: {error}"
        else:
            results[name] = _routing_error(context, network, route)
    return results


def _routing_error(context: Context, network: NetworkSetup, route: NetworkPath) -> str:
    """Return the error if the kernel would misroute a route's first packet, else "".

    The kernel is asked because the test namespace has none of the machine's routing tables.
    """
    source, destination = route.address, network.remote_address
    in_interface, out_interface = route.bridge, network.interface
    if route.port:  # inbound
        source, destination = destination, source
        in_interface, out_interface = out_interface, in_interface
    command = ("ip", "route", "get", destination, "from", source, "iif", in_interface)
    try:
        answer = " ".join(context.probes.run(*command).split())
    except HostError as error:
        answer = error.cause
        if "RTNETLINK" not in answer:  # it is not the kernel's answer
            return ""
    return "" if f" dev {out_interface} " in answer else f"{' '.join(command)}: {answer}"


def _describe_route(network: NetworkSetup, route: NetworkPath) -> str:
    if route.port:
        endpoint = f"{route.address}:{route.container_port}"
        return f"from {network.remote_address} to {endpoint} on {route.bridge}"
    return f"from {route.address} to {network.remote_address}"


def _remote_address(context: Context, own_address: str) -> str:
    """Return another node's address; if there is none, a neighbouring address in the subnet."""
    members, _ = query_consul(context, "agent/members", "recovery")
    others = {str(member.get("Addr")) for member in members or ()} - {own_address}
    return min(others, default=str(IPv4Address(int(IPv4Address(own_address)) ^ 2)))

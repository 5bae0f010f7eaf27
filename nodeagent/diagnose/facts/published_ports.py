"""The ways between other machines and this one's containers, and a copy of the network to try on.

machine/adapters/firewall_netns_test.py says why they cannot be tried on the machine itself.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Mapping
from ipaddress import IPv4Address, IPv4Interface

from nodeagent.diagnose.baseline import capture_firewall
from nodeagent.diagnose.facts import Context
from nodeagent.diagnose.facts.consul_cluster import Asker
from nodeagent.errors import HostError
from nodeagent.machine.model import Interface
from nodeagent.machine.probe_protocol import Stage, Way

MAX_WAYS = 20  # each that is closed takes its time-out
# How the Engine passes a port on: the address that it is published at, the port, the container.
_PASSED_ON = re.compile(
    r"(?m)^-A DOCKER(?:-INGRESS)? (?:-d (\S+)/32 )?.*-p tcp .*--dport (\d+) "
    r"-j DNAT --to-destination ([\d.]+):(\d+)$"
)


def _rules(context: Context) -> dict[str, str]:
    """Return all rules for IPv4, by the command that loads them; {} where there is no iptables."""
    run = context.probes.run
    rules = {}
    with contextlib.suppress(HostError):
        for program in capture_firewall.iptables_programs(context.probes):
            if program != "ip6tables":
                rules[f"{program}-restore"] = run(f"{program}-save")
        tables = re.findall(r"(?ms)^table (\S+ \S+) (\{.*?^\})", run("nft", "list", "ruleset"))
        own = [f"table {name} {body}" for name, body in tables if capture_firewall.is_of_nft(name)]
        rules |= {"nft -f -": "\n".join(own)} if own else {}
    return rules


def _interface_of(context: Context, address: str) -> Interface | None:
    """Return the interface in whose network an address is."""
    for interface in context.addresses:
        if IPv4Address(address) in IPv4Interface(interface.address).network:
            return interface
    return None


def ways(context: Context, own_address: str, titles: Mapping[str, str]) -> dict[str, Way]:
    """Return them by the names of their trials; `titles` says whose each published port is."""
    found = {}
    rules = context.once(_rules).get("iptables-restore", "")
    for published_at, port, address, inside in _PASSED_ON.findall(rules):
        bridge = _interface_of(context, address)
        if bridge is not None and published_at in ("", own_address):
            whose = titles.get(port, "the Swarm")
            found[f"port {port} of {whose}, for other machines"] = Way(
                bridge.name, address, int(inside), int(port)
            )
            found[f"the way out of {bridge.name}"] = Way(bridge.name, address)
    return found if own_address != "127.0.0.1" else {}


def rehearse(context: Context, own_address: str, due: Mapping[str, Way]) -> dict[str, str]:
    """Return what is wrong with each way, or ""; nothing where the rules cannot be copied."""
    card = next(each for each in context.addresses if each.address.startswith(f"{own_address}/"))
    tried = dict(list(due.items())[:MAX_WAYS])
    used = {way.bridge for way in tried.values()}
    bridges = {each.name: each.address for each in context.addresses if each.name in used}
    settings = ["net/ipv4/ip_forward"]
    settings += [f"net/ipv4/conf/{name}/forwarding" for name in (card.name, *bridges)]
    stage = Stage(
        card=card.name,
        address=card.address,
        outsider=_outsider(context, own_address),
        bridges=bridges,
        settings={name: context.text(f"/proc/sys/{name}") for name in settings},
        rules=context.once(_rules),
        ways=list(tried.values()),
    )
    try:
        troubles = context.probes.rehearse(stage)
    except HostError:  # a rule needs more than rules, such as a set of ipset(8)
        return {}
    found = {}
    for (name, way), trouble in zip(tried.items(), troubles, strict=True):
        if trouble:
            found[name] = f"on a copy of the firewall, {_ends(stage, way)}: {trouble}"
        else:
            found[name] = _routing_trouble(context, stage, way)
    return found


def _routing_trouble(context: Context, stage: Stage, way: Way) -> str:
    """Ask the kernel where it would send a way's first packet: the copy has none of its routes."""
    goal, source, comes_in, goes_out = stage.outsider, way.address, way.bridge, stage.card
    if way.port:
        goal, source, comes_in, goes_out = source, goal, goes_out, comes_in
    question = ("ip", "route", "get", goal, "from", source, "iif", comes_in)
    try:
        route = " ".join(context.probes.run(*question).split())
    except HostError as error:
        route = error.cause
        if "RTNETLINK" not in route:  # it is not the kernel's answer
            return ""
    return "" if f" dev {goes_out} " in route else f"{' '.join(question)}: {route}"


def _ends(stage: Stage, way: Way) -> str:
    if way.port:
        return f"from {stage.outsider} to {way.address}:{way.inside} on {way.bridge}"
    return f"from {way.address} to {stage.outsider}"


def _outsider(context: Context, own_address: str) -> str:
    """Return the address of another node; of a neighbour in its network, if it is alone."""
    members, _ = Asker(context.probes).ask("agent/members", "recovery")
    others = {str(member.get("Addr")) for member in members or ()} - {own_address}
    return min(others, default=str(IPv4Address(int(IPv4Address(own_address)) ^ 2)))

"""Facts about the network: interfaces, routes, ports, firewall, other machines, name servers.

Each source returns plain JSON, which checks.py, node_reachability.py,
firewall_trace.py and dns_server_checks.py judge. Bundles from other machines hold the same, so a
key that is renamed here is missing there. tests/golden/facts.server.json has the facts of a healthy
server.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import TypedDict, TypeVar, cast

from nodeagent.agent.steps.node import dns
from nodeagent.agent.steps.node.parse_resolv_conf import (
    MAX_SERVERS,
    STUB_SERVERS,
    is_resolved_configured,
    parse_nameservers,
)
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.diagnose.collect import Context, FactSource, parse_json_object, retry_on_timeout
from nodeagent.diagnose.consul.query import query_consul
from nodeagent.diagnose.engine.query import networks_with_driver
from nodeagent.diagnose.network import firewall_rules
from nodeagent.machine.consul import responses as consul_responses
from nodeagent.machine.linux import cgroups
from nodeagent.machine.linux.routes import ROUTE_TABLE, parse_routes
from nodeagent.machine.model import JsonObject
from nodeagent.machine.probes.protocol import Probes
from nodeagent.spec.address import NoAddress, cluster_address

T = TypeVar("T")
ResultsByPort = dict[str, str]  # of one machine, by the port: connected, refused, timeout, …

# The ports whose listeners are reported; docs/security.md has more on the cluster's own ports.
PORTS = (
    53,  # DNS
    123,  # NTP: a time service
    2375,  # the Engine, without TLS
    2376,  # the Engine, with TLS
    2377,  # the Swarm's managers
    4000,  # the managers of a classic Swarm
    4789,  # VXLAN
    7946,  # the gossip of the Engines
    paths.CONSUL_RPC_PORT,  # Consul's servers
    paths.CONSUL_GOSSIP_PORT,  # Consul's gossip
    paths.CONSUL_HTTP_PORT,  # Consul's HTTP
    paths.CONSUL_DNS_PORT,  # Consul's DNS
)
SERF_SNAPSHOT = paths.CONSUL_DATA / "serf/local.snapshot"  # the members that Consul saw last
GOSSIP_PORTS = (paths.CONSUL_GOSSIP_PORT, 7946)  # Consul's and the Engines'
BRIDGE_NAMES = ("docker", "br-")  # the prefixes of Docker's bridges
MAX_PEERS = 12  # machines that are probed
MAX_RULES = 200  # of a chain: some have thousands of addresses to shut out
UPSTREAM_RESOLV_CONF = "/run/systemd/resolve/resolv.conf"  # systemd-resolved's upstream servers
ATF_COM = 0x2  # linux/if_arp.h, ATF_COM: the machine has answered for its address
IPV4 = re.compile(r"[\d.]+")  # as opposed to a name, in the spec's `join`
# iptables-save leaves out a table that nothing has been added to.
UNUSED_FILTER_TABLE = [f":{chain} ACCEPT [0:0]" for chain in ("INPUT", "FORWARD", "OUTPUT")]
NOT_INSTALLED = "No such file"  # in the error of a program that cannot be run
IPTABLES_TABLES = ("filter", "nat", "mangle")  # of nftables, which iptables-nft keeps there


class InterfaceFacts(TypedDict):
    """A network interface."""

    addresses: list[str]  # `10.0.0.1/16`
    mtu: int
    is_up: bool
    state: str  # its operstate


class NetworkInterfaces(TypedDict):
    cards: dict[str, InterfaceFacts]
    address: str  # this node's address in the cluster
    problem: str  # why it has none: the spec's `address` matches several here, or none


def _interfaces(context: Context) -> NetworkInterfaces:
    interfaces = {}
    for name, interface in context.probes.interfaces().items():
        state = context.probes.read(f"/sys/class/net/{name}/operstate") or "unknown"
        interfaces[name] = cast(InterfaceFacts, {**interface, "state": state.strip()})
    address, problem = _own_address(context)
    return {"cards": interfaces, "address": address, "problem": problem}


def interface_addresses(interfaces: NetworkInterfaces | None) -> list[str]:
    """Return the addresses of all interfaces, without prefix lengths."""
    listed = (
        [interface["addresses"] for interface in interfaces["cards"].values()] if interfaces else []
    )
    return [address.partition("/")[0] for address in itertools.chain(*listed)]


def _own_address(context: Context) -> tuple[str, str]:
    """Return this node's cluster address and "", or "" and why it has none."""
    if context.spec is None:
        return "", ""
    try:
        address = cluster_address(context.spec.address, context.addresses)
    except NoAddress as error:
        return "", error.cause
    return address, ""


class Route(TypedDict):
    card: str
    network: str
    metric: int
    is_refused: bool


class Routes(TypedDict):
    routes: list[Route]
    overlays: dict[str, str]


def _routes(context: Context) -> Routes:
    """Return the kernel's main routing table (proc_pid_net(5)) and the overlays' subnets."""
    routes = [
        Route(
            card=route.interface,
            network=str(route.network),
            metric=route.metric,
            is_refused=route.is_rejected,
        )
        for route in parse_routes(context.read_text(ROUTE_TABLE))
    ]
    return {"routes": routes, "overlays": _overlay_subnets(context)}


def _overlay_subnets(context: Context) -> dict[str, str]:
    """Return the names of overlay networks by subnet, as far as the Engine knows them."""
    names = {}
    for network in networks_with_driver(context, "overlay", timeout_s=0.3) or ():
        address_management = network.get("IPAM") or {}
        for pool in address_management.get("Config") or ():
            subnet = pool.get("Subnet")
            if subnet:
                names[str(subnet)] = str(network["Name"])
    return names


class PortListener(TypedDict):
    protocol: str
    address: str
    port: int
    program: str
    pid: int  # 0 if that is not known
    unit: str


def _port_listeners(context: Context) -> list[PortListener]:
    """Return the listeners on the ports that this node needs, each with its unit."""
    listeners = []
    for listener in context.probes.listeners():
        if listener["port"] in PORTS:
            unit = cgroups.own_service(context.read_text(f"/proc/{listener['pid']}/cgroup"))
            listeners.append(cast(PortListener, {**listener, "unit": unit}))
    return listeners


class Firewall(TypedDict):
    iptables: list[str]
    legacy: list[str]  # tables of their own, with the same names; a packet has to pass both
    nft: list[JsonObject]
    has_ufw: bool
    has_firewalld: bool


def _firewall(context: Context) -> Firewall:
    """Return the iptables and nftables rules that filter this machine's own traffic."""
    ufw_settings = context.read_text("/etc/ufw/ufw.conf")
    has_legacy = "filter" in context.read_text(firewall_rules.LEGACY_TABLES).split()
    return {
        "iptables": _iptables_rules(context, "iptables"),
        "legacy": _iptables_rules(context, "iptables-legacy") if has_legacy else [],
        "nft": _limit_per_chain(_nft_objects(context), _nft_chain),
        "has_ufw": "ENABLED=yes" in ufw_settings,
        "has_firewalld": context.exists("/run/firewalld"),
    }


def _iptables_rules(context: Context, program: str) -> list[str]:
    """Return the chains and rules for the machine's own traffic, as iptables-save prints them."""
    try:
        lines = firewall_rules.iptables_tables(context, program).get("filter", UNUSED_FILTER_TABLE)
    except HostError as error:
        if NOT_INSTALLED in error.cause:
            return []
        raise
    of_host = [line for line in lines if not line.startswith(("-A FORWARD", "-A DOCKER"))]
    return _limit_per_chain(of_host, _iptables_chain)


def _nft_objects(context: Context) -> list[JsonObject]:
    """Return the chains and rules that iptables-save does not print, as nft lists them."""
    try:
        ruleset = context.output("nft", "-j", "list", "ruleset")
    except HostError as error:
        if NOT_INSTALLED in error.cause:
            return []
        raise
    nft_objects = parse_json_object(ruleset).get("nftables", [])
    return [nft_object for nft_object in nft_objects if _is_only_in_nft(nft_object)]


def _limit_per_chain(rules: Iterable[T], chain_of: Callable[[T], str]) -> list[T]:
    """Return the first MAX_RULES of each chain."""
    chains: dict[str, list[T]] = {}
    for rule in rules:
        name = chain_of(rule)
        rules_of_chain = chains.setdefault(name, [])
        if len(rules_of_chain) < MAX_RULES:
            rules_of_chain.append(rule)
    return list(itertools.chain.from_iterable(chains.values()))


def _iptables_chain(line: str) -> str:
    """Return `-A INPUT` of a rule of that chain, and `:INPUT DROP` of the chain itself."""
    words = line.split()
    return " ".join(words[:2])


def nft_chain_or_rule(nft_object: JsonObject) -> JsonObject:
    """Return the chain or the rule in an object of libnftables-json(5); {} if it has neither."""
    for kind in ("chain", "rule"):
        chain_or_rule: JsonObject = nft_object.get(kind) or {}
        if chain_or_rule:
            return chain_or_rule
    return {}


def _is_only_in_nft(nft_object: JsonObject) -> bool:
    """Whether it is an IPv4 chain or rule, and in none of iptables' own tables."""
    chain_or_rule = nft_chain_or_rule(nft_object)
    family = chain_or_rule.get("family")
    if family == "ip":
        return chain_or_rule.get("table") not in IPTABLES_TABLES
    return family == "inet" and chain_or_rule.get("table") not in paths.PORTS_TABLES


def _nft_chain(nft_object: JsonObject) -> str:
    """Return a key that is the same for all rules of one chain."""
    chain_or_rule = nft_chain_or_rule(nft_object)
    common_keys = ("family", "table", "chain", "name")
    values = [chain_or_rule.get(key) for key in common_keys]
    return str(values)


class Peers(TypedDict):
    """What the other machines of the cluster answer: servers that the spec names, and members."""

    servers: list[str]
    asked: dict[str, ResultsByPort]  # on Consul's and Swarm's ports, by address
    engines: dict[str, str]  # on the port of the Engines' gossip
    failed: list[str]  # members that Consul reports as failed; they are not probed
    joins_by_name: bool
    neighbours: dict[str, bool]


def _probe_peers(context: Context) -> Peers:
    own_address, _ = _own_address(context)
    join = context.spec.join if context.spec else ()
    other_servers = [server for server in join if server != own_address]
    servers = [server for server in other_servers if IPV4.fullmatch(server)]
    machines = [*servers]
    alive_members, failed_members = _member_addresses(context)
    for member in alive_members:
        if member not in (own_address, *servers):
            machines.append(member)

    server_ports = [paths.CONSUL_RPC_PORT]
    if context.mode == "native":
        server_ports.append(2377)
    probed_machines = machines[:MAX_PEERS]
    endpoints = [
        *itertools.product(probed_machines, GOSSIP_PORTS),
        *itertools.product(servers, server_ports),
    ]
    answers = _probe_concurrently(
        lambda endpoint: retry_on_timeout(context.probes.connect, *endpoint), endpoints
    )
    results: dict[str, ResultsByPort] = {}
    for (address, port), answer in answers.items():
        results.setdefault(address, {})[str(port)] = answer

    engines = {}
    for address, answer_by_port in results.items():
        engines[address] = answer_by_port.pop("7946", "")
    return {
        "servers": servers,
        "engines": engines,
        "asked": results,
        "failed": [member for member in failed_members if member not in (own_address, *results)],
        "joins_by_name": len(servers) < len(other_servers),
        "neighbours": _neighbours(context),
    }


def _member_addresses(context: Context) -> tuple[list[str], list[str]]:
    """Return the addresses of Consul's members that are alive, and of those that have failed.

    While Consul is down they come from its serf snapshot, which can be minutes old: the line that
    Consul appended last is buffered until the next one.
    """
    members, _ = query_consul(context, "agent/members", "recovery")
    if members is None:
        return _members_in_serf_snapshot(context), []
    by_status: dict[str, list[str]] = {"alive": [], "failed": []}
    for entry in members:
        addresses = by_status.setdefault(consul_responses.member_status(entry), [])
        addresses.append(entry["Addr"])
    return by_status["alive"], by_status["failed"]


def _members_in_serf_snapshot(context: Context) -> list[str]:
    """Return those that were alive, by serf's lines `alive: NAME IP:PORT`, `not-alive: NAME`."""
    addresses: dict[str, str] = {}
    for line in context.read_text(SERF_SNAPSHOT).splitlines():
        event, _, member = line.partition(": ")
        name, _, endpoint = member.partition(" ")
        address, _, _port = endpoint.rpartition(":")
        if event == "alive":
            addresses[name] = address
        elif event == "not-alive":
            addresses.pop(name, None)
    different_addresses = dict.fromkeys(addresses.values())
    return list(different_addresses)


def _probe_concurrently(probe: Callable[[T], str], targets: Sequence[T]) -> dict[T, str]:
    """Call a probe for each target concurrently, and wait for all results."""
    if not targets:
        return {}
    with ThreadPoolExecutor(len(targets)) as pool:
        results = pool.map(probe, targets)
        return dict(zip(targets, results, strict=True))


def _neighbours(context: Context) -> dict[str, bool]:
    """Return whether each address in the ARP table has been resolved, proc_pid_net(5)."""
    neighbours = {}
    lines = context.read_text("/proc/net/arp").splitlines()
    for line in lines[1:]:  # after the heading
        address, _, flags, *_ = line.split()
        is_complete = int(flags, 16) & ATF_COM
        neighbours[address] = bool(is_complete)
    return neighbours


class ResolverFacts(TypedDict):
    """The name servers that this machine uses, and whether they answer."""

    has_file: bool  # resolv.conf
    is_dangling: bool
    servers: list[str]  # those in resolv.conf
    is_resolved: bool  # programs ask systemd-resolved
    # The owner's servers, also those behind systemd-resolved: `answers`, or what came instead.
    answers: dict[str, str]


def _resolver_facts(context: Context) -> ResolverFacts:
    probes = context.probes
    resolv_conf = probes.read(str(dns.RESOLV_CONF))
    servers = parse_nameservers(resolv_conf)
    is_resolved = is_resolved_configured(
        has_stub=context.exists(dns.STUB_RESOLV_CONF),
        resolv_conf=resolv_conf,
        nsswitch=probes.read(str(dns.NSSWITCH)),
    )
    upstreams = servers
    if is_resolved:
        upstreams = parse_nameservers(probes.read(UPSTREAM_RESOLV_CONF))
    return {
        "has_file": resolv_conf is not None,
        "is_dangling": resolv_conf is None and bool(probes.glob(str(dns.RESOLV_CONF))),
        "servers": list(servers),
        "is_resolved": is_resolved,
        "answers": _probe_concurrently(
            partial(_probe_dns_server, probes), _servers_to_query(upstreams)
        ),
    }


def _servers_to_query(servers: Iterable[str]) -> list[str]:
    """Return the owner's name servers to query, at most as many as the resolver uses.

    One with a zone (`fe80::1%eth0`) is left out: it can only be reached through its interface.
    """
    not_owners = (dns.ADDRESS, *STUB_SERVERS)
    owners_servers = [server for server in servers if server not in not_owners]
    without_zone = [server for server in owners_servers if "%" not in server]
    return without_zone[:MAX_SERVERS]


def _probe_dns_server(probes: Probes, server: str) -> str:
    """Query the root's NS records; return `answers` for any response, else why there was none."""
    answer = retry_on_timeout(probes.query_dns, server, 53, ".", "NS")
    if answer in ("timeout", "refused", "unreachable") or answer.startswith("[Errno"):
        return answer
    return "answers"


INTERFACES = FactSource("net.cards", _interfaces)
ROUTES = FactSource("net.routes", _routes)
LISTENERS = FactSource("net.ports", _port_listeners)
FIREWALL = FactSource("net.firewall", _firewall)
PEERS = FactSource("net.peers", _probe_peers)
RESOLVER = FactSource("net.dns", _resolver_facts)
SOURCES = (INTERFACES, ROUTES, LISTENERS, FIREWALL, PEERS, RESOLVER)

"""Checks that no rule of this machine's firewall drops what the cluster needs."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial
from ipaddress import IPv4Network

from nodeagent.agent.steps import dns
from nodeagent.core import port_numbers
from nodeagent.diagnose.common_facts import MODE, SPEC
from nodeagent.diagnose.engine.daemon_json.read_file import OPTIONS_FILE, options_in
from nodeagent.diagnose.engine.findings import Commands
from nodeagent.diagnose.network.cluster_address import (
    INTERFACES,
    cluster_address_of,
    cluster_interface,
    parse_network,
    without_prefix,
)
from nodeagent.diagnose.network.firewall.parse_iptables import iptables_program_for
from nodeagent.diagnose.network.firewall.read_rules import FIREWALL, Firewall
from nodeagent.diagnose.network.firewall.rule_conditions import Packet, Tables
from nodeagent.diagnose.network.firewall.trace_packet import find_dropping_rule, parse_firewall
from nodeagent.diagnose.network.node_reachability import peer_addresses
from nodeagent.diagnose.run_checks_and_find_cause import BROKEN_WITHOUT_CLUSTER
from nodeagent.shared.findings import Check, Facts, Finding, failure

Port = tuple[str, int]  # tcp | udp, and the number
# The ports that every node listens on for the others.
COMMON_INBOUND_PORTS: tuple[Port, ...] = (
    ("tcp", port_numbers.CONSUL_GOSSIP_PORT),
    ("udp", port_numbers.CONSUL_GOSSIP_PORT),
    ("tcp", port_numbers.ENGINE_GOSSIP_PORT),
    ("udp", port_numbers.ENGINE_GOSSIP_PORT),
)
# The ports that every node connects to, above all on servers.
OUTBOUND_PORTS: tuple[Port, ...] = (
    ("tcp", port_numbers.CONSUL_GOSSIP_PORT),
    ("udp", port_numbers.CONSUL_GOSSIP_PORT),
    ("tcp", port_numbers.CONSUL_RPC_PORT),
    ("tcp", port_numbers.SWARM_MANAGER_PORT),
)

# By a port such as `tcp 8301`: a packet that is dropped, and the rule that drops it.
DroppedPackets = dict[str, tuple[Packet, str]]


def _inbound_ports(facts: Facts) -> list[Port]:
    """Return the ports by which other machines of the cluster reach this one."""
    is_native = facts.known(MODE) == "native"
    is_server = facts.known_object(SPEC).get("role") == "server"
    ports = [*COMMON_INBOUND_PORTS]
    if is_server:
        ports.append(("tcp", port_numbers.CONSUL_RPC_PORT))
    if is_native:
        ports.append(("udp", port_numbers.VXLAN_PORT))
    else:
        ports.append(("tcp", port_numbers.ENGINE_PORT))
    if is_server and is_native:
        ports.append(("tcp", port_numbers.SWARM_MANAGER_PORT))
    return ports


def _check_firewall(facts: Facts) -> Iterator[Finding]:
    """Trace each packet that the cluster needs through the local firewall, and report drops.

    If the node knows no other machine yet, the first address of its network stands in for one, and
    a drop is only a note.
    """
    firewall = facts[FIREWALL]
    own_address = cluster_address_of(facts)
    interface, _ = cluster_interface(facts)
    known_peers = peer_addresses(facts)
    if not own_address or not interface:
        return
    network = _cluster_network(facts, interface)
    first_address = str(network[1])
    packets_in = []
    packets_out = []
    for peer in known_peers or [first_address]:
        for protocol, port in _inbound_ports(facts):
            packets_in.append(Packet(protocol, port, peer, own_address, interface))
        for protocol, port in OUTBOUND_PORTS:
            packets_out.append(
                Packet(protocol, port, own_address, peer, interface, is_inbound=False)
            )
    tables = parse_firewall(firewall)
    make_finding = partial(
        Finding,
        severity="fail" if known_peers else "info",
        explains=("host.net.peers", *BROKEN_WITHOUT_CLUSTER) if known_peers else (),
    )

    dropped_in = _dropped_packets(tables, packets_in)
    if dropped_in:
        packet, _ = next(iter(dropped_in.values()))
        yield make_finding(
            cause=f"the firewall here drops {', '.join(dropped_in)} from {packet.source}",
            evidence=_dropping_rules(dropped_in),
            fix=_allow_inbound_commands(firewall, dropped_in, network),
        )
    dropped_out = _dropped_packets(tables, packets_out)
    if dropped_out:
        packet, _ = next(iter(dropped_out.values()))
        yield make_finding(
            cause=f"the firewall here drops {', '.join(dropped_out)} to {packet.destination}",
            evidence=_dropping_rules(dropped_out),
            fix=_iptables_allow_commands("OUTPUT -d", dropped_out, network),
        )
    yield from _check_container_dns(facts, tables)


def _dropped_packets(tables: Tables, packets: Iterable[Packet]) -> DroppedPackets:
    """Return one packet for each port; of several machines' the last."""
    dropped_packets: DroppedPackets = {}
    for packet in packets:
        rule = find_dropping_rule(tables, packet)
        if rule:
            port = f"{packet.protocol} {packet.port}"
            dropped_packets[port] = (packet, rule)
    return dropped_packets


def _dropping_rules(dropped_packets: DroppedPackets) -> tuple[str, ...]:
    """Return the first three distinct rules that drop these packets."""
    rules = [rule for _, rule in dropped_packets.values()]
    different_rules = dict.fromkeys(rules)
    return tuple(different_rules)[:3]


def _cluster_network(facts: Facts, interface: str) -> IPv4Network:
    """Return the network of the cluster address, which is on this interface."""
    own_address = cluster_address_of(facts)
    for address in facts[INTERFACES]["cards"][interface]["addresses"]:
        has_network = not address.endswith("/32")
        if has_network and without_prefix(address) == own_address:
            return parse_network(address)
    # The provider routes each address by itself (/32). Assume that the other machines are near.
    return parse_network(f"{own_address}/24")


def _check_container_dns(facts: Facts, tables: Tables) -> Iterator[Finding]:
    """Find a firewall that drops containers' DNS queries to this machine as external traffic."""
    bridge = facts[INTERFACES]["cards"].get("docker0")
    if not bridge or not bridge["addresses"]:
        return
    network = parse_network(bridge["addresses"][0])
    if network.prefixlen > 30:
        return  # it has no address for a container
    container = str(network[-2])  # the last address that one can have
    query = Packet("udp", 53, container, dns.ADDRESS, "docker0")
    rule = find_dropping_rule(tables, query)
    engine_options = options_in(facts.known(OPTIONS_FILE))
    if not rule or dns.ADDRESS not in engine_options.get("dns", ()):
        return
    allow = f"{iptables_program_for([rule])} -I INPUT -d {dns.ADDRESS} -p udp --dport 53 -j ACCEPT"
    if facts[FIREWALL]["has_ufw"]:
        allow = f"ufw allow to {dns.ADDRESS} port 53"
    yield failure(
        cause=f"the firewall here drops containers' DNS queries (to {dns.ADDRESS})",
        evidence=(rule,),
        fix=(allow,),
    )


def _allow_inbound_commands(
    firewall: Firewall, ports: DroppedPackets, network: IPv4Network
) -> Commands:
    """Return the commands that allow packets to `ports`, for the tool that manages the firewall."""
    if firewall["has_ufw"]:
        return tuple(
            f"ufw allow proto {protocol} from {network} to any port {numbers}"
            for protocol, numbers in _ports_by_protocol(ports).items()
        )
    if firewall["has_firewalld"]:
        trust = f"--zone=trusted --add-source={network}"  # a reload would flush others' rules
        return (f"firewall-cmd {trust}", f"firewall-cmd --permanent {trust}")
    return _iptables_allow_commands("INPUT -s", ports, network)


def _iptables_allow_commands(
    direction: str, ports: DroppedPackets, network: IPv4Network
) -> Commands:
    """Return iptables commands that allow `ports`; `direction` is `INPUT -s` or `OUTPUT -d`."""
    insert = f"{iptables_program_for(_dropping_rules(ports))} -I {direction} {network}"
    return tuple(
        f"{insert} -p {protocol} -m multiport --dports {numbers} -j ACCEPT"
        for protocol, numbers in _ports_by_protocol(ports).items()
    )


def _ports_by_protocol(ports: Iterable[str]) -> dict[str, str]:
    """Return `{"tcp": "8301,8300"}` for `tcp 8301` and `tcp 8300`."""
    numbers: dict[str, str] = {}
    for port in ports:
        protocol, _, number = port.partition(" ")
        if protocol in numbers:
            numbers[protocol] += f",{number}"
        else:
            numbers[protocol] = number
    return numbers


CHECKS = (
    Check(
        "host.net.firewall", "host", "no local rule drops what the cluster needs", _check_firewall
    ),
)

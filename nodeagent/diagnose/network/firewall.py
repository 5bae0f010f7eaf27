"""Checks that no rule of this machine's firewall drops what the cluster needs."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from ipaddress import IPv4Address, IPv4Network
from typing import Any

from nodeagent.agent.steps import dns
from nodeagent.core import port_numbers
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.diagnose.collect import MODE, SPEC
from nodeagent.diagnose.engine.facts import OPTIONS_FILE, Commands, options_in
from nodeagent.diagnose.judge import BROKEN_WITHOUT_CLUSTER
from nodeagent.diagnose.network.address import (
    INTERFACES,
    cluster_address_of,
    cluster_interface,
    parse_network,
    without_prefix,
)
from nodeagent.diagnose.network.peers import peer_addresses
from nodeagent.diagnose.network.rules import FIREWALL, MAX_RULES, Firewall, nft_chain_or_rule
from nodeagent.machine.model import JsonObject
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


@frozen_dataclass
class Packet:
    """The first packet of a connection, inbound or outbound."""

    protocol: str  # tcp | udp
    port: int  # of the destination
    source: str
    destination: str
    interface: str  # by which it arrives or leaves
    is_inbound: bool = True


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
    allow = f"{_iptables_program_for([rule])} -I INPUT -d {dns.ADDRESS} -p udp --dport 53 -j ACCEPT"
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
    insert = f"{_iptables_program_for(_dropping_rules(ports))} -I {direction} {network}"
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


# -- Traces a packet through the rules of iptables and nftables, to find the one that drops it.
#
# Only the conditions in IPTABLES_OPTIONS and NFT_SELECTORS are understood. A rule with any other
# condition is assumed to possibly accept a packet, and never to drop one. So a firewall that works
# is never reported, but one that drops by such a rule is missed.

MAX_DEPTH = 20  # of jumps between chains, which may form a loop


Decision = tuple[str, str]  # accept | drop, with the text of the rule that drops
ACCEPTED: Decision = ("accept", "")
UNDECIDED: Decision = ("", "")  # the end of the chain was reached, so the calling chain continues


def parse_firewall(firewall: Firewall) -> Tables:
    """Parse the fact `net.firewall`, once for any number of packets."""
    iptables = _parse_iptables(firewall["iptables"])
    iptables_hooks = {"INPUT": "input", "OUTPUT": "output"}
    nftables = _parse_nftables(firewall["nft"])
    legacy = _parse_legacy_iptables(firewall.get("legacy", ()))  # not in an older release's bundle
    return [(iptables, iptables_hooks), legacy, nftables]


def find_dropping_rule(tables: Tables, packet: Packet) -> str:
    """Return the rule or policy that drops the packet; "" if none certainly does."""
    packets_hook = "input" if packet.is_inbound else "output"
    for chains, hooks in tables:
        trace = _Trace(chains, packet)
        for name, hook in hooks.items():
            if hook != packets_hook or name not in chains:
                continue
            verdict, rule = trace.run_chain(name)
            if verdict == "drop":
                return rule
            if not verdict and chains[name].policy == "drop":
                return f"policy of {name}: drop"
    return ""


@frozen_dataclass
class _Trace:
    """The path of one packet through the chains of a firewall."""

    chains: ChainsByName
    packet: Packet

    def run_chain(self, name: str, depth: int = 0) -> Decision:
        """Return the decision of a chain and those it jumps to; `depth` counts the jumps so far."""
        if name not in self.chains or depth >= MAX_DEPTH:
            return UNDECIDED
        rules = self.chains[name].rules
        for rule in rules:
            if not rule.verdict or not rule.matches(self.packet):
                continue
            decision = self._apply_rule(rule, depth)
            if decision is not None:
                return decision
        if len(rules) >= MAX_RULES:
            return ACCEPTED  # possibly, because the rest of the chain was not collected
        return UNDECIDED

    def _apply_rule(self, rule: FirewallRule, depth: int) -> Decision | None:
        """Return the decision of a rule that matches the packet; None to go on to the next rule."""
        if rule.verdict in ("jump", "goto"):
            return self._follow_jump(rule, depth)
        if rule.verdict == "drop":
            return ("drop", rule.text) if rule.is_understood else None
        if rule.verdict == "return" and rule.is_understood:
            return UNDECIDED
        return ACCEPTED

    def _follow_jump(self, rule: FirewallRule, depth: int) -> Decision | None:
        """Return the decision of a rule's target chain; None to go on to the next rule."""
        decision = self.run_chain(rule.target, depth + 1)
        if decision == ACCEPTED:
            return ACCEPTED
        if not rule.is_understood:
            return None  # the packet may not go there at all
        if decision == UNDECIDED and rule.verdict == "jump":
            return None  # a jump returns to this chain, a goto does not
        return decision


# -- Parses the output of iptables-save into chains of rules.

IPTABLES_LEGACY = "iptables-legacy"


# By iptables' targets. All others are the names of chains.
VERDICTS = {
    "ACCEPT": "accept",
    "DROP": "drop",
    "REJECT": "drop",
    "RETURN": "return",
    # These log or mark a packet, and the next rule follows.
    "LOG": "",
    "NFLOG": "",
    "ULOG": "",
    "MARK": "",
    "CONNMARK": "",
    "TRACE": "",
    "SET": "",
    "AUDIT": "",
}


def _parse_legacy_iptables(lines: Iterable[str]) -> Table:
    """Parse the legacy tables, which apply in addition to those of `iptables`.

    Their rules and built-in chains are prefixed with the program's name, so a finding shows where
    the drop is.
    """
    chains = _parse_iptables(lines)
    for chain in chains.values():
        for rule in chain.rules:
            rule.text = f"{IPTABLES_LEGACY} {rule.text}"
    hooks = {}
    for name in ("INPUT", "OUTPUT"):
        chains[f"{IPTABLES_LEGACY} {name}"] = chains.pop(name, Chain())
        hooks[f"{IPTABLES_LEGACY} {name}"] = name.lower()
    return chains, hooks


def _iptables_program_for(rules: Iterable[str]) -> str:
    """Return `iptables` or `iptables-legacy`, for rules as `find_dropping_rule` returns them."""
    return IPTABLES_LEGACY if all(IPTABLES_LEGACY in rule for rule in rules) else "iptables"


def _parse_iptables(lines: Iterable[str]) -> ChainsByName:
    """Read what iptables-save prints: `:CHAIN POLICY` and `-A CHAIN …`."""
    chains: ChainsByName = {}
    for line in lines:
        if line.startswith(":"):
            name, policy, *_ = line[1:].split()
            chain = chains.setdefault(name, Chain())
            chain.policy = VERDICTS.get(policy, "")
        elif line.startswith("-A "):
            try:
                _, name, *arguments = shlex.split(line)
            except ValueError:  # a quotation that does not end
                continue
            rule = _parse_iptables_rule(line, arguments)
            chain = chains.setdefault(name, Chain())
            chain.rules.append(rule)
    return chains


def _parse_iptables_rule(text: str, arguments: list[str]) -> FirewallRule:
    """Read a rule's options: `-s 10.10.0.0/16 ! -p tcp -j DROP`."""
    rule = FirewallRule(text)
    unread = iter(arguments)
    is_negated = False
    for option in unread:
        if option == "!":
            is_negated = True
            continue
        if option in ("-j", "-g"):
            rule.target = next(unread, "")
            to_chain = "jump" if option == "-j" else "goto"
            rule.verdict = VERDICTS.get(rule.target, to_chain)
            break  # what follows is the target's
        if option in ("-m", "--comment"):
            next(unread, "")
        elif option in IPTABLES_OPTIONS:
            value = next(unread, "")
            condition = IPTABLES_OPTIONS[option](value)
            if is_negated:
                condition = _negated(condition)
            rule.conditions.append(condition)
        elif option == "--syn" and is_negated:  # a traced packet always begins a connection
            rule.conditions.append(lambda _packet: False)
        elif option == "--syn":
            rule.conditions.append(lambda packet: packet.protocol == "tcp")
        elif option.startswith("-"):
            rule.is_understood = False
        is_negated = False
    return rule


# -- Parses the JSON of `nft list ruleset` into chains of rules.


def _parse_nftables(objects: Iterable[JsonObject]) -> Table:
    """Read the objects of libnftables-json(5). A chain is named `FAMILY TABLE CHAIN` here."""
    chains: ChainsByName = {}
    hooks: Hooks = {}
    for nft_object in objects:
        attributes = nft_chain_or_rule(nft_object)
        table = f"{attributes.get('family')} {attributes.get('table')}"
        if "chain" in nft_object:
            name = f"{table} {attributes['name']}"
            chain = chains.setdefault(name, Chain())
            chain.policy = str(attributes.get("policy", ""))
            if attributes.get("type") == "filter" and attributes.get("hook"):
                hooks[name] = str(attributes["hook"])
        elif attributes:
            name = f"{table} {attributes['chain']}"
            expressions = attributes.get("expr") or ()
            rule = _parse_nft_rule(name, table, expressions)
            chain = chains.setdefault(name, Chain())
            chain.rules.append(rule)
    return chains, hooks


def _parse_nft_rule(name: str, table: str, expressions: Iterable[JsonObject]) -> FirewallRule:
    """Read a rule's expressions, each an object with one key: `{"accept": null}`."""
    rule = FirewallRule(f"nft rule of {name}")
    for expression in expressions:
        kind, value = next(iter(expression.items()))
        if kind == "match":
            condition = _parse_nft_match(value)
            if condition is None:
                rule.is_understood = False
            else:
                rule.conditions.append(condition)
        elif kind in ("accept", "drop", "return"):
            rule.verdict = kind
        elif kind == "reject":
            rule.verdict = "drop"
        elif kind in ("jump", "goto"):
            rule.verdict = kind
            rule.target = f"{table} {value['target']}"
        elif kind == "vmap":
            # A verdict map may accept the packet. One that is keyed by the connection's state only
            # decides on packets that are not the first.
            map_key = value.get("key") or {}
            if "ct" not in map_key:
                rule.verdict = "accept"
                rule.is_understood = False
        elif kind not in ("counter", "log"):
            rule.is_understood = False
    return rule


def _parse_nft_match(comparison: JsonObject) -> Condition | None:
    """Return the condition that a comparison makes; None if it is not known here."""
    left = dict(comparison["left"])
    kind, selector = next(iter(left.items()), ("", {}))
    if not isinstance(selector, dict):
        return None
    selected = selector.get("key") or selector.get("field")
    key = (kind, selected)
    text = ",".join(_nft_values(comparison["right"]))
    if key not in NFT_SELECTORS or "?" in text:
        return None
    condition = NFT_SELECTORS[key](text)
    if key == ("payload", "dport"):
        protocol = str(selector.get("protocol"))
        condition = _restrict_to_protocol(protocol, condition)
    if comparison["op"] == "!=":
        condition = _negated(condition)
    return condition


def _restrict_to_protocol(protocol: str, ports: Condition) -> Condition:
    """Restrict a condition on ports to one protocol; in nftables, `th` stands for any."""
    return lambda packet: protocol in ("th", packet.protocol) and ports(packet)


def _nft_values(value: Any) -> list[str]:
    """Return a comparison's right side as iptables has it: `8300-8302`, `10.10.0.0/16`.

    `?` stands for what is not known here, such as a named set.
    """
    if isinstance(value, (str, int)):
        text = str(value)
        is_named_set = text.startswith("@")
        return ["?"] if is_named_set else [text]
    if isinstance(value, list):
        values = []
        for member in value:
            values += _nft_values(member)
        return values
    if not isinstance(value, dict):
        return ["?"]
    if "set" in value:
        return _nft_values(value["set"])
    if "range" in value:
        first, last = value["range"]
        return [f"{first}-{last}"]
    if "prefix" in value:
        prefix = value["prefix"]
        return [f"{prefix['addr']}/{prefix['len']}"]
    return ["?"]


# -- The form that rules of iptables and nftables share, and their conditions on a packet.

Hooks = dict[str, str]  # by the name of a chain where packets enter: input | output | …


Condition = Callable[[Packet], bool]
ConditionParser = Callable[[str], Condition]  # from a value such as `10.10.0.0/16`


@dataclass
class FirewallRule:
    """One rule of a chain, as far as it is understood."""

    text: str  # as the firewall lists it, to be shown
    conditions: list[Condition] = field(default_factory=list)
    is_understood: bool = True  # all of its conditions are known here
    verdict: str = ""  # accept | drop | return | jump | goto; "": none, the next rule follows
    target: str = ""  # the chain of a jump or goto

    def matches(self, packet: Packet) -> bool:
        return all(condition(packet) for condition in self.conditions)


@dataclass
class Chain:
    """Rules in their order, and the policy for packets that none of them decides on."""

    policy: str = ""  # accept | drop; "": none, so the calling chain continues
    rules: list[FirewallRule] = field(default_factory=list)


ChainsByName = dict[str, Chain]
Table = tuple[ChainsByName, Hooks]
Tables = list[Table]


def _negated(condition: Condition) -> Condition:
    return lambda packet: not condition(packet)


def _match_source(text: str) -> Condition:
    networks = _parse_networks(text)
    return lambda packet: _is_in_networks(packet.source, networks)


def _match_destination(text: str) -> Condition:
    networks = _parse_networks(text)
    return lambda packet: _is_in_networks(packet.destination, networks)


def _parse_networks(text: str) -> list[IPv4Network]:
    """Return the networks of `10.0.0.1,10.10.0.0/16`; none if one of them is no IPv4 network."""
    items = text.split(",")
    try:
        return [IPv4Network(item, strict=False) for item in items]
    except ValueError:
        return []


def _is_in_networks(address: str, networks: list[IPv4Network]) -> bool:
    return any(IPv4Address(address) in network for network in networks)


def _match_in_interface(name: str) -> Condition:
    return lambda packet: packet.is_inbound and _is_interface_match(packet.interface, name)


def _match_out_interface(name: str) -> Condition:
    return lambda packet: not packet.is_inbound and _is_interface_match(packet.interface, name)


def _is_interface_match(interface: str, pattern: str) -> bool:
    """Whether a rule's pattern matches this interface; `eth+` and `eth*` match by prefix."""
    if pattern.endswith(("+", "*")):
        return interface.startswith(pattern[:-1])
    return interface == pattern


def _match_protocol(text: str) -> Condition:
    return lambda packet: text in (packet.protocol, "all")


def _match_any_protocol(text: str) -> Condition:
    protocols = text.lower().split(",")
    return lambda packet: packet.protocol in protocols


def _match_ports(text: str) -> Condition:
    """Match `22,8300:8302` of iptables or `22,8300-8302` of nftables; service names never match."""
    spans = []
    items = text.replace(":", "-").split(",")
    for item in items:
        first, _, last = item.partition("-")
        if first.isdigit():
            after_last = int(last or first) + 1
            spans.append(range(int(first), after_last))
    return lambda packet: any(packet.port in span for span in spans)


def _match_state(text: str) -> Condition:
    """Match connection states. A traced packet is the first of its connection, so it is `new`."""
    is_new = "new" in text.lower().split(",")
    return lambda _packet: is_new


# The same for the comparisons of nftables, by the kind of expression and its key or field.
NFT_SELECTORS: dict[tuple[str, str], ConditionParser] = {
    ("payload", "dport"): _match_ports,
    ("payload", "saddr"): _match_source,
    ("payload", "daddr"): _match_destination,
    ("payload", "protocol"): _match_protocol,
    ("meta", "iifname"): _match_in_interface,
    ("meta", "oifname"): _match_out_interface,
    ("meta", "iif"): _match_in_interface,
    ("meta", "l4proto"): _match_any_protocol,
    ("ct", "state"): _match_state,
    ("ct", "status"): _match_state,  # `dnat`, for one, which no new packet has
}


def _match_destination_type(text: str) -> Condition:
    types = text.lower().split(",")

    def is_of_type(packet: Packet) -> bool:
        packet_type = "local" if packet.is_inbound else "unicast"
        return packet_type in types

    return is_of_type


# The options of iptables that are understood, each with the parser of its value.
IPTABLES_OPTIONS: dict[str, ConditionParser] = {
    "-s": _match_source,
    "-d": _match_destination,
    "-i": _match_in_interface,
    "-o": _match_out_interface,
    "-p": _match_protocol,
    "--dport": _match_ports,
    "--dports": _match_ports,
    "--ctstate": _match_state,
    "--state": _match_state,
    "--dst-type": _match_destination_type,
}


CHECKS = (
    Check(
        "host.net.firewall", "host", "no local rule drops what the cluster needs", _check_firewall
    ),
)

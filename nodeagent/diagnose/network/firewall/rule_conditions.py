"""The form that rules of iptables and nftables share, and their conditions on a packet."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv4Network

from nodeagent.core.frozen_dataclass import frozen_dataclass

Hooks = dict[str, str]  # by the name of a chain where packets enter: input | output | …


@frozen_dataclass
class Packet:
    """The first packet of a connection, inbound or outbound."""

    protocol: str  # tcp | udp
    port: int  # of the destination
    source: str
    destination: str
    interface: str  # by which it arrives or leaves
    is_inbound: bool = True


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


def negated(condition: Condition) -> Condition:
    return lambda packet: not condition(packet)


def match_source(text: str) -> Condition:
    networks = _parse_networks(text)
    return lambda packet: _is_in_networks(packet.source, networks)


def match_destination(text: str) -> Condition:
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


def match_in_interface(name: str) -> Condition:
    return lambda packet: packet.is_inbound and _is_interface_match(packet.interface, name)


def match_out_interface(name: str) -> Condition:
    return lambda packet: not packet.is_inbound and _is_interface_match(packet.interface, name)


def _is_interface_match(interface: str, pattern: str) -> bool:
    """Whether a rule's pattern matches this interface; `eth+` and `eth*` match by prefix."""
    if pattern.endswith(("+", "*")):
        return interface.startswith(pattern[:-1])
    return interface == pattern


def match_protocol(text: str) -> Condition:
    return lambda packet: text in (packet.protocol, "all")


def match_any_protocol(text: str) -> Condition:
    protocols = text.lower().split(",")
    return lambda packet: packet.protocol in protocols


def match_ports(text: str) -> Condition:
    """Match `22,8300:8302` of iptables or `22,8300-8302` of nftables; service names never match."""
    spans = []
    items = text.replace(":", "-").split(",")
    for item in items:
        first, _, last = item.partition("-")
        if first.isdigit():
            after_last = int(last or first) + 1
            spans.append(range(int(first), after_last))
    return lambda packet: any(packet.port in span for span in spans)


def match_state(text: str) -> Condition:
    """Match connection states. A traced packet is the first of its connection, so it is `new`."""
    is_new = "new" in text.lower().split(",")
    return lambda _packet: is_new


def match_destination_type(text: str) -> Condition:
    types = text.lower().split(",")

    def is_of_type(packet: Packet) -> bool:
        packet_type = "local" if packet.is_inbound else "unicast"
        return packet_type in types

    return is_of_type

"""What becomes of a packet in a firewall: a walk through the rules of iptables and nftables.

`parsed` reads the rules of both into the same chains, and `dropped` leads a packet through them. Of
each rule it takes the conditions that are in OPTIONS or NFT_SELECTORS. What a rule with any other
condition does is not clear: it may pass a packet, and never drops one. So a firewall that works is
not blamed, and one that drops by such a rule is not found out.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv4Network
from typing import Any

from nodeagent.diagnose.facts.network import MAX_RULES, Firewall, nft_row
from nodeagent.machine.model import JsonObject

MAX_DEPTH = 20  # of chains that lead to one another: some do so in a circle
LEGACY = "iptables-legacy"


@dataclass(frozen=True)
class Packet:
    """The first one of a connection, which comes to this machine or leaves it."""

    protocol: str  # tcp | udp
    port: int  # of the destination
    source: str
    destination: str
    card: str  # the interface by which it comes or leaves
    is_in: bool = True


Condition = Callable[[Packet], bool]
ConditionReader = Callable[[str], Condition]  # makes one of a value: `10.10.0.0/16`


@dataclass
class Rule:
    """One rule of a chain, as far as it is understood."""

    text: str  # as the firewall lists it, to be shown
    conditions: list[Condition] = field(default_factory=list)
    is_clear: bool = True  # all of its conditions are known here
    verdict: str = ""  # accept | drop | return | jump | goto; "": none, the next rule follows
    target: str = ""  # the chain of a jump or goto

    def takes(self, packet: Packet) -> bool:
        return all(condition(packet) for condition in self.conditions)


@dataclass
class Chain:
    """Rules in their order, and the policy for packets that none of them decides on."""

    policy: str = ""  # accept | drop; "": it has none, and the chain that led here goes on
    rules: list[Rule] = field(default_factory=list)


Chains = dict[str, Chain]  # by name
Hooks = dict[str, str]  # by the name of a chain where packets enter: input | output | …
Table = tuple[Chains, Hooks]
Tables = list[Table]


def parsed(firewall: Firewall) -> Tables:
    """Read the fact `net.firewall`, once for any number of packets."""
    iptables = _iptables(firewall["iptables"])
    iptables_hooks = {"INPUT": "input", "OUTPUT": "output"}
    nftables = _nftables(firewall["nft"])
    legacy = _legacy(firewall.get("legacy", ()))  # not in an older release's bundle
    return [(iptables, iptables_hooks), legacy, nftables]


def _legacy(lines: Iterable[str]) -> Table:
    """Read the tables that are in force beside those of `iptables`; what drops there says so."""
    chains = _iptables(lines)
    for chain in chains.values():
        for rule in chain.rules:
            rule.text = f"{LEGACY} {rule.text}"
    hooks = {}
    for name in ("INPUT", "OUTPUT"):
        chains[f"{LEGACY} {name}"] = chains.pop(name, Chain())
        hooks[f"{LEGACY} {name}"] = name.lower()
    return chains, hooks


def program_for(rules: Iterable[str]) -> str:
    """Return the iptables that has the tables of these rules, as `dropped` returns them."""
    return LEGACY if all(LEGACY in rule for rule in rules) else "iptables"


def dropped(tables: Tables, packet: Packet) -> str:
    """Return the rule or policy that drops the packet; "" if none surely does."""
    packets_hook = "input" if packet.is_in else "output"
    for chains, hooks in tables:
        walk = _Walk(chains, packet)
        for name, hook in hooks.items():
            if hook != packets_hook or name not in chains:
                continue
            verdict, rule = walk.through(name)
            if verdict == "drop":
                return rule
            if not verdict and chains[name].policy == "drop":
                return f"policy of {name}: drop"
    return ""


Decision = tuple[str, str]  # accept | drop, with the text of the rule that drops
ACCEPTED: Decision = ("accept", "")
UNDECIDED: Decision = ("", "")  # the chain is through, and what led there goes on


@dataclass(frozen=True)
class _Walk:
    """The way of one packet through the chains of a firewall."""

    chains: Chains
    packet: Packet

    def through(self, name: str, depth: int = 0) -> Decision:
        """Return what a chain decides, with those that its rules lead to; `depth` counts these."""
        if name not in self.chains or depth >= MAX_DEPTH:
            return UNDECIDED
        rules = self.chains[name].rules
        for rule in rules:
            if not rule.verdict or not rule.takes(self.packet):
                continue
            decision = self._decide(rule, depth)
            if decision is not None:
                return decision
        if len(rules) >= MAX_RULES:
            return ACCEPTED  # maybe: the rest of the chain was not read
        return UNDECIDED

    def _decide(self, rule: Rule, depth: int) -> Decision | None:
        """Return what a rule decides that takes the packet; None if the next rule follows."""
        if rule.verdict in ("jump", "goto"):
            return self._follow(rule, depth)
        if rule.verdict == "drop":
            return ("drop", rule.text) if rule.is_clear else None
        if rule.verdict == "return" and rule.is_clear:
            return UNDECIDED
        return ACCEPTED

    def _follow(self, rule: Rule, depth: int) -> Decision | None:
        """Return what the chain decides that a rule leads to; None if the next rule follows."""
        decision = self.through(rule.target, depth + 1)
        if decision == ACCEPTED:
            return ACCEPTED
        if not rule.is_clear:
            return None  # the packet may not go there at all
        if decision == UNDECIDED and rule.verdict == "jump":
            return None  # from a jump it comes back
        return decision


# By iptables' targets. All others are the names of chains.
VERDICTS = {
    "ACCEPT": "accept",
    "DROP": "drop",
    "REJECT": "drop",
    "RETURN": "return",
    # These note or mark a packet, and the next rule follows.
    "LOG": "",
    "NFLOG": "",
    "ULOG": "",
    "MARK": "",
    "CONNMARK": "",
    "TRACE": "",
    "SET": "",
    "AUDIT": "",
}


def _iptables(lines: Iterable[str]) -> Chains:
    """Read what iptables-save prints: `:CHAIN POLICY` and `-A CHAIN …`."""
    chains: Chains = {}
    for line in lines:
        if line.startswith(":"):
            name, policy, *_ = line[1:].split()
            chain = chains.setdefault(name, Chain())
            chain.policy = VERDICTS.get(policy, "")
        elif line.startswith("-A "):
            try:
                _, name, *words = shlex.split(line)
            except ValueError:  # a quotation that does not end
                continue
            rule = _iptables_rule(line, words)
            chain = chains.setdefault(name, Chain())
            chain.rules.append(rule)
    return chains


def _iptables_rule(text: str, words: list[str]) -> Rule:
    """Read a rule's options: `-s 10.10.0.0/16 ! -p tcp -j DROP`."""
    rule = Rule(text)
    unread = iter(words)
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
        elif option in OPTIONS:
            value = next(unread, "")
            condition = OPTIONS[option](value)
            if is_negated:
                condition = _negated(condition)
            rule.conditions.append(condition)
        elif option == "--syn" and is_negated:  # what is asked about begins a connection
            rule.conditions.append(lambda _packet: False)
        elif option == "--syn":
            rule.conditions.append(lambda packet: packet.protocol == "tcp")
        elif option.startswith("-"):
            rule.is_clear = False
        is_negated = False
    return rule


def _negated(condition: Condition) -> Condition:
    return lambda packet: not condition(packet)


def _source(text: str) -> Condition:
    networks = _networks(text)
    return lambda packet: _is_in(packet.source, networks)


def _destination(text: str) -> Condition:
    networks = _networks(text)
    return lambda packet: _is_in(packet.destination, networks)


def _networks(text: str) -> list[IPv4Network]:
    """Return the networks of `10.0.0.1,10.10.0.0/16`; none if one of them is no IPv4 network."""
    words = text.split(",")
    try:
        return [IPv4Network(word, strict=False) for word in words]
    except ValueError:
        return []


def _is_in(address: str, networks: list[IPv4Network]) -> bool:
    return any(IPv4Address(address) in network for network in networks)


def _card_in(name: str) -> Condition:
    return lambda packet: packet.is_in and _is_card(packet.card, name)


def _card_out(name: str) -> Condition:
    return lambda packet: not packet.is_in and _is_card(packet.card, name)


def _is_card(card: str, name: str) -> bool:
    """Whether a rule's name means this interface; `eth+` and `eth*` mean all that begin so."""
    if name.endswith(("+", "*")):
        return card.startswith(name[:-1])
    return card == name


def _protocol(text: str) -> Condition:
    return lambda packet: text in (packet.protocol, "all")


def _protocols(text: str) -> Condition:
    protocols = text.lower().split(",")
    return lambda packet: packet.protocol in protocols


def _ports(text: str) -> Condition:
    """Read `22,8300:8302` of iptables or `22,8300-8302` of nftables; names of services are none."""
    spans = []
    words = text.replace(":", "-").split(",")
    for word in words:
        first, _, last = word.partition("-")
        if first.isdigit():
            after_last = int(last or first) + 1
            spans.append(range(int(first), after_last))
    return lambda packet: any(packet.port in span for span in spans)


def _state(text: str) -> Condition:
    """A packet is the first of its connection, so it is new."""
    is_new = "new" in text.lower().split(",")
    return lambda _packet: is_new


def _destination_type(text: str) -> Condition:
    types = text.lower().split(",")

    def is_of_type(packet: Packet) -> bool:
        packet_type = "local" if packet.is_in else "unicast"
        return packet_type in types

    return is_of_type


# The options of iptables that are known here, each by what makes its value a condition.
OPTIONS: dict[str, ConditionReader] = {
    "-s": _source,
    "-d": _destination,
    "-i": _card_in,
    "-o": _card_out,
    "-p": _protocol,
    "--dport": _ports,
    "--dports": _ports,
    "--ctstate": _state,
    "--state": _state,
    "--dst-type": _destination_type,
}

# The same for what rules of nftables compare, by the kind of expression and its key or field.
NFT_SELECTORS: dict[tuple[str, str], ConditionReader] = {
    ("payload", "dport"): _ports,
    ("payload", "saddr"): _source,
    ("payload", "daddr"): _destination,
    ("payload", "protocol"): _protocol,
    ("meta", "iifname"): _card_in,
    ("meta", "oifname"): _card_out,
    ("meta", "iif"): _card_in,
    ("meta", "l4proto"): _protocols,
    ("ct", "state"): _state,
    ("ct", "status"): _state,  # `dnat`, for one, which no new packet has
}


def _nftables(objects: Iterable[JsonObject]) -> Table:
    """Read the objects of libnftables-json(5). A chain is named `FAMILY TABLE CHAIN` here."""
    chains: Chains = {}
    hooks: Hooks = {}
    for nft_object in objects:
        row = nft_row(nft_object)
        table = f"{row.get('family')} {row.get('table')}"
        if "chain" in nft_object:
            name = f"{table} {row['name']}"
            chain = chains.setdefault(name, Chain())
            chain.policy = str(row.get("policy", ""))
            if row.get("type") == "filter" and row.get("hook"):
                hooks[name] = str(row["hook"])
        elif row:
            name = f"{table} {row['chain']}"
            expressions = row.get("expr") or ()
            rule = _nft_rule(name, table, expressions)
            chain = chains.setdefault(name, Chain())
            chain.rules.append(rule)
    return chains, hooks


def _nft_rule(name: str, table: str, expressions: Iterable[JsonObject]) -> Rule:
    """Read a rule's expressions, each an object with one key: `{"accept": null}`."""
    rule = Rule(f"nft rule of {name}")
    for expression in expressions:
        kind, value = next(iter(expression.items()))
        if kind == "match":
            condition = _match(value)
            if condition is None:
                rule.is_clear = False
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
            # A map from what a packet has to verdicts, which may accept it. By the state of the
            # connection, it decides on packets that are not the first.
            map_key = value.get("key") or {}
            if "ct" not in map_key:
                rule.verdict = "accept"
                rule.is_clear = False
        elif kind not in ("counter", "log"):
            rule.is_clear = False
    return rule


def _match(comparison: JsonObject) -> Condition | None:
    """Return the condition that a comparison makes; None if it is not known here."""
    left = dict(comparison["left"])
    kind, selector = next(iter(left.items()), ("", {}))
    if not isinstance(selector, dict):
        return None
    selected = selector.get("key") or selector.get("field")
    key = (kind, selected)
    text = ",".join(_words(comparison["right"]))
    if key not in NFT_SELECTORS or "?" in text:
        return None
    condition = NFT_SELECTORS[key](text)
    if key == ("payload", "dport"):
        protocol = str(selector.get("protocol"))
        condition = _of_protocol(protocol, condition)
    if comparison["op"] == "!=":
        condition = _negated(condition)
    return condition


def _of_protocol(protocol: str, ports: Condition) -> Condition:
    """The same ports, of this protocol alone; `th` is nftables' word for any."""
    return lambda packet: protocol in ("th", packet.protocol) and ports(packet)


def _words(value: Any) -> list[str]:
    """Return a comparison's right side as iptables has it: `8300-8302`, `10.10.0.0/16`.

    `?` stands for what is not known here, such as a named set.
    """
    if isinstance(value, (str, int)):
        word = str(value)
        is_named_set = word.startswith("@")
        return ["?"] if is_named_set else [word]
    if isinstance(value, list):
        words = []
        for member in value:
            words += _words(member)
        return words
    if not isinstance(value, dict):
        return ["?"]
    if "set" in value:
        return _words(value["set"])
    if "range" in value:
        first, last = value["range"]
        return [f"{first}-{last}"]
    if "prefix" in value:
        prefix = value["prefix"]
        return [f"{prefix['addr']}/{prefix['len']}"]
    return ["?"]

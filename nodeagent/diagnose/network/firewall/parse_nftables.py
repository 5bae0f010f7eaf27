"""Parses the JSON of `nft list ruleset` into chains of rules."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from nodeagent.diagnose.network.firewall.read_rules import nft_chain_or_rule
from nodeagent.diagnose.network.firewall.rule_conditions import (
    Chain,
    ChainsByName,
    Condition,
    ConditionParser,
    FirewallRule,
    Hooks,
    Table,
    match_any_protocol,
    match_destination,
    match_in_interface,
    match_out_interface,
    match_ports,
    match_protocol,
    match_source,
    match_state,
    negated,
)
from nodeagent.machine.model import JsonObject

# The same for the comparisons of nftables, by the kind of expression and its key or field.
NFT_SELECTORS: dict[tuple[str, str], ConditionParser] = {
    ("payload", "dport"): match_ports,
    ("payload", "saddr"): match_source,
    ("payload", "daddr"): match_destination,
    ("payload", "protocol"): match_protocol,
    ("meta", "iifname"): match_in_interface,
    ("meta", "oifname"): match_out_interface,
    ("meta", "iif"): match_in_interface,
    ("meta", "l4proto"): match_any_protocol,
    ("ct", "state"): match_state,
    ("ct", "status"): match_state,  # `dnat`, for one, which no new packet has
}


def parse_nftables(objects: Iterable[JsonObject]) -> Table:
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
        condition = negated(condition)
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

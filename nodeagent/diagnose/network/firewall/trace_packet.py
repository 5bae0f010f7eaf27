"""Traces a packet through the rules of iptables and nftables, to find the one that drops it.

Only the conditions in IPTABLES_OPTIONS and NFT_SELECTORS are understood. A rule with any other
condition is assumed to possibly accept a packet, and never to drop one. So a firewall that works is
never reported, but one that drops by such a rule is missed.
"""

from __future__ import annotations

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.diagnose.network.firewall.parse_iptables import parse_iptables, parse_legacy_iptables
from nodeagent.diagnose.network.firewall.parse_nftables import parse_nftables
from nodeagent.diagnose.network.firewall.read_rules import MAX_RULES, Firewall
from nodeagent.diagnose.network.firewall.rule_conditions import (
    ChainsByName,
    FirewallRule,
    Packet,
    Tables,
)

MAX_DEPTH = 20  # of jumps between chains, which may form a loop


Decision = tuple[str, str]  # accept | drop, with the text of the rule that drops
ACCEPTED: Decision = ("accept", "")
UNDECIDED: Decision = ("", "")  # the end of the chain was reached, so the calling chain continues


def parse_firewall(firewall: Firewall) -> Tables:
    """Parse the fact `net.firewall`, once for any number of packets."""
    iptables = parse_iptables(firewall["iptables"])
    iptables_hooks = {"INPUT": "input", "OUTPUT": "output"}
    nftables = parse_nftables(firewall["nft"])
    legacy = parse_legacy_iptables(firewall.get("legacy", ()))  # not in an older release's bundle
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

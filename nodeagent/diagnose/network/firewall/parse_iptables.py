"""Parses the output of iptables-save into chains of rules."""

from __future__ import annotations

import shlex
from collections.abc import Iterable

from nodeagent.diagnose.network.firewall.rule_conditions import (
    Chain,
    ChainsByName,
    ConditionParser,
    FirewallRule,
    Table,
    match_destination,
    match_destination_type,
    match_in_interface,
    match_out_interface,
    match_ports,
    match_protocol,
    match_source,
    match_state,
    negated,
)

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


# The options of iptables that are understood, each with the parser of its value.
IPTABLES_OPTIONS: dict[str, ConditionParser] = {
    "-s": match_source,
    "-d": match_destination,
    "-i": match_in_interface,
    "-o": match_out_interface,
    "-p": match_protocol,
    "--dport": match_ports,
    "--dports": match_ports,
    "--ctstate": match_state,
    "--state": match_state,
    "--dst-type": match_destination_type,
}


def parse_legacy_iptables(lines: Iterable[str]) -> Table:
    """Parse the legacy tables, which apply in addition to those of `iptables`.

    Their rules and built-in chains are prefixed with the program's name, so a finding shows where
    the drop is.
    """
    chains = parse_iptables(lines)
    for chain in chains.values():
        for rule in chain.rules:
            rule.text = f"{IPTABLES_LEGACY} {rule.text}"
    hooks = {}
    for name in ("INPUT", "OUTPUT"):
        chains[f"{IPTABLES_LEGACY} {name}"] = chains.pop(name, Chain())
        hooks[f"{IPTABLES_LEGACY} {name}"] = name.lower()
    return chains, hooks


def iptables_program_for(rules: Iterable[str]) -> str:
    """Return `iptables` or `iptables-legacy`, for rules as `find_dropping_rule` returns them."""
    return IPTABLES_LEGACY if all(IPTABLES_LEGACY in rule for rule in rules) else "iptables"


def parse_iptables(lines: Iterable[str]) -> ChainsByName:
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
                condition = negated(condition)
            rule.conditions.append(condition)
        elif option == "--syn" and is_negated:  # a traced packet always begins a connection
            rule.conditions.append(lambda _packet: False)
        elif option == "--syn":
            rule.conditions.append(lambda packet: packet.protocol == "tcp")
        elif option.startswith("-"):
            rule.is_understood = False
        is_negated = False
    return rule

"""Which rule of iptables or nftables is found to drop a packet."""

from __future__ import annotations

import json
from typing import Any

import pytest

from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.network import rules
from nodeagent.diagnose.network.firewall import Packet, find_dropping_rule, parse_firewall
from nodeagent.diagnose.network.rules import FIREWALL
from tests.unit.diagnose.probes import FakeProbes

ACCEPT = {"accept": None}
# The table `filter` of an Ubuntu 22.04 machine with `ufw enable`, shortened
UFW = """\
:INPUT DROP [0:0]
:FORWARD DROP [0:0]
:OUTPUT ACCEPT [0:0]
:ufw-before-input - [0:0]
:ufw-not-local - [0:0]
:ufw-user-input - [0:0]
:ufw-after-input - [0:0]
:ufw-skip-to-policy-input - [0:0]
-A INPUT -j ufw-before-input
-A INPUT -j ufw-after-input
-A ufw-before-input -i lo -j ACCEPT
-A ufw-before-input -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A ufw-before-input -m conntrack --ctstate INVALID -j DROP
-A ufw-before-input -p udp -m udp --sport 67 --dport 68 -j ACCEPT
-A ufw-before-input -j ufw-not-local
-A ufw-before-input -j ufw-user-input
-A ufw-not-local -m addrtype --dst-type LOCAL -j RETURN
-A ufw-not-local -m limit --limit 3/min --limit-burst 10 -j LOG --log-prefix "[UFW BLOCK] "
-A ufw-not-local -j DROP
-A ufw-user-input -p tcp -m tcp --dport 22 -j ACCEPT
-A ufw-user-input -s 10.10.0.0/16 -p tcp -m multiport --dports 2377,7946,8300:8302 -j ACCEPT
-A ufw-after-input -p udp -m udp --dport 137 -j ufw-skip-to-policy-input
-A ufw-skip-to-policy-input -j DROP
"""


def iptables(lines: list[str]) -> rules.Firewall:
    return {"iptables": lines, "legacy": [], "nft": [], "has_ufw": False, "has_firewalld": False}


def into(protocol: str, port: int, source: str = "10.10.6.21") -> Packet:
    return Packet(protocol, port, source, "10.10.6.11", "host0")


@pytest.mark.parametrize(
    ("packet", "is_dropped"),
    [
        (into("tcp", 8301), False),
        (into("tcp", 2377), False),
        (into("udp", 8301), True),
        (into("tcp", 8301, "192.168.1.1"), True),
        (into("tcp", 22, "192.168.1.1"), False),
        (Packet("tcp", 8301, "10.10.6.11", "10.10.6.21", "host0", is_inbound=False), False),
    ],
)
def test_ufw_drops_exactly_the_packets_that_it_does_not_allow(
    packet: Packet, is_dropped: bool
) -> None:
    probes = FakeProbes(commands={("iptables-save",): f"*filter\n{UFW}"})
    assert (
        bool(find_dropping_rule(parse_firewall(FIREWALL.read(Context(probes))), packet))
        is is_dropped
    )


@pytest.mark.parametrize(("match", "is_dropped"), [("--syn", True), ("! --syn", False)])
def test_a_rule_with_syn_drops_a_new_connection_and_its_negation_does_not(
    match: str, is_dropped: bool
) -> None:
    rules = f":INPUT ACCEPT [0:0]\n-A INPUT -p tcp {match} -j DROP\n"
    probes = FakeProbes(commands={("iptables-save",): f"*filter\n{rules}"})
    tables = parse_firewall(FIREWALL.read(Context(probes)))
    assert bool(find_dropping_rule(tables, into("tcp", 8301))) is is_dropped


@pytest.mark.parametrize("banned", [3, 9000])
def test_addresses_that_are_banned_by_the_thousand_hide_no_rule(banned: int) -> None:
    """fail2ban's chains come before ufw's."""
    bans = [f"-A f2b-sshd -s 1.1.{n >> 8}.{n & 255}/32 -j REJECT" for n in range(banned)]
    jump = "-A INPUT -p tcp -m multiport --dports 22 -j f2b-sshd"
    said = "\n".join([":f2b-sshd - [0:0]", *bans, jump, UFW])
    probes = FakeProbes(commands={("iptables-save",): f"*filter\n{said}"})
    tables = parse_firewall(FIREWALL.read(Context(probes)))
    assert not find_dropping_rule(tables, into("tcp", 8301))
    assert find_dropping_rule(tables, into("udp", 8301))


@pytest.mark.parametrize(("allowed", "is_dropped"), [(3, True), (9000, False)])
def test_a_chain_that_was_cut_off_is_not_taken_to_drop_a_packet(
    allowed: int, is_dropped: bool
) -> None:
    rules = [f"-A INPUT -s 1.1.{n >> 8}.{n & 255}/32 -j ACCEPT" for n in range(allowed)]
    said = "\n".join([":INPUT DROP [0:0]", *rules])
    probes = FakeProbes(commands={("iptables-save",): f"*filter\n{said}"})
    assert (
        bool(find_dropping_rule(parse_firewall(FIREWALL.read(Context(probes))), into("tcp", 8301)))
        is is_dropped
    )


@pytest.mark.parametrize(
    ("policy", "legacy_policy", "rule"),
    [
        ("DROP", "ACCEPT", "policy of INPUT: drop"),
        ("ACCEPT", "DROP", "policy of iptables-legacy INPUT: drop"),
        ("ACCEPT", "ACCEPT", ""),
    ],
)
def test_a_packet_has_to_pass_the_legacy_tables_too(
    policy: str, legacy_policy: str, rule: str
) -> None:
    probes = FakeProbes(
        commands={
            ("iptables-save",): f"*filter\n:INPUT {policy} [0:0]",
            ("iptables-legacy-save",): f"*filter\n:INPUT {legacy_policy} [0:0]",
        },
        files={"/proc/net/ip_tables_names": "nat\nfilter\n"},
    )
    assert (
        find_dropping_rule(parse_firewall(FIREWALL.read(Context(probes))), into("tcp", 8301))
        == rule
    )


def nft(chain: str, *expressions: dict[str, Any], **values: str) -> dict[str, Any]:
    """A rule of firewalld's; a chain of its own with `values`."""
    table = {"family": "inet", "table": "firewalld"}
    if values:
        return {"chain": {**table, "name": chain, "type": "filter", **values}}
    return {"rule": {**table, "chain": chain, "expr": list(expressions)}}


def match(kind: str, key: str, right: Any, op: str = "==") -> dict[str, Any]:
    return {"match": {"op": op, "left": {kind: {"key": key}}, "right": right}}


@pytest.mark.parametrize(("source", "is_dropped"), [("10.10.6.21", False), ("1.1.1.1", True)])
def test_firewalld_lets_the_cluster_in_by_its_zone_alone(source: str, is_dropped: bool) -> None:
    """Its first rules take what a connection brings that was let in before."""
    network = {"prefix": {"addr": "10.10.0.0", "len": 16}}
    of_cluster = {"payload": {"protocol": "ip", "field": "saddr"}}
    rules = [
        nft("filter_INPUT", hook="input", policy="accept"),
        nft("filter_INPUT", match("ct", "state", ["established", "related"], "in"), ACCEPT),
        nft("filter_INPUT", match("ct", "status", "dnat", "in"), ACCEPT),
        nft("filter_INPUT", match("meta", "iifname", "lo"), ACCEPT),
        nft("filter_INPUT", {"jump": {"target": "filter_INPUT_ZONES"}}),
        nft("filter_INPUT", {"reject": {"type": "icmpx", "expr": "admin-prohibited"}}),
        nft(
            "filter_INPUT_ZONES",
            {"match": {"op": "==", "left": of_cluster, "right": network}},
            {"goto": {"target": "filter_IN_trusted"}},
        ),
        nft("filter_IN_trusted", ACCEPT),
    ]
    said = json.dumps({"nftables": [{"metainfo": {}}, *rules]})
    probes = FakeProbes(commands={("nft",): said})
    tables = parse_firewall(FIREWALL.read(Context(probes)))
    assert bool(find_dropping_rule(tables, into("tcp", 8301, source))) is is_dropped


@pytest.mark.parametrize(
    ("rule", "is_dropped"),
    [
        ("-A INPUT -p tcp -m tcp --dport 8301 -j DROP", True),
        ("-A INPUT ! -s 10.10.0.0/16 -p tcp -m tcp --dport 8301 -j DROP", False),
        ("-A INPUT ! -i lo -p tcp -m multiport --dports 22,8300:8302 -j REJECT", True),
        ("-A INPUT -p tcp -m recent --rcheck --name x --rsource -j DROP", False),
        ("-A INPUT -p tcp -m set --match-set ok src -j ACCEPT\n-A INPUT -j DROP", False),
        ("-A INPUT -m set --match-set nodes src -j RETURN\n-A INPUT -j DROP", False),
        ("-A INPUT -m comment --comment 'no, none' -j DROP", True),
        ("-A INPUT -j LOG\n-A INPUT -p tcp -j X\n-A X -p udp -j DROP", False),
    ],
)
def test_a_rule_that_is_not_understood_drops_nothing(rule: str, is_dropped: bool) -> None:
    found = iptables([":INPUT ACCEPT [0:0]", *rule.splitlines()])
    assert bool(find_dropping_rule(parse_firewall(found), into("tcp", 8301))) is is_dropped


def test_a_chain_that_jumps_to_itself_is_traced_to_its_end() -> None:
    lines = [":INPUT ACCEPT [0:0]", "-A INPUT -j X", "-A X -j X", "-A X -j DROP"]
    assert find_dropping_rule(parse_firewall(iptables(lines)), into("tcp", 8301))

"""Selects members and Raft peers from Consul's answers, and lists them in messages.

Consul's log mentions nodes that could not join. Once such a node is alive in gossip, those lines no
longer count.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from nodeagent.diagnose.consul.read_api import CONSUL_QUORUM, MemberFacts, consul_agent, consul_self
from nodeagent.diagnose.consul.recent_log_messages import IPV4_ADDRESS, recent_log_messages
from nodeagent.shared.findings import Facts, join_first

DIAGNOSE_THERE = "nodeagent diagnose  # on each of them"


def all_members(facts: Facts) -> list[MemberFacts]:
    return consul_agent(facts).get("members") or []


def alive_members(facts: Facts) -> list[MemberFacts]:
    return [member for member in all_members(facts) if member["status"] == "alive"]


def own_member_address(facts: Facts) -> str:
    """Return this node's address according to Consul; "" if Consul did not give it."""
    return consul_self(facts).get("address", "")


def other_alive_members(facts: Facts) -> list[MemberFacts]:
    own_address = own_member_address(facts)
    return [member for member in alive_members(facts) if member["address"] != own_address]


def alive_servers(facts: Facts) -> list[MemberFacts]:
    return [member for member in alive_members(facts) if member["is_server"]]


def registered_nodes(facts: Facts) -> list[dict[str, str]]:
    """Return the nodes that the agents have registered in Consul's catalogue."""
    leader_facts = facts.known(CONSUL_QUORUM) or {}
    return leader_facts.get("nodes", [])


def consul_has_leader(facts: Facts) -> bool:
    return bool(consul_agent(facts).get("leader"))


def raft_addresses(facts: Facts) -> list[str]:
    """Return the addresses of the Raft peers, without ports; [] before the cluster's bootstrap."""
    peers = consul_agent(facts).get("peers") or ()
    return [peer.rpartition(":")[0] for peer in peers]


def join_sorted(items: Iterable[str], limit: int = 3) -> str:
    """Join items, sorted and without duplicates: `a, b, c and 2 more`."""
    return join_first(sorted(set(items)), limit)


def join_members(members: Iterable[MemberFacts]) -> str:
    return join_sorted(f"{member['name']} ({member['address']})" for member in members)


def join_addresses(facts: Facts, addresses: Iterable[str]) -> str:
    return join_sorted(describe_address(facts, address) for address in addresses)


def describe_address(facts: Facts, address: str) -> str:
    """Return `server1 (10.10.0.11)`, or only the address if its node's name is not known."""
    names = {member["address"]: member["name"] for member in all_members(facts)}
    names |= consul_agent(facts).get("names") or {}
    if address not in names:
        return address
    return f"{names[address]} ({address})"


def messages_about_absent_members(facts: Facts, pattern: str) -> list[str]:
    """Return recent log messages that match, except those about members that are alive by now."""
    alive: set[str] = set()
    for member in other_alive_members(facts):
        alive |= {member["name"], member["address"]}
    messages = []
    for message in recent_log_messages(facts, pattern):
        addresses = IPV4_ADDRESS.findall(message)
        names = re.findall(r"Member '([^']+)'", message)
        if alive.isdisjoint(addresses + names):
            messages.append(message)
    return messages


def other_addresses(facts: Facts, messages: Iterable[str]) -> list[str]:
    """Return all addresses in these messages that are not this node's."""
    own_addresses = {own_member_address(facts), "127.0.0.1"}
    addresses: set[str] = set()
    for message in messages:
        addresses.update(IPV4_ADDRESS.findall(message))
    return sorted(addresses - own_addresses)

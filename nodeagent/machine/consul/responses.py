"""Parses the responses of a Consul agent: its ports, index page, members and Raft state.

The adapter (`client.py`) and the facts of `diagnose` both read Consul's responses with
these functions. Nothing in this module makes a request.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass

from nodeagent.core import port_numbers
from nodeagent.core.json_text import nested_object
from nodeagent.machine.model import JsonObject, Member

# How Consul reports a node whose gossip is encrypted with a key that is not in its keyring.
WRONG_GOSSIP_KEY = "keys could decrypt"

# The numeric status of a gossip member: hashicorp/serf, MemberStatus.
MEMBER_STATUS = {1: "alive", 2: "leaving", 3: "left", 4: "failed"}


@dataclass(frozen=True, order=True)
class RaftServer:
    """One server in the Raft configuration; servers sort by their ids."""

    id: str  # Consul's node id
    address: str  # without the port
    is_voter: bool  # a server that has just joined votes only once it has proved stable


def dns_endpoint(config: JsonObject) -> tuple[str, int]:
    """Return the address and port at which a Consul with this configuration serves DNS.

    If DNS is disabled the port is 1, on which nothing answers.
    """
    address = nested_object(config, "addresses").get("dns") or "127.0.0.1"
    port = int(nested_object(config, "ports").get("dns") or port_numbers.CONSUL_DNS_PORT)
    return address, max(port, 1)  # -1 turns it off


def is_consul_page(page: str) -> bool:
    """Whether the index page of an HTTP server is Consul's.

    Without the web UI that page says `Consul Agent`; with it, it redirects to `/ui/`.
    """
    return "Consul" in page or "/ui/" in page


def parse_members(entries: Iterable[JsonObject]) -> tuple[Member, ...]:
    """Parse the response to `GET /v1/agent/members`, without the members that have left.

    Anyone with the gossip key can choose any node name. Members whose names Consul itself would
    reject are left out, because names end up in messages and in the log (hashicorp/serf,
    `validateNodeName`).
    """
    members = []
    for entry in entries:
        is_valid_name = re.fullmatch(r"[A-Za-z0-9.-]{1,128}", entry["Name"])
        if is_valid_name and member_status(entry) != "left":
            members.append(parse_member(entry))
    return tuple(members)


def parse_member(entry: JsonObject) -> Member:
    """Parse one entry of `GET /v1/agent/members`."""
    tags = nested_object(entry, "Tags")
    build = tags.get("build", "")  # VERSION:REVISION
    return Member(
        name=entry["Name"],
        address=entry["Addr"],
        alive=member_status(entry) == "alive",
        server=tags.get("role") == "consul",
        node_id=tags.get("id", ""),
        version=build.partition(":")[0],
    )


def member_status(entry: JsonObject) -> str:
    """Return alive, leaving, left or failed; "none" for a status that serf does not document."""
    return MEMBER_STATUS.get(entry["Status"], "none")


def raft_stats(agent_self: JsonObject) -> JsonObject:
    """Return the Raft statistics in `GET /v1/agent/self`, whose values are all strings.

    A Consul client has none: {}.
    """
    return nested_object(agent_self, "Stats", "raft")


def raft_servers(stats: JsonObject) -> list[RaftServer]:
    """Return the Raft configuration as one server knows it locally, which needs no leader.

    Consul shows it as Go prints it: `[{Suffrage:Voter ID:… Address:10.10.0.11:8300} …]`.
    """
    printed = stats.get("latest_configuration", "")
    matches = re.findall(r"Suffrage:(\S+) ID:(\S*) Address:([^:}]+)", printed)
    servers = []
    for suffrage, id_, address in matches:
        is_voter = suffrage == "Voter"
        servers.append(RaftServer(id_, address, is_voter))
    return servers


def majority(voters: int) -> int:
    """Return how many of these voters Raft needs to elect a leader and to commit a write.

    It applies to Consul's servers and to the managers of a native Swarm, which each run Raft.
    """
    return voters // 2 + 1

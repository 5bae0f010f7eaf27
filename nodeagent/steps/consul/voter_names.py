"""The names of Consul's servers, as each server writes them down while there is a leader.

A server that has been started again knows the others by id and address only, until it hears from a
leader. If they are gone for good it never does, and `nodeagent recover` still has to name them. The
step `quorum` keeps this record.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import replace

from nodeagent import paths
from nodeagent.machine import json_text
from nodeagent.machine.model import Member, Raft
from nodeagent.machine.protocols import Files
from nodeagent.steps.node.identity import NODE_NAME


def parse(text: str | None) -> dict[str, str]:
    """Return the names in a record by the servers' ids in Consul; {} where there is none."""
    try:
        return {id_: str(name) for id_, name in json_text.parse(text or "{}").items()}
    except (ValueError, AttributeError):
        return {}


def dump(recorded: Mapping[str, str], voters: Mapping[str, str]) -> str:
    """Return the text of a new record of these voters; names are by ids in both.

    Consul has no name for a voter that it has not seen since its start. That one keeps the old one.
    """
    names = {}
    for id_, name in voters.items():
        names[id_] = name if _is_name(name) else recorded.get(id_, name)
    return json.dumps(names, indent=2, sort_keys=True) + "\n"


def add_to(raft: Raft, members: Iterable[Member], files: Files) -> Raft:
    """Name the voters in raft; who is named nowhere keeps his address for a name."""
    names = by_address(
        {peer.id: peer.address for peer in raft.peers},
        record=files.read(paths.VOTER_NAMES),
        gossip=files.read(paths.CONSUL_MEMBERS),
        members={member.node_id: member.name for member in members},
    )
    peers = [replace(peer, name=names.get(peer.address, peer.name)) for peer in raft.peers]
    return replace(raft, peers=tuple(peers))


def by_address(
    addresses: Mapping[str, str],
    *,
    record: str | None,
    gossip: str | None,
    members: Mapping[str, str],
) -> dict[str, str]:
    """Return the servers' names by their addresses; `addresses` and `members` are by their ids.

    `record` is the text of the record, which an older release has not written. Then `members` of
    gossip are those that were alive since Consul's start, and `gossip`, the text of its file, has
    those before.
    """
    recorded = parse(record)
    # It has a line `alive: NAME IP:PORT` for each time that somebody came (serf/snapshot.go).
    arrivals = re.findall(r"^alive: (\S+) (\S+):\d+$", gossip or "", re.MULTILINE)
    seen_before = {address: name for name, address in arrivals}
    names = {}
    for id_, address in addresses.items():
        for name in (recorded.get(id_), members.get(id_), seen_before.get(address)):
            if name and _is_name(name):
                names[address] = name
                break
    return names


def _is_name(name: str) -> bool:
    """Whether a node can have this name; others choose it, and it is shown in a command."""
    return re.fullmatch(NODE_NAME, name) is not None

"""Records the names of Consul's voting servers, on each server, while there is a leader.

A restarted server knows the others only by id and address until it hears from a leader. If they are
permanently lost, that never happens, and `nodeagent recover` still has to list their names. The
step `quorum` updates this record.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import replace

from nodeagent.core import json_text, paths
from nodeagent.machine.model import Member, Raft
from nodeagent.machine.protocols import Files
from nodeagent.spec.value_types import NODE_NAME_PATTERN


def parse(text: str | None) -> dict[str, str]:
    """Return the recorded names by the servers' node ids; {} for a missing or damaged record."""
    try:
        return {id_: str(name) for id_, name in json_text.parse(text or "{}").items()}
    except (ValueError, AttributeError):
        return {}


def dump(recorded: Mapping[str, str], voters: Mapping[str, str]) -> str:
    """Return the text of a new record of these voters. Both arguments map ids to names.

    Consul has no name for a voter that it has not seen since its start. Such a voter keeps its
    recorded name.
    """
    names = {}
    for id_, name in voters.items():
        names[id_] = name if _is_node_name(name) else recorded.get(id_, name)
    return json.dumps(names, indent=2, sort_keys=True) + "\n"


def with_peer_names(raft: Raft, members: Iterable[Member], files: Files) -> Raft:
    """Return `raft` with its peers' names; a peer without a known name keeps its address as one."""
    names = names_by_address(
        {peer.id: peer.address for peer in raft.peers},
        record=files.read(paths.VOTER_NAMES),
        gossip=files.read(paths.CONSUL_MEMBERS),
        members={member.node_id: member.name for member in members},
    )
    peers = [replace(peer, name=names.get(peer.address, peer.name)) for peer in raft.peers]
    return replace(raft, peers=tuple(peers))


def names_by_address(
    addresses: Mapping[str, str],
    *,
    record: str | None,
    gossip: str | None,
    members: Mapping[str, str],
) -> dict[str, str]:
    """Return the servers' names by address; the keys of `addresses` and `members` are node ids.

    `record` is the text of the record, which older releases do not write. Without it the names come
    from `members`, the gossip members that have been alive since Consul's start, or else from
    `gossip`, the text of Serf's snapshot file, which also has earlier members.
    """
    recorded = parse(record)
    # The file has a line `alive: NAME IP:PORT` for each time that a member joined
    # (serf/snapshot.go).
    arrivals = re.findall(r"^alive: (\S+) (\S+):\d+$", gossip or "", re.MULTILINE)
    seen_before = {address: name for name, address in arrivals}
    names = {}
    for id_, address in addresses.items():
        for name in (recorded.get(id_), members.get(id_), seen_before.get(address)):
            if name and _is_node_name(name):
                names[address] = name
                break
    return names


def _is_node_name(name: str) -> bool:
    """Whether a node can have this name. Others choose it, and it is printed in a command."""
    return re.fullmatch(NODE_NAME_PATTERN, name) is not None

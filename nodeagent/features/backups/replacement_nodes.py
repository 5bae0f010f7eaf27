"""After a restoration, each new machine gets the labels of one that is gone.

A machine with a former node's name is its heir at once. The others are paired by role in the order
of their names, once no place would be left over: until then its rightful heir may still be booting.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from nodeagent.converge.changes import Change
from nodeagent.converge.cluster_changes import (
    DeleteKeys,
    DeleteToken,
    RemoveSwarmNode,
    UpdateRecord,
)
from nodeagent.features.backups.restore_changes import SetRecord
from nodeagent.machine.model import Entries, Member, Token
from nodeagent.spec.spec import NodeSpec
from nodeagent.steps.records import backup_records
from nodeagent.steps.records.backup_records import FormerNode, Restored
from nodeagent.steps.records.kv_keys import Keys
from nodeagent.steps.swarm import saved_labels
from nodeagent.steps.swarm.saved_labels import Place

VACANT_S = 86400.0  # after which a new machine is nobody's heir


def seat(
    spec: NodeSpec,
    entries: Entries,
    members: Sequence[Member],
    tokens: Mapping[str, Token],
    restored: Restored,
    now: float,
) -> list[Change]:
    """Return what fills the places that can be filled now; `members` are the living ones."""
    machines = {member.node_id for member in members}
    back = [node for node in restored.vacant if node.machine in machines]
    vacant = [node for node in restored.vacant if node not in back]
    seated = [*restored.seated, *(node.machine for node in back)]
    changes: list[Change] = []
    newcomers = [member for member in members if member.node_id not in seated]
    if abs(now - restored.at) > VACANT_S:  # the step `members` removes them, as any that are gone
        vacant = []
    for former, heir in list(pairs(vacant, newcomers)):
        changes += _hand_over(spec, tokens, former, heir)
        vacant.remove(former)
        if heir is not None:
            seated.append(heir.node_id)
    if len(vacant) == len(restored.vacant):
        return []
    key = Keys(spec.key_prefix).restored
    new_record = replace(restored, vacant=tuple(vacant), seated=tuple(seated) if vacant else ())
    reason = f"note which nodes are still missed: {', '.join(n.name for n in vacant) or 'none'}"
    return [
        *changes,
        UpdateRecord(key, backup_records.dump(new_record), entries[key].index, reason),
    ]


def pairs(
    vacant: Sequence[FormerNode], newcomers: Sequence[Member]
) -> Iterator[tuple[FormerNode, Member | None]]:
    """Yield former nodes with their heirs; None for a server more than the cluster has now."""
    by_name = {member.name: member for member in newcomers}
    for former in vacant:
        if former.name in by_name:
            yield former, by_name[former.name]
    taken_names = by_name.keys() & {former.name for former in vacant}
    free_places = sorted((each for each in vacant if each.name not in taken_names), key=_in_order)
    others = sorted((each for each in newcomers if each.name not in taken_names), key=_in_order)
    former_workers = [each for each in free_places if not each.is_server]
    workers = [each for each in others if not each.server]
    if len(workers) >= len(former_workers):
        yield from zip(former_workers, workers, strict=False)
    # Consul has its first leader when all servers are there, so no more of them will come.
    servers = (each for each in others if each.server)
    for former in free_places:
        if former.is_server:
            yield former, next(servers, None)


def _in_order(node: FormerNode | Member) -> str:
    """Return what sorts worker2 before worker10."""
    return re.sub(r"\d+", lambda digits: digits[0].zfill(20), node.name)


def _hand_over(
    spec: NodeSpec, tokens: Mapping[str, Token], former: FormerNode, heir: Member | None
) -> Iterator[Change]:
    """The step `members` does the rest: it gives nodes their places, and removes who has left."""
    keys = Keys(spec.key_prefix)
    if heir is not None:
        place = Place("", heir.node_id, former.labels, former.availability)
        if not place.is_plain:
            # Whatever the servers have noted of the heir meanwhile is in the Swarm, too.
            reason = f"give {heir.name} the labels and the availability of the former {former.name}"
            yield SetRecord(saved_labels.key(spec, heir.name), backup_records.dump(place), reason)
    if former.entry and not former.is_server:  # so that its tasks are started elsewhere at once
        yield RemoveSwarmNode(former.entry, f"the former {former.name}")
    if heir is None or heir.name != former.name:
        reason = f"note that {former.name} is gone for good"
        yield SetRecord(keys.leaving(former.name), f"left {former.entry or 'none'}", reason)
        return
    if former.is_server and not heir.server:
        yield DeleteKeys((keys.server(former.name),), f"free the name {former.name}")
    for token in tokens.values():
        if token.description in former.tokens:  # the heir's own is described otherwise
            yield DeleteToken(token.accessor, token.description)

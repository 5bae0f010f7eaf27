"""After a cluster restore, gives each new machine the labels and the volumes of a lost node.

A machine with the hostname of a former node replaces that node immediately. The other machines are
matched by role, in the order of their names, once there are enough of them for all former nodes.
Until then, a machine with the right hostname may still be booting.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import chain, repeat

from nodeagent.agent.converge.changes import Change
from nodeagent.agent.converge.cluster_changes import (
    DeleteKeys,
    DeleteToken,
    RemoveSwarmNode,
    UpdateRecord,
)
from nodeagent.agent.features.volumes.cluster_records import ClusterRecords
from nodeagent.agent.steps.saved_labels import SavedLabels, labels_key
from nodeagent.core import json_records
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import DAY_S
from nodeagent.machine.model import Entries, Member, Op, Token
from nodeagent.machine.protocols import Host
from nodeagent.shared.backups import restore_states
from nodeagent.shared.records.backup_records import FormerNode, RestoreRecord
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec.spec import NodeSpec

MAX_UNASSIGNED_S = DAY_S  # after a restore; a machine that joins later replaces no node


@frozen_dataclass
class SetRecord:
    """Write one of the cluster's keys in Consul unconditionally, without compare-and-set."""

    key: str
    value: str
    reason: str

    def __str__(self) -> str:
        return self.reason

    def apply(self, host: Host) -> None:
        host.consul.transact(Op("set", self.key, self.value))


def assign_replacements(
    spec: NodeSpec,
    entries: Entries,
    members: Sequence[Member],
    tokens: Mapping[str, Token],
    restored: RestoreRecord,
    now: float,
    *,
    are_all: bool = False,
) -> list[Change]:
    """Return the changes that assign new machines to former nodes, as far as is possible now.

    `members` are the live members of Consul. With `are_all`, no further machine is waited for.
    """
    live_ids = {member.node_id for member in members}
    returned = [node for node in restored.unassigned if node.consul_id in live_ids]
    unassigned = [node for node in restored.unassigned if node not in returned]
    assigned = [*restored.assigned, *(node.consul_id for node in returned)]
    records = ClusterRecords(KvKeys(spec.key_prefix), entries, {})
    changes = [change for node in returned for change in _keep_volumes(records, node)]
    new_members = [member for member in members if member.node_id not in assigned]
    if abs(now - restored.at) > MAX_UNASSIGNED_S:  # the step `members` removes them as usual
        unassigned = []
        for restore in records.unchosen:
            reason = "leave it to the owner where the volumes of a former node are restored"
            changes += records.write_restore(replace(restore, is_automatic=False), reason)
    for former, replacement in list(match_replacements(unassigned, new_members, are_all=are_all)):
        if replacement is not None:
            changes += _pass_volumes(records, former, replacement)
        changes += _replacement_changes(spec, tokens, former, replacement)
        unassigned.remove(former)
        if replacement is not None:
            assigned.append(replacement.node_id)
    if len(unassigned) == len(restored.unassigned):
        return []
    key = KvKeys(spec.key_prefix).restored
    new_record = replace(
        restored, unassigned=tuple(unassigned), assigned=tuple(assigned) if unassigned else ()
    )
    missing_names = ", ".join(node.name for node in unassigned) or "none"
    reason = f"record which nodes are still missing: {missing_names}"
    return [
        *changes,
        UpdateRecord(key, json_records.dump(new_record), entries[key].index, reason),
    ]


def assign_all(
    spec: NodeSpec, host: Host, records: ClusterRecords, members: Sequence[Member]
) -> None:
    """Assign the available machines, and give up on the other former nodes; raises HostError."""
    assert records.restored is not None
    tokens, now = host.consul.tokens() if spec.is_secured else {}, host.clock.now()
    for assignment in assign_replacements(
        spec, records.entries, members, tokens, records.restored, now, are_all=True
    ):
        assignment.apply(host)


def can_assign(restored: RestoreRecord, members: Sequence[Member]) -> bool:
    """Whether `assign_replacements` can assign any of these live members."""
    if any(member.node_id == node.consul_id for node in restored.unassigned for member in members):
        return True
    new_members = [member for member in members if member.node_id not in restored.assigned]
    return any(match_replacements(restored.unassigned, new_members))


def match_replacements(
    unassigned: Sequence[FormerNode], new_members: Sequence[Member], *, are_all: bool = False
) -> Iterator[tuple[FormerNode, Member | None]]:
    """Yield each former node that can be matched now, with its replacement.

    The replacement is None for a server if the new cluster has fewer servers than the old one.
    """
    by_name = {member.name: member for member in new_members}
    for former in unassigned:
        if former.name in by_name:
            yield former, by_name[former.name]
    taken_names = by_name.keys() & {former.name for former in unassigned}
    unmatched = sorted(
        (each for each in unassigned if each.name not in taken_names), key=_natural_sort_key
    )
    others = sorted(
        (each for each in new_members if each.name not in taken_names), key=_natural_sort_key
    )
    former_workers = [each for each in unmatched if not each.is_server]
    workers = [each for each in others if not each.server]
    if are_all or len(workers) >= len(former_workers):
        yield from zip(former_workers, chain(workers, repeat(None)), strict=False)
    # Consul elects its first leader when all servers have joined, so no more will come.
    servers = (each for each in others if each.server)
    for former in unmatched:
        if former.is_server:
            yield former, next(servers, None)


def _natural_sort_key(node: FormerNode | Member) -> str:
    """Return a key that sorts worker2 before worker10."""
    return re.sub(r"\d+", lambda digits: digits[0].zfill(20), node.name)


def _pass_volumes(records: ClusterRecords, former: FormerNode, new: Member) -> Iterator[Change]:
    for restore in records.unchosen:
        if restore.repository == former.repository:
            reason = f"have {new.name} restore the volumes of the former {former.name}"
            yield from records.write_restore(
                replace(restore, node=new.name, consul_id=new.node_id), reason
            )


def _keep_volumes(records: ClusterRecords, survivor: FormerNode) -> Iterator[Change]:
    for restore in records.unchosen:
        if restore.repository == survivor.repository:
            message = f"it has survived, and keeps {', '.join(restore.names)}"
            kept = replace(restore, node=survivor.name, message=message)
            kept = restore_states.after(kept, "in place")
            yield from records.write_restore(kept, f"record that {survivor.name} keeps its volumes")


def _replacement_changes(
    spec: NodeSpec, tokens: Mapping[str, Token], former: FormerNode, replacement: Member | None
) -> Iterator[Change]:
    """Yield the changes that pass a former node's labels to its replacement, and retire it.

    The step `members` does the rest: it applies the saved labels, and removes nodes that have left.
    """
    keys = KvKeys(spec.key_prefix)
    if replacement is not None:
        saved = SavedLabels("", replacement.node_id, former.labels, former.availability)
        if not saved.is_default:
            # Labels that the servers have saved for the replacement meanwhile can be overwritten,
            # because the Swarm has them, too.
            name = replacement.name
            reason = f"give {name} the labels and the availability of the former {former.name}"
            yield SetRecord(labels_key(spec, name), json_records.dump(saved), reason)
    if former.swarm_node_id and not former.is_server:  # so that its tasks are rescheduled at once
        yield RemoveSwarmNode(former.swarm_node_id, f"the former {former.name}")
    if replacement is None or replacement.name != former.name:
        reason = f"record that {former.name} is permanently gone"
        yield SetRecord(keys.leaving(former.name), f"left {former.swarm_node_id or 'none'}", reason)
        return
    if former.is_server and not replacement.server:
        yield DeleteKeys((keys.server(former.name),), f"free the name {former.name}")
    for token in tokens.values():
        if token.description in former.tokens:  # the new token has a different description
            yield DeleteToken(token.accessor, token.description)

"""After a cluster's restore, chooses the backups of its volumes, and nodes for those without one.

It makes the choice that the owner's computer has shown before it changed any machine. Where that is
doubtful, as with user-data that nobody has checked, the services wait for `nodeagent restore`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from nodeagent.agent.converge.changes import Change
from nodeagent.agent.features.volumes import send_cluster_backup
from nodeagent.agent.features.volumes.cluster_records import ClusterRecords
from nodeagent.agent.features.volumes.hold_services import Swarm
from nodeagent.core.errors import HostError
from nodeagent.core.redaction import safe_line
from nodeagent.machine.protocols import Host
from nodeagent.shared.backups import backup_names, choice, holds
from nodeagent.shared.backups.choice import Chooser, Selection
from nodeagent.shared.records.backup_records import RestoreRecord
from nodeagent.shared.records.volume_records import VolumeRestore
from nodeagent.spec.spec import NodeSpec

JOIN_TIMEOUT_S = 120.0  # for all new machines to join, before a volume is given to any of them


def next_changes(
    spec: NodeSpec, host: Host, records: ClusterRecords, restored: RestoreRecord
) -> list[Change]:
    """Return the changes for the restores that can go on. This reads the storage."""
    absent = {node.repository for node in restored.unassigned}
    due = [each for each in records.unchosen if each.node or each.repository not in absent]
    if not due:
        return []
    swarm = Swarm.read(host)
    if without_node := [restore for restore in due if not restore.node]:
        names = [member.name for member in host.consul.members() if member.alive]
        have_joined = all(name in records.nodes and swarm.ready_node(name) for name in names)
        if have_joined or host.clock.now() - restored.at > JOIN_TIMEOUT_S:
            return list(_place(without_node[0], records, swarm))
        if due == without_node:
            return []
    due = [restore for restore in due if restore.node]
    try:
        chooser = _chooser(spec, host, records, restored, swarm, due)
    except HostError as error:
        chosen = [replace(restore, error=safe_line(str(error))) for restore in due]
    else:
        chosen = [_with_backups(restore, chooser) for restore in due]
    return [
        change
        for restore in chosen
        for change in records.write_restore(restore, f"choose the backups for {restore.node}")
    ]


def _place(restore: VolumeRestore, records: ClusterRecords, swarm: Swarm) -> Iterator[Change]:
    """Give the volumes of a machine that has no successor to another one."""
    nodes = [node for node in swarm.nodes if node.name in records.nodes]
    node = holds.free_node(restore, swarm.services, nodes, records.restores)
    if node:
        placed = replace(restore, node=node, consul_id=records.nodes[node].consul_id)
    else:
        placed = replace(restore, is_automatic=False, error="each node has a volume of that name")
    yield from records.write_restore(placed, "choose a node for the volumes of a former one")


def _chooser(
    spec: NodeSpec,
    host: Host,
    records: ClusterRecords,
    restored: RestoreRecord,
    swarm: Swarm,
    restores: Sequence[VolumeRestore],
) -> Chooser:
    opened = send_cluster_backup.open_storage(spec, host)
    names = {name for restore in restores for name in restore.names}
    stored = replace(opened.read_cluster(), problems=())
    stored = opened.read_volumes(stored, records.repository_names, names.__contains__)
    name = backup_names.file_name(spec.cluster, restored.taken_at, restored.sha256)
    return Chooser(
        stored,
        Selection(spec.restore.at or "", spec.restore.sources),
        host.clock.now(),
        records.repository_names,
        swarm.by_name,
        choice.end_for_volumes(stored, name, restored.taken_at),
    )


def _with_backups(restore: VolumeRestore, chooser: Chooser) -> VolumeRestore:
    """Return a restore that can begin, or else one that waits and says why."""
    try:
        chosen = chooser.choose(restore)
    except HostError as error:
        return replace(restore, error=safe_line(str(error)))
    if chosen.missing:
        lack = f"there is no backup of {' and '.join(chosen.missing)} from that time"
        _, options = next(choice.ways_without(chosen, chooser.selection))
        return replace(restore, is_automatic=False, error=lack, fix=(restore.services[0], *options))
    if chosen.doubts:
        return replace(restore, is_automatic=False, error=safe_line(chosen.doubts[0].reason))
    return replace(chosen.restore, state="downloading", error="")

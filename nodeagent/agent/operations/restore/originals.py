"""Keeps `restore --as` from silently taking a backup that is older than the original volume.

An original that no service writes to is probably being renamed, so the user has to choose. An
original that is in use is being copied, so the restore only says what the copy lacks.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from nodeagent.agent.features.volumes.backup.backup_command import back_up_now
from nodeagent.agent.features.volumes.cluster_records import ClusterRecords
from nodeagent.agent.operations.restore.volume_plan import VolumePlanner
from nodeagent.core.advice import Fix, Line
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import RefusedError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import exact_time, format_time
from nodeagent.machine import polling
from nodeagent.machine.protocols import Host
from nodeagent.shared.backups import backup_volumes
from nodeagent.shared.records.volume_records import VolumeBackup, VolumeRestore
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes.judge import stopping_writes
from nodeagent.shared.volumes.mounts import writes_to
from nodeagent.spec.spec import NodeSpec

POLL_S = 1.0
STOP_TIMEOUT_S = 120.0  # for the tasks of a stack that has just been removed


@frozen_dataclass
class NewBackups:
    """The result of --backup-first."""

    started_at: Mapping[str, float]  # by the node's name, and by its clock
    stopping: frozenset[str]  # the volumes on which a task had not stopped yet
    failures: Sequence[str]

    def includes(self, backup: VolumeBackup, node: str) -> bool:
        is_new = node in self.started_at and backup.taken_at >= int(self.started_at[node])
        return is_new and backup.node == node and backup.volume not in self.stopping


def back_up(spec: NodeSpec, host: Host) -> NewBackups:
    """Back up all volumes, once the tasks that are stopping have stopped; raises HostError."""
    for _ in polling.attempts(host.clock, interval_s=POLL_S, timeout_s=STOP_TIMEOUT_S):
        stopping = frozenset(
            mount.data_name for _, mount in stopping_writes(SwarmListing.read(host))
        )
        if not stopping:
            break
    failures = back_up_now(spec, host)
    records = ClusterRecords.read(spec, host)
    started_at = {
        name: node.report.started_at
        for name, node in records.nodes.items()
        if node.report.requested_at >= records.requested_at
    }
    return NewBackups(started_at, stopping, failures)


def remarks(
    planner: VolumePlanner, restores: Sequence[VolumeRestore], new: NewBackups | None
) -> list[Line]:
    """Return the lines that say what the chosen backups lack; raises RefusedError."""
    request = planner.request
    older = _older_than_originals(planner, restores, new)
    if not older or request.selection.at:
        return []
    if request.is_backed_up_first and new is None:
        return ["The originals are backed up first, and those backups are restored instead."]
    backup, node = older[0]
    current = shell_command(*replace(request, is_backed_up_first=True).whole_command)
    if new is not None:
        lines: list[Line] = [
            f"nothing was restored, because {node} has no new backup of {backup.volume}."
        ]
        raise RefusedError([*lines, *new.failures, "To try again:", Fix(current)])
    subject = (
        f"{backup.volume} is still on {node}, and may have changed since its backup of "
        f"{format_time(backup.taken_at)}"
    )
    if writers := _running_writers(planner, [each.volume for each, _ in older]):
        scale = shell_command("docker", "service", "scale", *(f"{name}=0" for name in writers))
        return [
            f"{subject}. For a copy with all of its data, stop its services on a server, and "
            "restore a new backup:",
            Fix(scale),
            Fix(current),
        ]
    taken_at = [volume.backup.taken_at for r in restores for volume in r.volumes if volume.backup]
    selection = replace(request.selection, at=exact_time(max(taken_at)))
    lines = [f"nothing was restored, because {subject}."]
    lines += ["To restore what it has now:", Fix(current), "To restore that backup anyway:"]
    lines.append(Fix(shell_command(*replace(request, selection=selection).whole_command)))
    raise RefusedError(lines)


def _home_of(planner: VolumePlanner, volume: str) -> list[str]:
    """Return the nodes that still have a volume's live copy, even if they are down."""
    locations = planner.locations
    if locations.is_deleted(volume):
        return []
    labelled, copies = locations.nodes_of(volume), locations.nodes_with_copy(volume)
    if not locations.is_recorded(volume):
        return [node.name for node in copies]
    return [node.name for node in labelled if node in copies or volume.startswith("/")]


def _older_than_originals(
    planner: VolumePlanner, restores: Sequence[VolumeRestore], new: NewBackups | None
) -> list[tuple[VolumeBackup, str]]:
    """Return each chosen backup whose original may be newer, with the original's node."""
    older = []
    for volume in [volume for restore in restores for volume in restore.volumes]:
        backup, nodes = volume.backup, _home_of(planner, volume.stored_name)
        if backup is None or not volume.former_name or not nodes:
            continue
        node = backup.node if backup.node in nodes else nodes[0]
        is_of_other_node = planner.request.selection.sources and backup.node != node
        if not (is_of_other_node or (new and new.includes(backup, node))):
            older.append((backup, node))
    return older


def _running_writers(planner: VolumePlanner, volumes: Sequence[str]) -> list[str]:
    return [
        service.name
        for service in backup_volumes.users(planner.swarm.by_name, volumes)
        if (service.replicas or service.is_global) and not service.is_job
        if any(writes_to(service, volume) for volume in volumes)
    ]

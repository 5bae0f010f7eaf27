"""Makes a new server whose spec has `restore` wait until the backup is restored.

Until then it admits no node and creates no Swarm. The step `quorum` calls this once Consul has a
leader. The restore runs in a transient unit (agent/features/backups/restore/whole_cluster.py),
because the agent's sandbox cannot write the Engine's data.
"""

from __future__ import annotations

from collections.abc import Iterable

from nodeagent.agent.converge.changes import StartTransientUnit
from nodeagent.agent.converge.plan import Plan, block, change, wait
from nodeagent.core import paths
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import Member
from nodeagent.machine.protocols import Host
from nodeagent.shared.records.backup_records import RestoreProgress, RestoreRecord
from nodeagent.spec.spec import NodeSpec, Spec

START_RESTORE = StartTransientUnit(
    paths.RESTORE_UNIT,
    "restore the cluster from its backup",
    (str(paths.LAUNCHER), "restore-here"),
)


@frozen_dataclass
class UnfinishedRestore:
    """A restore that has not finished yet."""

    progress: RestoreProgress
    is_running: bool


def needs_restore(spec: Spec, host: Host) -> bool:
    """Whether this server has to restore a backup.

    The key `restore` stays in its spec for ever, so it counts only until the server is in a Swarm.
    """
    if not spec.is_server or not spec.restore.sha256:
        return False
    return not host.files.exists(paths.SWARM_MODE)


def assigning_server(restored: RestoreRecord, members: Iterable[Member]) -> str:
    """Return the one server that assigns the saved labels of lost nodes to replacement nodes."""
    servers = [member.name for member in members if member.server and member.alive]
    return restored.node if restored.node in servers else min(servers, default="")


def observe(spec: NodeSpec, host: Host) -> UnfinishedRestore | None:
    """Return None if there is nothing to restore, or the restore has finished."""
    if not needs_restore(spec, host):
        return None
    # Read first, because the unit reports "done" before it ends.
    is_running = host.systemd.unit(paths.RESTORE_UNIT).is_active
    progress = RestoreProgress.parse(host.files.read(paths.RESTORE_PROGRESS))
    return None if progress.is_done else UnfinishedRestore(progress, is_running)


def diff(restore: UnfinishedRestore) -> Plan:
    """Start the restore if it does not run; otherwise wait or block as its progress says."""
    progress = restore.progress
    if not restore.is_running:
        return change(START_RESTORE)
    if progress.fix:
        return block(progress.message, fix=progress.fix)
    return wait(progress.message)

"""A new server whose spec has `restore` admits nobody and makes no Swarm before the backup is back.

The step `quorum` asks here once Consul has a leader. The work is done by a process of its own
(features/backups/restore.py): the agent's sandbox cannot write the Engine's data.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from nodeagent import paths
from nodeagent.converge.changes import StartTransientUnit
from nodeagent.converge.plan import Plan, block, change, wait
from nodeagent.machine.model import Member
from nodeagent.machine.protocols import Host
from nodeagent.spec.spec import NodeSpec, Spec
from nodeagent.steps.records.backup_records import Progress, Restored

RESTORE = StartTransientUnit(
    paths.RESTORE_UNIT,
    "restore the cluster from its backup",
    (str(paths.LAUNCHER), "restore-here"),
)


@dataclass(frozen=True)
class Restoration:
    """One that is not done yet."""

    progress: Progress
    is_at_work: bool


def is_to_restore(spec: Spec, host: Host) -> bool:
    """Only a server that has never been in a Swarm is: the key stays in its spec for ever."""
    if not spec.is_server or not spec.restore.sha256:
        return False
    return not host.files.exists(paths.SWARM_MODE)


def seating_server(restored: Restored, members: Iterable[Member]) -> str:
    """Return the one server that gives the places of lost nodes to new machines."""
    servers = [member.name for member in members if member.server and member.alive]
    return restored.node if restored.node in servers else min(servers, default="")


def observe(spec: NodeSpec, host: Host) -> Restoration | None:
    if not is_to_restore(spec, host):
        return None
    is_at_work = host.systemd.unit(paths.RESTORE_UNIT).is_active  # first: it says "done", then ends
    progress = Progress.parse(host.files.read(paths.RESTORE_PROGRESS))
    return None if progress.is_done else Restoration(progress, is_at_work)


def diff(restoration: Restoration) -> Plan:
    progress = restoration.progress
    if not restoration.is_at_work:
        return change(RESTORE)
    if progress.fix:
        return block(progress.message, fix=progress.fix)
    return wait(progress.message)

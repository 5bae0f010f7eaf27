"""Starts the job that takes, copies and sends backups, in a transient unit, when work is due.

The agent itself only reads the backup index once in a full round, and writes a summary of it for
`status` and `diagnose`.
"""

from __future__ import annotations

from dataclasses import replace

from nodeagent.agent.converge.background_job import BackgroundJob
from nodeagent.agent.converge.changes import StartTransientUnit
from nodeagent.agent.converge.cycle import Cycle
from nodeagent.agent.features.backups import retention, saved_state, shared_index
from nodeagent.agent.features.backups.saved_state import BackupState
from nodeagent.agent.steps.consul import wait_for_restore
from nodeagent.agent.steps.members.node_labels import MANAGED_LABELS_LABEL
from nodeagent.core import json_records, paths
from nodeagent.machine.model import ABSENT
from nodeagent.machine.protocols import Host
from nodeagent.shared.backups import missing_volumes
from nodeagent.shared.records.backup_records import BackupIndex, BackupSummary, RestoreRecord
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec.spec import NodeSpec

# A new cluster is empty at first, so its first backup waits until it has been ready for so long.
FIRST_BACKUP_DELAY_S = 600.0
BACKUP = StartTransientUnit(
    paths.BACKUP_UNIT,
    "take, copy and send backups",
    (str(paths.LAUNCHER), "backup-here"),
    ("LogLevelMax=notice", "Nice=10"),
)


class BackupTimer:
    """Starts the job when a task is due; for the same task again only after an interval."""

    def __init__(self, host: Host) -> None:
        self.host = host
        self._backup_job = BackgroundJob(host, BACKUP, retention.RETRY_S)
        self._restore_job = BackgroundJob(host, wait_for_restore.START_RESTORE)
        self._has_summary = False
        self._started_for: tuple[str, BackupIndex] | None = None  # the task and the index

    def after_round(self, spec: NodeSpec, cycle: Cycle) -> None:
        """Write the summary, and start the backup job or the restore job if one has work."""
        if not (cycle.is_ready or cycle.paused):
            return
        if cycle.is_partial and self._has_summary:
            return  # a change of the index causes a full round
        host = self.host
        now = host.clock.now()
        keys = KvKeys(spec.key_prefix)
        entries = host.consul.get(keys.backups)
        index_entry = entries.get(keys.backup_index, ABSENT)
        index = shared_index.without_errors(BackupIndex.parse(index_entry.value))
        restored = RestoreRecord.parse(entries.get(keys.restored, ABSENT).value)
        state = saved_state.current(spec.backups, index, host.files, now)
        volumes = missing_volumes.in_swarm(host) if spec.is_server else None
        summary = json_records.dump(
            replace(summarise(spec, index, restored, state), volumes=volumes)
        )
        if summary != host.files.read(paths.BACKUP_SUMMARY):
            host.files.write(paths.BACKUP_SUMMARY, summary, 0o644)
        self._has_summary = True
        if cycle.paused:
            return
        saved_state.save(state, host.files)
        shared_index.withhold_errors(spec, host, index_entry)
        if spec.is_server and restored and restored.unassigned:
            is_ours = (
                wait_for_restore.assigning_server(restored, host.consul.members())
                == host.network.hostname()
            )
            if is_ours:  # the job may have ended, for example with a reboot
                self._restore_job.start()
        task = self._due_task(spec, index, now, now - state.waiting_since)
        if task and self._backup_job.start(is_urgent=(task, index) != self._started_for):
            self._started_for = (task, index)

    def _due_task(self, spec: NodeSpec, index: BackupIndex, now: float, waited_s: float) -> str:
        """Return the name of the task that is due; "" if there is none."""
        node = self.host.network.hostname()
        is_too_early = not index.taken_at and waited_s < min(
            FIRST_BACKUP_DELAY_S, spec.backups.every_s
        )
        if retention.is_backup_due(spec, node, index, now) and not is_too_early:
            return "take"
        files = self.host.files
        if files.exists(paths.BACKUP_WORK) and not files.is_locked(paths.BACKUP_LOCK):
            return "tidy"
        if not index.backups:
            return ""
        local_names = files.names(paths.BACKUPS)
        if retention.backups_to_send(spec, index, local_names, now):
            return "send"
        if not retention.is_replica_holder(spec, node, index):
            return "drop" if retention.obsolete_copies(index, local_names) else ""
        return "copy" if retention.backups_to_copy(spec, index, local_names) else ""


def summarise(
    spec: NodeSpec, index: BackupIndex, restored: RestoreRecord | None, state: BackupState
) -> BackupSummary:
    """Return what any user of this node may know about the backups."""
    unassigned = []
    for node in restored.unassigned if restored else ():
        pairs = [
            f"{name}={value}" for name, value in node.labels.items() if name != MANAGED_LABELS_LABEL
        ]
        if pairs:
            unassigned.append(f"{node.name} ({', '.join(pairs)})")
    sizes = {backup.name: backup.size for backup in index.backups}
    kept_now = retention.retained(sizes, state.max_bytes)
    expiring = kept_now - retention.retained(sizes, spec.backups.size_bytes)
    return BackupSummary(
        every_s=spec.backups.every_s,
        since=index.taken_at or state.waiting_since,
        taken_at=index.taken_at,
        sent_at=index.sent_at,
        tried_at=max([index.taken_at, *(failure.at for failure in index.failures.values())]),
        has_command=_has_send_command(spec, index),
        error=", ".join(map(_describe_failure, sorted(index.failures))),
        unassigned=", ".join(unassigned),
        expiring=len(expiring),
        expires_at=state.lowered_at + saved_state.SMALLER_SIZE_DELAY_S if expiring else 0.0,
    )


def _has_send_command(spec: NodeSpec, index: BackupIndex) -> bool:
    """A worker's spec lacks `backups.send`, so it goes by what the servers have lately done."""
    if spec.is_server:
        return spec.backups.send is not None
    has_sent = any(backup.is_sent for backup in index.backups[-2:])
    return has_sent or retention.SEND_COMMAND in index.failures


def _describe_failure(name: str) -> str:
    """Say what has failed, but not why: a command's output may be confidential."""
    return (
        f"{name} has failed"
        if name in (retention.BEFORE_COMMAND, retention.SEND_COMMAND)
        else f"{name} could take none"
    )

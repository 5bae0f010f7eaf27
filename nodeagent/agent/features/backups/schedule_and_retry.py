"""When backups are due to be taken, copied and sent; starts the job for that in a transient unit.

The agent itself only reads the backup index once in a full round, and writes a summary of it for
`status` and `diagnose`.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from nodeagent.agent.converge.background_job import BackgroundJob
from nodeagent.agent.converge.changes import StartTransientUnit
from nodeagent.agent.converge.cycle import Cycle
from nodeagent.agent.features.backups import retention, saved_state, shared_index
from nodeagent.agent.features.backups.collect_status import summarise
from nodeagent.agent.features.backups.shared_index import SEND_COMMAND
from nodeagent.agent.features.volumes.cluster_records import backed_up_volumes, read_if_possible
from nodeagent.agent.steps.consul import wait_for_restore
from nodeagent.core import json_records, paths
from nodeagent.machine.model import ABSENT
from nodeagent.machine.protocols import Host
from nodeagent.shared.backups import backup_volumes
from nodeagent.shared.records.backup_records import BackupIndex, RestoreRecord, StoredBackup
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec.spec import NodeSpec

# A new cluster is empty at first, so its first backup waits until it has been ready for so long.
FIRST_BACKUP_DELAY_S = 600.0
RETRY_S = 300.0  # after a failure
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
        self._backup_job = BackgroundJob(host, BACKUP, RETRY_S)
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
        records = read_if_possible(spec, host)
        backed_up = backed_up_volumes(records)
        volumes = backup_volumes.missing_in_swarm(host, backed_up) if spec.is_server else None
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
        if spec.is_server and restored and (restored.unassigned or records.unchosen):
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
        if is_backup_due(spec, node, index, now) and not is_too_early:
            return "take"
        files = self.host.files
        if files.exists(paths.BACKUP_WORK) and not files.is_locked(paths.BACKUP_LOCK):
            return "tidy"
        if not index.backups:
            return ""
        local_names = files.names(paths.BACKUPS)
        if backups_to_send(spec, index, local_names, now):
            return "send"
        if not retention.is_replica_holder(spec, node, index):
            return "drop" if retention.obsolete_copies(index, local_names) else ""
        return "copy" if retention.backups_to_copy(spec, index, local_names) else ""


def is_backup_due(spec: NodeSpec, node: str, index: BackupIndex, now: float) -> bool:
    """Whether this node is to take a backup.

    A last backup far in the future was taken with a wrong clock, and counts as old.
    """
    every_s = spec.backups.every_s
    if not spec.is_server or spec.rehearsal or not every_s or _has_just_failed(index, node, now):
        return False
    return abs(now - index.taken_at) >= every_s


def backups_to_send(
    spec: NodeSpec, index: BackupIndex, local_names: Collection[str], now: float
) -> list[StoredBackup]:
    """Return the backups for which this node is to run `backups.send`, the oldest first."""
    has_command = spec.is_server and spec.backups.send_command and not spec.rehearsal
    if not has_command or _has_just_failed(index, SEND_COMMAND, now):
        return []
    return [each for each in index.backups if not each.is_sent and each.name in local_names]


def _has_just_failed(index: BackupIndex, name: str, now: float) -> bool:
    failure = index.failures.get(name)
    return failure is not None and abs(now - failure.at) < RETRY_S

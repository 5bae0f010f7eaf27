"""Decides when cluster backups are due, starts the backup job, and summarises their state.

This is the only part of cluster backups that runs inside the agent. Once in each full round, the
timer reads the backup index from Consul and writes a summary for `status` and `diagnose`. If a
backup has to be taken, copied or sent, it starts backup_job.py in a transient unit.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from nodeagent.agent.converge.changes import BackgroundJob, StartTransientUnit
from nodeagent.agent.converge.cycle import Cycle
from nodeagent.agent.features.cluster_backups.retention import retained
from nodeagent.agent.features.volumes.cluster_records import backed_up_volumes, read_if_possible
from nodeagent.agent.steps import quorum
from nodeagent.agent.steps.disruption import anonymous_without_backup
from nodeagent.agent.steps.labels import MANAGED_LABELS_LABEL
from nodeagent.core import json_records, paths
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import DAY_S
from nodeagent.core.redaction import Redactor
from nodeagent.machine.model import ABSENT, Entry, Op
from nodeagent.machine.protocols import Files, Host
from nodeagent.shared.backups import backup_volumes
from nodeagent.shared.backups.backup_names import backup_names, taken_at
from nodeagent.shared.records.backup_records import (
    BEFORE_COMMAND,
    BackupFailure,
    BackupIndex,
    BackupSummary,
    RestoreRecord,
    StoredBackup,
)
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec.keys import Backups
from nodeagent.spec.spec import NodeSpec

# A new cluster is empty at first, so its first backup waits until it has been ready for this long.
FIRST_BACKUP_DELAY_S = 600.0
RETRY_S = 300.0  # after a failure

#: A reduced `backups.size` takes effect only after this delay, because it may be a typo.
SMALLER_SIZE_DELAY_S = 7 * DAY_S
WITHHELD = "it has failed; to see why, run sudo nodeagent backup on a server"
MAX_ERROR_LENGTH = 300  # characters
SEND_COMMAND = "backups.send"  # these are keys of `BackupIndex.failures`
STORE_COMMAND = "the copy to the storage"  # if `backups.send` is a different command
COMMANDS = (SEND_COMMAND, BEFORE_COMMAND, STORE_COMMAND)
BACKUP = StartTransientUnit(
    paths.BACKUP_UNIT,
    "take, copy and send backups",
    (str(paths.LAUNCHER), "backup-here"),
    ("LogLevelMax=notice", "Nice=10"),
)


@frozen_dataclass
class BackupState:
    """What a node remembers about backups across restarts and reboots (paths.BACKUP_STATE).

    Only the agent saves it. The backup job derives the same values from the saved file. Times are
    in seconds since 1970, and 0 if they do not apply.
    """

    waiting_since: json_records.Seconds  # for the cluster's first backup
    max_bytes: int  # the size limit that is in force
    lowered_at: json_records.Seconds  # when the spec's limit was reduced below it


class BackupTimer:
    """Starts the backup job when a task is due, and retries the same task after an interval."""

    def __init__(self, host: Host) -> None:
        self.host = host
        self._backup_job = BackgroundJob(host, BACKUP, RETRY_S)
        self._restore_job = BackgroundJob(host, quorum.START_RESTORE)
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
        index = _without_errors(BackupIndex.parse(index_entry.value))
        restored = RestoreRecord.parse(entries.get(keys.restored, ABSENT).value)
        state = current_state(spec.backups, index, host.files, now)
        records = read_if_possible(spec, host)
        backed_up = backed_up_volumes(records)
        volumes = None
        if spec.is_server:
            anonymous = anonymous_without_backup(spec, host)
            volumes = backup_volumes.missing_in_swarm(host, backed_up, anonymous)
        summary = json_records.dump(
            replace(summarise(spec, index, restored, state), volumes=volumes)
        )
        if summary != host.files.read(paths.BACKUP_SUMMARY):
            host.files.write(paths.BACKUP_SUMMARY, summary, 0o644)
        self._has_summary = True
        if cycle.paused:
            return
        _save_state(state, host.files)
        _withhold_errors(spec, host, index_entry)
        if spec.is_server and restored and (restored.unassigned or records.unchosen):
            is_ours = (
                quorum.assigning_server(restored, host.consul.members()) == host.network.hostname()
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
        if not is_replica_holder(spec, node, index):
            return "drop" if obsolete_copies(index, local_names) else ""
        return "copy" if backups_to_copy(spec, index, local_names) else ""


# -- Due tasks


def is_backup_due(spec: NodeSpec, node: str, index: BackupIndex, now: float) -> bool:
    """Whether this node should take a backup now.

    A last backup dated far in the future was taken with a wrong clock, and counts as old.
    """
    every_s = spec.backups.every_s
    if not spec.is_server or spec.rehearsal or not every_s or _has_just_failed(index, node, now):
        return False
    return abs(now - index.taken_at) >= every_s


def backups_to_send(
    spec: NodeSpec, index: BackupIndex, local_names: Collection[str], now: float
) -> list[StoredBackup]:
    """Return the backups for which this node should run `backups.send`, oldest first."""
    has_command = spec.is_server and spec.backups.send_command and not spec.rehearsal
    if not has_command or _has_just_failed(index, SEND_COMMAND, now):
        return []
    return [each for each in index.backups if not each.is_sent and each.name in local_names]


def _has_just_failed(index: BackupIndex, name: str, now: float) -> bool:
    failure = index.failures.get(name)
    return failure is not None and abs(now - failure.at) < RETRY_S


def is_replica_holder(spec: NodeSpec, node: str, index: BackupIndex) -> bool:
    """Whether a node stores copies of the backups: all servers do, and a few workers."""
    return spec.is_server or node in index.replica_holders


def backups_to_copy(
    spec: NodeSpec, index: BackupIndex, local_names: Collection[str]
) -> list[StoredBackup]:
    """Return the backups that a replica holder lacks and would keep, the newest first."""
    missing = [each for each in reversed(index.backups) if each.name not in local_names]
    if not missing:
        return []
    sizes = dict.fromkeys(local_names, 0) | {each.name: each.size for each in index.backups}
    retained_names = retained(sizes, spec.backups.size_bytes)
    return [each for each in missing if each.name in retained_names]


def obsolete_copies(index: BackupIndex, local_names: Collection[str]) -> list[str]:
    """Return the copies that a former replica holder can delete, once a newer backup exists."""
    names = backup_names(local_names)
    if not names or not index.replica_holders or index.taken_at <= (taken_at(names[-1]) or 0.0):
        return []
    return names


# -- Summary


def summarise(
    spec: NodeSpec, index: BackupIndex, restored: RestoreRecord | None, state: BackupState
) -> BackupSummary:
    """Return the summary of the backups, which every user of this node may read."""
    unassigned = []
    for node in restored.unassigned if restored else ():
        pairs = [
            f"{name}={value}" for name, value in node.labels.items() if name != MANAGED_LABELS_LABEL
        ]
        if pairs:
            unassigned.append(f"{node.name} ({', '.join(pairs)})")
    sizes = {backup.name: backup.size for backup in index.backups}
    kept_now = retained(sizes, state.max_bytes)
    expiring = kept_now - retained(sizes, spec.backups.size_bytes)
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
        expires_at=state.lowered_at + SMALLER_SIZE_DELAY_S if expiring else 0.0,
    )


def _has_send_command(spec: NodeSpec, index: BackupIndex) -> bool:
    """Whether backups are sent. A worker's spec lacks `backups.send`, so it uses the index."""
    if spec.is_server or spec.backups.volumes.repository:
        return spec.backups.send_command is not None
    has_sent = any(backup.is_sent for backup in index.backups[-2:])
    return has_sent or SEND_COMMAND in index.failures


def _describe_failure(name: str) -> str:
    """Describe what failed, but not why, because a command's output may be confidential."""
    return f"{name} has failed" if name in COMMANDS else f"{name} could not take a backup"


# -- Backup index


def read_index(spec: NodeSpec, host: Host) -> BackupIndex:
    """Return the backup index. On a worker, each error is replaced by WITHHELD."""
    keys = KvKeys(spec.key_prefix)
    index = BackupIndex.parse(_get(host, keys.backup_index).value)
    if not spec.is_server or not index.failures:
        return _without_errors(index)
    saved = BackupIndex.parse(_get(host, keys.backup_errors).value).failures
    failures = {}
    for name, failure in index.failures.items():
        is_saved = name in saved and saved[name].at == failure.at
        failures[name] = saved[name] if is_saved else _redacted(failure)
    return replace(index, failures=failures)


def write_index(
    spec: NodeSpec, host: Host, index: BackupIndex, *, if_at: int | None = None
) -> None:
    """Store the backup index; with `if_at`, only if its key still has that modify index.

    Workers read the index, and an error may contain a password, as the output of `backups.before`
    and `backups.send` often does. The index therefore records only what failed and when. The errors
    themselves are redacted, and stored under a key that only servers can read.
    """
    keys = KvKeys(spec.key_prefix)
    for_workers = json_records.dump(_without_errors(index))
    write_list = Op("set", keys.backup_index, for_workers)
    if if_at is not None:
        write_list = Op("cas", keys.backup_index, for_workers, index=if_at)
    failures = {name: _redacted(failure) for name, failure in index.failures.items()}
    for_servers = json_records.dump(BackupIndex(failures=failures))
    host.consul.transact(write_list, Op("set", keys.backup_errors, for_servers))


def _withhold_errors(spec: NodeSpec, host: Host, entry: Entry) -> None:
    """Move any errors that an older release wrote into the index (`entry`) to the servers' key."""
    index = BackupIndex.parse(entry.value)
    if spec.is_server and index != _without_errors(index):
        write_index(spec, host, read_index(spec, host), if_at=entry.index)


def _without_errors(index: BackupIndex) -> BackupIndex:
    failures = {name: replace(each, error=WITHHELD) for name, each in index.failures.items()}
    return replace(index, failures=failures)


def _redacted(failure: BackupFailure) -> BackupFailure:
    return replace(failure, error=Redactor().text(failure.error)[:MAX_ERROR_LENGTH])


def _get(host: Host, key: str) -> Entry:
    return host.consul.get(key).get(key, ABSENT)


# -- Saved state


def current_state(settings: Backups, index: BackupIndex, files: Files, now: float) -> BackupState:
    """Return the saved state, brought up to date. A saved time in the future counts as now."""
    saved = json_records.parse(BackupState, files.read(paths.BACKUP_STATE))
    if saved is None:  # the previous limit allowed the existing backups, unless there is only one
        sizes = [backup.size for backup in index.backups]
        saved = BackupState(0.0, sum(sizes) if len(sizes) > 1 else 0, 0.0)
    is_waiting = settings.every_s and not index.taken_at
    waiting_since = min(saved.waiting_since or now, now) if is_waiting else 0.0
    lowered_at = min(saved.lowered_at or now, now)
    if settings.size_bytes >= saved.max_bytes or now >= lowered_at + SMALLER_SIZE_DELAY_S:
        return BackupState(waiting_since, settings.size_bytes, 0.0)
    return BackupState(waiting_since, saved.max_bytes, lowered_at)


def _save_state(state: BackupState, files: Files) -> None:
    text = json_records.dump(state)
    if text != files.read(paths.BACKUP_STATE):
        files.write(paths.BACKUP_STATE, text, 0o600)

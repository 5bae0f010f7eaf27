"""What a node has to remember about backups across restarts of its agent, and across reboots.

Only the agent saves it. The backup job works out the same from what is saved.
"""

from __future__ import annotations

from nodeagent.agent.features.backups.retention import SMALLER_SIZE_DELAY_S
from nodeagent.core import json_records, paths
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.json_records import Seconds
from nodeagent.machine.protocols import Files
from nodeagent.shared.records.backup_records import BackupIndex
from nodeagent.spec.keys import Backups


@frozen_dataclass
class BackupState:
    """The content of paths.BACKUP_STATE. Times are in s since 1970, and 0 where there is none."""

    waiting_since: Seconds  # for the cluster's first backup
    max_bytes: int  # the size limit that is in force
    lowered_at: Seconds  # since when the spec has had a smaller one


def current(settings: Backups, index: BackupIndex, files: Files, now: float) -> BackupState:
    """Return the saved state, brought up to date. A saved time in the future counts as now."""
    saved = json_records.parse(BackupState, files.read(paths.BACKUP_STATE))
    if saved is None:  # the former limit has allowed what is there, but for a single backup
        sizes = [backup.size for backup in index.backups]
        saved = BackupState(0.0, sum(sizes) if len(sizes) > 1 else 0, 0.0)
    is_waiting = settings.every_s and not index.taken_at
    waiting_since = min(saved.waiting_since or now, now) if is_waiting else 0.0
    lowered_at = min(saved.lowered_at or now, now)
    if settings.size_bytes >= saved.max_bytes or now >= lowered_at + SMALLER_SIZE_DELAY_S:
        return BackupState(waiting_since, settings.size_bytes, 0.0)
    return BackupState(waiting_since, saved.max_bytes, lowered_at)


def save(state: BackupState, files: Files) -> None:
    text = json_records.dump(state)
    if text != files.read(paths.BACKUP_STATE):
        files.write(paths.BACKUP_STATE, text, 0o600)

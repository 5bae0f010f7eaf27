"""The records of cluster backups and cluster restores, in Consul's KV store and in local files.

Servers write them. Each `parse` accepts the records of every release, and treats any other text as
a missing record. All times are in seconds since 1970.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import field
from typing import Annotated, Literal

from nodeagent.core import json_records
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.json_records import Key, Seconds

BEFORE_COMMAND = "backups.before"
OVERDUE_FACTOR = 3  # a backup is overdue after this many times `backups.every`
MIN_OVERDUE_S = 1800.0
ClaimedWork = Literal["", "backup", "restore consul", "restore swarm"]


@frozen_dataclass
class StoredBackup:
    """The file of one backup."""

    name: str  # see shared/backups/backup_names.py
    sha256: str
    size: int  # in bytes
    is_sent: bool = False  # the command `backups.send` has succeeded for it


@frozen_dataclass
class BackupFailure:
    """The last failed attempt at something that has not succeeded since."""

    at: Seconds
    # Only servers can read the real error: see agent/features/cluster_backups/schedule.py.
    error: Annotated[str, Key("words")]


@frozen_dataclass
class BackupIndex:
    """The cluster's list of backups: those on the server that took the last one."""

    backups: tuple[StoredBackup, ...] = ()  # the oldest first
    taken_at: Seconds = 0.0  # of the newest backup
    sent_at: Seconds = 0.0  # when the newest off-site backup was taken
    replica_holders: Annotated[tuple[str, ...], Key("keepers")] = ()  # workers that store copies
    # The key is `backups.before`, `backups.send`, or the name of a server whose backup failed.
    failures: Mapping[str, BackupFailure] = field(default_factory=dict)

    @classmethod
    def parse(cls, text: str) -> BackupIndex:
        return json_records.parse(cls, text) or cls()


@frozen_dataclass
class BackupClaim:
    """The cluster-wide lock on backups and restores, which a server takes by compare-and-set.

    A backup's Consul snapshot contains the claim under which it was taken. Restoring the snapshot
    therefore restores that claim, which shows new servers that the rest is still to be done.
    """

    work: str = ""  # a `ClaimedWork`; "": nobody holds the claim
    node: str = ""
    backup_id: Annotated[str, Key("backup")] = ""
    since: Seconds = 0.0

    @classmethod
    def parse(cls, text: str) -> BackupClaim:
        return json_records.parse(cls, text) or cls()


@frozen_dataclass
class FormerNode:
    """A node as it was when a backup was taken."""

    name: str
    is_server: bool
    address: str
    consul_id: Annotated[str, Key("machine")]
    swarm_node_id: Annotated[str, Key("entry")] = ""  # "": it is in no native Swarm
    availability: str = "active"
    labels: Mapping[str, str] = field(default_factory=dict)
    tokens: tuple[str, ...] = ()  # the descriptions of a worker's ACL tokens
    repository: str = ""  # the name of its restic repository
    services_with_data: tuple[str, ...] = ()  # whose volumes it has; none without a repository


@frozen_dataclass
class RestoreRecord:
    """Which backup this cluster was restored from, and which of its nodes are still missing."""

    sha256: str  # of the backup's file
    taken_at: Seconds
    at: Seconds  # when the restore began
    node: str  # the server that restores the Swarm
    address: str  # of that server
    is_done: bool = False  # Consul and the Swarm are restored, so nodes may join
    # The former nodes that have neither returned nor been replaced.
    unassigned: Annotated[tuple[FormerNode, ...], Key("vacant")] = ()
    # The Consul node ids of the machines that have returned, or replace a former node.
    assigned: Annotated[tuple[str, ...], Key("seated")] = ()
    workers: tuple[str, ...] = ()  # the Swarm node ids of the backup's workers; 0.2.0 writes none
    # The services that should have been running at the backup, but were not.
    stopped: tuple[str, ...] = ()

    @classmethod
    def parse(cls, text: str) -> RestoreRecord | None:
        return json_records.parse(cls, text)


@frozen_dataclass
class MissingVolume:
    """A mount of a service whose data is in no backup; the fields are keys of `backup --json`."""

    service: str
    kind: str  # volume | bind | anonymous
    source: str  # the volume's name, the path on the node, or an anonymous volume's target


@frozen_dataclass
class BackupSummary:
    """The state of the backups as this node last read it (paths.BACKUP_SUMMARY); world-readable."""

    every_s: int = 0  # 0: the spec asks for no backups
    since: Seconds = 0.0  # `taken_at`; if there is no backup, when this node began to wait for one
    taken_at: Seconds = 0.0
    sent_at: Seconds = 0.0
    tried_at: Seconds = 0.0  # the last attempt, whether it succeeded or not
    has_command: bool = False  # the spec has `backups.send`
    # What has failed. It contains each key of `BackupIndex.failures`, which `diagnose` relies on.
    error: Annotated[str, Key("trouble")] = ""
    # The former nodes whose labels no new machine has yet, as text.
    unassigned: Annotated[str, Key("vacant")] = ""
    expiring: int = 0  # the number of backups that a smaller `backups.size` is going to delete
    expires_at: Seconds = 0.0
    volumes: tuple[MissingVolume, ...] | None = None  # None: this node cannot list the services

    @classmethod
    def parse(cls, text: str | None) -> BackupSummary | None:
        return json_records.parse(cls, text)


@frozen_dataclass
class RestoreProgress:
    """The progress of a cluster restore on this server (paths.RESTORE_PROGRESS)."""

    # It completes "waits for", or says what blocks the restore.
    message: Annotated[str, Key("sentence")] = "the restore to begin"
    fix: str = ""  # only if it is blocked
    is_done: bool = False

    @classmethod
    def parse(cls, text: str | None) -> RestoreProgress:
        return json_records.parse(cls, text) or cls()


def is_overdue(every_s: int, at: float, now: float) -> bool:
    """Whether work that is due with each backup, and was last done at `at`, is overdue."""
    return bool(every_s) and now - at > max(OVERDUE_FACTOR * every_s, MIN_OVERDUE_S)


def is_backup_overdue(summary: BackupSummary, now: float) -> bool:
    """Whether the next backup is overdue. The first is due within minutes, whatever `every` is."""
    if not summary.taken_at:
        return bool(summary.every_s) and now - summary.since > MIN_OVERDUE_S
    return is_overdue(summary.every_s, summary.taken_at, now)

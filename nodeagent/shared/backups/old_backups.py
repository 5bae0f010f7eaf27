"""Derives what the backups of release 0.3.0 and earlier ones do not record.

Their manifests lack the cluster's lineage and repositories, and their restic snapshots lack most
tags. These backups have to remain readable in every later release.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from nodeagent.core import json_records
from nodeagent.machine.backup import file_format
from nodeagent.machine.swarm.raft_store import SwarmStore
from nodeagent.shared.backups.backup_names import lineage_id
from nodeagent.shared.records.backup_records import FormerNode, RestoreRecord
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.volume_records import RepositoryRecord, VolumeBackup
from nodeagent.shared.volumes.mounts import SharedStorage


def manifest_values(
    cluster: str, nodes: Sequence[FormerNode], snapshot: bytes, store: SwarmStore | None
) -> dict[str, Any]:
    """Return the fields that a `BackupManifest` lacks, from Consul's snapshot."""
    keys = KvKeys(f"nodeagent/{cluster}/")
    values = file_format.snapshot_json_values(snapshot, keys.prefix)
    restored = RestoreRecord.parse(values.get(keys.restored, ""))
    restored_at = restored.at if restored else 0.0
    repositories = [
        json_records.parse(RepositoryRecord, text)
        for key, text in values.items()
        if key.startswith(keys.repository(""))
    ]
    shared = {
        node.name: json_records.parse(SharedStorage, values.get(keys.shared_storage(node.name)))
        for node in nodes
    }
    return {
        "lineage": lineage_id(store.swarm_id if store else "", restored_at),
        "restored_at": restored_at,
        "repositories": tuple(filter(None, repositories)),
        "shared": {name: storage for name, storage in shared.items() if storage},
    }


def complete_volume_backups(backups: Sequence[VolumeBackup]) -> list[VolumeBackup]:
    """Complete the snapshots of one repository, which are sorted oldest first."""
    first_tagged = {each.volume: each for each in reversed(backups) if each.created}
    return [_with_directory(each, first_tagged.get(each.volume)) for each in backups]


def _with_directory(backup: VolumeBackup, later: VolumeBackup | None) -> VolumeBackup:
    """Attribute a snapshot to a later one's directory, if that existed then."""
    with contextlib.suppress(ValueError):
        if not backup.created and later and float(later.created) < backup.taken_at + 1:
            return replace(backup, created=later.created, services=later.services)
    return backup

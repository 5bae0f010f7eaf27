"""What `nodeagent restore` prints: the backups in the storage, and those chosen for a restore."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Sequence

from nodeagent.core.control_characters import one_line
from nodeagent.core.quantities import exact_time, format_size
from nodeagent.core.tables import table_lines
from nodeagent.core.wrap_text import columns
from nodeagent.shared.backups.choice import describe_cluster, directory_of
from nodeagent.shared.backups.storage import ClusterBackup, StoredBackups
from nodeagent.shared.records.volume_records import VolumeBackup, VolumeRestore
from nodeagent.shared.reports.backup_list import CONSISTENCIES

MAX_ROWS = 5  # of one volume or cluster, in the short list
_ROLES = {"stray": "of a stray copy", "replaced": "before a restore", "precopy": "during a move"}


def as_json(stored: StoredBackups) -> str:
    """Return the list as docs/restore.schema.json describes it."""
    clusters = [
        {
            "id": backups[0].lineage,
            "restored_at": backups[0].restored_at or None,
            "backups": [
                {"name": b.name, "taken_at": b.taken_at, "size": b.size, "node": b.node}
                for b in backups
            ],
        }
        for backups in _by_cluster(stored.cluster)
    ]
    volumes = [
        {
            "name": backups[0].volume,
            "node": backups[0].node,
            "origin": origin,
            "services": list(backups[0].services),
            "backups": [_backup_as_json(backup) for backup in backups],
        }
        for origin, backups in _by_volume(stored.volumes)
    ]
    listed = {"clusters": clusters, "volumes": volumes, "problems": list(stored.problems)}
    return json.dumps({"schema_version": 1, **listed}, indent=2)


def _backup_as_json(backup: VolumeBackup) -> dict[str, object]:
    return {
        "taken_at": backup.taken_at,
        "size": backup.size if backup.size >= 0 else None,
        "consistency": backup.consistency,
        "repository": backup.repository,
        "snapshot": backup.snapshot_id,
        "role": backup.role,
    }


def lines(stored: StoredBackups, command: str, *, is_short: bool) -> Iterator[str]:
    """Yield a table for each cluster and each volume, the newest backup first."""
    tables = []
    for backups in _by_cluster(stored.cluster):
        rows = [(exact_time(each.taken_at), _size(each.size), each.node, "") for each in backups]
        tables.append((describe_cluster(backups[0]), rows))
    for origin, of_volume in _by_volume(stored.volumes):
        rows = [
            (
                exact_time(each.taken_at),
                _size(each.size),
                each.node,
                _ROLES.get(each.role) or CONSISTENCIES[each.consistency],
            )
            for each in of_volume
        ]
        last = of_volume[0]
        remark = {"first": "", "anew": ", recreated", "restored": ", restored"}[origin]
        tables.append((one_line(f"volume/{last.volume} in {last.repository}{remark}"), rows))
    for title, rows in tables:
        yield f"{title}:"
        shown = rows[: MAX_ROWS if is_short else None]
        yield from table_lines(("TAKEN (UTC)", "SIZE", "NODE", ""), shown, columns(), indent="  ")
        if is_short and len(rows) > MAX_ROWS:
            yield f"  and {len(rows) - MAX_ROWS} more, back to {rows[-1][0]}"
    if not tables:
        yield "The storage has no such backup."
    if is_short and any(len(rows) > MAX_ROWS for _, rows in tables):
        yield f"To list all: {command} --list"
    yield from stored.problems


def _by_cluster(backups: Sequence[ClusterBackup]) -> list[list[ClusterBackup]]:
    by_lineage: dict[str, list[ClusterBackup]] = {}
    for backup in reversed(backups):
        by_lineage.setdefault(backup.lineage, []).append(backup)
    return list(by_lineage.values())


def _by_volume(backups: Sequence[VolumeBackup]) -> list[tuple[str, list[VolumeBackup]]]:
    """Return each volume's origin (`first`, `anew` if recreated, or `restored`) and snapshots."""
    by_directory: dict[object, list[VolumeBackup]] = {}
    for backup in reversed(backups):
        by_directory.setdefault((backup.repository, directory_of(backup)), []).append(backup)
    volumes = []
    first: dict[tuple[str, str], object] = {}  # the first directory of each name on each node
    for own in sorted(by_directory.values(), key=lambda each: each[-1].taken_at):
        last = own[0]
        is_anew = first.setdefault((last.volume, last.node), directory_of(last)) != directory_of(
            last
        )
        volumes.append(("restored" if last.is_restored else "anew" if is_anew else "first", own))
    return sorted(volumes, key=lambda each: (each[1][0].volume, -each[1][0].taken_at))


def plan_lines(restores: Iterable[VolumeRestore]) -> Iterator[str]:
    """Yield a table of the snapshots that a restore uses, followed by any warnings."""
    rows = []
    remarks = []
    for restore in restores:
        for volume in restore.volumes:
            if backup := volume.backup:
                nodes = dict.fromkeys(filter(None, (backup.node, restore.node)))
                name = " as ".join(filter(None, (volume.former_name, volume.name)))
                cells = (exact_time(backup.taken_at), _size(backup.size), " to ".join(nodes))
                rows.append((one_line(name), *cells))
                if backup.consistency != "consistent":
                    remarks.append(f"That backup of {volume.name} {consequence(backup)}.")
    if rows:
        yield from table_lines(
            ("VOLUME", "TAKEN (UTC)", "SIZE", "NODE"), rows, columns(), indent="  "
        )
    yield from remarks


def consequence(backup: VolumeBackup) -> str:
    """Return the advice for an inconsistent snapshot, as the end of a sentence."""
    if backup.consistency == "dump":
        return "was copied while it was written to, so load its dump before the next one is written"
    return "is NOT consistent, so check its data"


def _size(size_bytes: int) -> str:
    return format_size(size_bytes) if size_bytes >= 0 else "unknown"

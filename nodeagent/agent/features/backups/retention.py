"""The retention of backups: which a node keeps, and which it copies or removes.

Each node decides by the files that it has, never by what is missing in Consul. So no backup is
deleted because Consul has lost its data or was restored to older data.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping, Sequence

from nodeagent.core.quantities import DAY_S, HOUR_S
from nodeagent.shared.backups.backup_names import backup_names, taken_at
from nodeagent.shared.records.backup_records import BackupIndex, StoredBackup
from nodeagent.spec.spec import NodeSpec

#: Pairs of a period, as a format of strftime, and a count. The newest backup of each of the last 7
#: days, 4 weeks and 12 months is kept, and so are the 6 newest of all. If the size limit does not
#: allow all of them, they have priority in this order.
PERIODS = (("%Y-%m-%d", 7), ("%G-%V", 4), ("%Y-%m", 12), ("%Y-%m-%d %T", 6))
#: The storage keeps all backups of two days. The rest is for a clock that jumps.
LAST_DAYS_S = 2.5 * DAY_S
#: A smaller `backups.size` deletes backups only after so long, since it may be a typing mistake.
SMALLER_SIZE_DELAY_S = 7 * DAY_S


def retained(sizes: Mapping[str, int], max_bytes: int) -> set[str]:
    """Return the names of the backups to keep; the newest is kept however large it is."""
    newest_first = backup_names(sizes)[::-1]
    by_priority: list[str] = []
    for pattern, count in PERIODS:
        newest_by_period: dict[str, str] = {}
        for name in newest_first:
            newest_by_period.setdefault(time.strftime(pattern, time.gmtime(taken_at(name))), name)
        by_priority += list(newest_by_period.values())[:count]
    retained_names: set[str] = set()
    total_bytes = 0
    for name in dict.fromkeys(by_priority):
        total_bytes += sizes[name]
        if retained_names and total_bytes > max_bytes:
            break
        retained_names.add(name)
    return retained_names


def of_periods(times: Sequence[float], now: float) -> set[int]:
    """Return the positions of the backups that the storage keeps for PERIODS.

    They are given in the order in which they were taken. One from the future stays, and displaces
    no other.
    """
    kept = {position for position, at in enumerate(times) if at > now}
    last_first = [position for position in reversed(range(len(times))) if position not in kept]
    for pattern, count in PERIODS:
        last_by_period: dict[str, int] = {}
        for position in last_first:
            period = time.strftime(pattern, time.gmtime(times[position]))
            last_by_period.setdefault(period, position)
        kept.update(list(last_by_period.values())[:count])
    return kept


def of_last_days(times: Sequence[float], every_s: int) -> set[int]:
    """Return the positions of the backups of LAST_DAYS_S, given as for `of_periods`.

    No gap between two counts for more than the schedule has. So none is removed early because the
    clock has jumped, or the machine was off.
    """
    kept = set()
    age_s = 0.0
    for position in reversed(range(len(times))):
        kept.add(position)
        if age_s > LAST_DAYS_S:
            break
        age_s += min(abs(times[position] - times[position - 1]), every_s or HOUR_S)
    return kept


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
    """Return what a former replica holder can remove: all, once the cluster has a newer backup."""
    names = backup_names(local_names)
    if not names or not index.replica_holders or index.taken_at <= (taken_at(names[-1]) or 0.0):
        return []
    return names

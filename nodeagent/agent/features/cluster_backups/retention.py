"""The retention policy: which backups are kept on a node, and which snapshots in the storage.

Each node decides from the files that it has, never from what is missing in Consul. No backup is
therefore deleted because Consul has lost its data or was restored to older data. The restic
repositories use the same periods (`volumes/backup/repositories.py`).
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence

from nodeagent.core.quantities import DAY_S, HOUR_S
from nodeagent.shared.backups.backup_names import backup_names, taken_at

#: Each entry is a period, as a strftime format, and a count. The newest backup of each of the last
#: 7 days, 4 weeks and 12 months is kept, and so are the 6 newest backups overall. If they do not
#: all fit in the size limit, they have priority in this order.
PERIODS = (("%Y-%m-%d", 7), ("%G-%V", 4), ("%Y-%m", 12), ("%Y-%m-%d %T", 6))

#: The storage keeps all snapshots of the last two days. The extra half day allows for clock jumps.
LAST_DAYS_S = 2.5 * DAY_S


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


def retained_of_periods(times: Sequence[float], now: float) -> set[int]:
    """Return the indexes of the snapshots that the storage keeps under PERIODS.

    `times` is in the order in which the snapshots were taken. A snapshot dated in the future is
    kept, and does not displace any other.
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
    """Return the indexes of the snapshots of the last LAST_DAYS_S; `times` is oldest first.

    A gap between two snapshots counts for at most one backup interval. No snapshot therefore
    expires early because the clock jumped or the machine was off.
    """
    kept = set()
    age_s = 0.0
    for position in reversed(range(len(times))):
        kept.add(position)
        if age_s > LAST_DAYS_S:
            break
        age_s += min(abs(times[position] - times[position - 1]), every_s or HOUR_S)
    return kept

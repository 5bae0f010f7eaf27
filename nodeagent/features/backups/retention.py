"""Which backups a node keeps, and when there is work to do for them.

Each node decides by the files that it has, and never by what Consul lacks: a Consul that has lost
its data, or got older data back, costs no backup.
"""

from __future__ import annotations

import calendar
import re
import time
from collections.abc import Collection, Mapping

from nodeagent.spec.spec import NodeSpec
from nodeagent.steps.records.backup_records import Index, Stored

#: The last one of so many days, weeks and months stays, and so many of the very last. Where the
#: size does not allow all, they count in this order.
PERIODS = (("%Y-%m-%d", 7), ("%G-%V", 4), ("%Y-%m", 12), ("%Y-%m-%d %T", 6))
AGAIN_S = 300.0  # after a failure
SEND = "backups.send"  # in `Index.failures`, as the next one
BEFORE = "backups.before"
_TIME = "%Y%m%dT%H%M%SZ"
_NAME = re.compile(r"[a-z0-9-]+-(\d{8}T\d{6}Z)-[0-9a-f]{12}\.backup")


def file_name(cluster: str, taken_at: float, sha256: str) -> str:
    return f"{cluster}-{time.strftime(_TIME, time.gmtime(taken_at))}{ending(sha256)}"


def ending(sha256: str) -> str:
    """Return how the name of the file with this digest ends."""
    return f"-{sha256[:12]}.backup"


def taken_at(name: str) -> float | None:
    """Return when a backup was taken; None for a name that is no backup's."""
    match = _NAME.fullmatch(name)
    if match is None:
        return None
    digits = re.findall(r"^\d{4}|\d\d", match[1])
    try:
        return float(calendar.timegm(tuple(map(int, digits))))
    except ValueError:
        return None


def backups_among(names: Collection[str]) -> list[str]:
    """Return the names that are backups', the oldest first."""
    times = {name: taken_at(name) for name in names}
    return [name for _, name in sorted((at, name) for name, at in times.items() if at is not None)]


def kept(sizes: Mapping[str, int], most_bytes: int) -> set[str]:
    """Return which of these backups stay; the newest does, however large it is."""
    newest_first = backups_among(sizes)[::-1]
    by_worth: list[str] = []
    for pattern, count in PERIODS:
        last_of: dict[str, str] = {}
        for name in newest_first:
            last_of.setdefault(time.strftime(pattern, time.gmtime(taken_at(name))), name)
        by_worth += list(last_of.values())[:count]
    staying: set[str] = set()
    total_bytes = 0
    for name in dict.fromkeys(by_worth):
        total_bytes += sizes[name]
        if staying and total_bytes > most_bytes:
            break
        staying.add(name)
    return staying


def is_keeper(spec: NodeSpec, node: str, index: Index) -> bool:
    return spec.is_server or node in index.keepers


def to_copy(spec: NodeSpec, index: Index, here: Collection[str]) -> list[Stored]:
    """Return the cluster's backups that a keeper lacks and would keep, the newest first."""
    lacking = [each for each in reversed(index.backups) if each.name not in here]
    if not lacking:
        return []
    sizes = dict.fromkeys(here, 0) | {each.name: each.size for each in index.backups}
    staying = kept(sizes, spec.backups.size_bytes)
    return [each for each in lacking if each.name in staying]


def spare_copies(index: Index, here: Collection[str]) -> list[str]:
    """Return what a former keeper can remove: all, once the cluster has a newer one."""
    names = backups_among(here)
    if not names or not index.keepers or index.taken_at <= (taken_at(names[-1]) or 0.0):
        return []
    return names


def is_to_take(spec: NodeSpec, node: str, index: Index, now: float) -> bool:
    """Whether this node is to take a backup. A time in the future was that of a wrong clock."""
    every_s = spec.backups.every_s
    if not spec.is_server or not every_s or _has_just_failed(index, node, now):
        return False
    return abs(now - index.taken_at) >= every_s


def to_send(spec: NodeSpec, index: Index, here: Collection[str], now: float) -> list[Stored]:
    """Return the backups that this node is to give to the owner's command, the oldest first."""
    if not spec.is_server or not spec.backups.send or _has_just_failed(index, SEND, now):
        return []
    return [each for each in index.backups if not each.is_sent and each.name in here]


def _has_just_failed(index: Index, name: str, now: float) -> bool:
    failure = index.failures.get(name)
    return failure is not None and abs(now - failure.at) < AGAIN_S

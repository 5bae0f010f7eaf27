"""Durations, points in time, sizes and versions: how they are parsed, compared and shown."""

from __future__ import annotations

import re
import time

# -- Durations and times

MINUTE_S = 60
HOUR_S = 3600
DAY_S = 86_400
_SECONDS_BY_UNIT = {"s": 1, "m": MINUTE_S, "h": HOUR_S, "d": DAY_S, "w": 7 * DAY_S}


def duration_s(text: str) -> int:
    """Return a duration such as `12h` in seconds; the caller has validated it."""
    number = int(text[:-1])
    unit = text[-1]
    return number * _SECONDS_BY_UNIT[unit]


def format_duration(duration_s: float) -> str:
    """Return a duration in the largest unit that is not too coarse, rounded down: `47 h`, `2 d`."""
    if duration_s >= 2 * DAY_S:
        return f"{duration_s // DAY_S:.0f} d"
    if duration_s >= HOUR_S:
        return f"{duration_s // HOUR_S:.0f} h"
    if duration_s >= MINUTE_S:
        return f"{duration_s // MINUTE_S:.0f} min"
    return f"{duration_s // 1:.0f} s"


def format_time(at: float) -> str:
    """Return a time in s since 1970 as `2026-12-24 18:00:00 UTC`."""
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(at))


def exact_time(at: float) -> str:
    """Return a time as `2026-12-24T18:00:00`, in UTC, which is one word for `restore --at`."""
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(at))


# -- Sizes

MIB = 1 << 20
GIB = 1 << 30


def format_size(size_bytes: int) -> str:
    """Return a size such as `12 KiB`, `340 MiB` or `1.5 GiB`."""
    import humanize  # the idle agent prints no sizes

    return humanize.naturalsize(size_bytes, True, format="%.1f" if size_bytes >= GIB else "%.0f")


def is_disk_full(free_bytes: int, size_bytes: int) -> bool:
    """Whether less than 5 % is free, and less than 512 MiB."""
    return free_bytes < min(size_bytes / 20, GIB / 2)


def is_disk_nearly_full(free_bytes: int, size_bytes: int) -> bool:
    """Whether less than 10 % is free, and less than 10 GiB."""
    return free_bytes < min(size_bytes / 10, 10 * GIB)


# -- Versions


def version_numbers(version: str) -> tuple[int, ...]:
    """Return the numbers in a version, by which versions compare: 0.10 is newer than 0.9.

    It accepts any text, including whatever another node reports as its version: a very long number
    is split into several.
    """
    return tuple(int(number) for number in re.findall("[0-9]{1,18}", version))


def majority(voters: int) -> int:
    """Return how many of these voters Raft needs to elect a leader and to commit a write.

    It applies to Consul's servers and to the managers of a native Swarm, which each run Raft.
    """
    return voters // 2 + 1

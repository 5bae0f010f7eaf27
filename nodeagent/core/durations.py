"""Parses and formats durations, and formats points in time."""

import time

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

"""The maintenance window: the hours in which nodes may be updated (`updates.window` in the spec).

The window is always in UTC, so the machines' time zones do not matter. Their clocks do: see
`UpdateReport.is_window_open`.
"""

from __future__ import annotations

import time

_DAYS = ("Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun")
_DAY_MINUTES = 24 * 60


def is_window_open(window: str, now: float) -> bool:
    """Whether `now`, in seconds since 1970, is in a window such as `Sat,Sun 22:00-02:00`.

    One that ends after midnight belongs to the day on which it begins.
    """
    if window == "never":
        return False
    days, _, hours = window.rpartition(" ")
    begin, end = map(_minute_of_day, hours.split("-"))
    moment = time.gmtime(now)
    minute = moment.tm_hour * 60 + moment.tm_min
    length = (end - begin) % _DAY_MINUTES or _DAY_MINUTES
    since_begin = (minute - begin) % _DAY_MINUTES
    has_begun_yesterday = minute < begin
    day = (moment.tm_wday - has_begun_yesterday) % 7
    return since_begin < length and day in _parse_days(days)


def _minute_of_day(text: str) -> int:
    """Return how many minutes after midnight `02:30` is."""
    hours, _, minutes = text.partition(":")
    return int(hours) * 60 + int(minutes)


def _parse_days(days: str) -> set[int]:
    """Return the days in a text such as `Mon-Wed,Sun`, Monday being 0; all days for ""."""
    if not days:
        return set(range(7))
    named_days = set()
    for part in days.split(","):
        first, _, last = part.partition("-")
        first_day = _DAYS.index(first)
        last_day = _DAYS.index(last or first)
        for offset in range((last_day - first_day) % 7 + 1):
            named_days.add((first_day + offset) % 7)
    return named_days

"""The times of a log's records, as texts that need not be parsed to be compared."""

from __future__ import annotations

from datetime import datetime, timezone

from nodeagent.machine.docker.timestamps import parse_timestamp

#: A time in UTC as json-file writes it, without the `Z`: `2027-01-05T16:38:01.25`. Its fraction has
#: no trailing zeros. Such texts compare as their times do, and "" is before all others.
LogTime = str


def log_time(at: float) -> LogTime:
    """Convert a time in s since 1970."""
    text = f"{datetime.fromtimestamp(at, timezone.utc):%Y-%m-%dT%H:%M:%S.%f}"
    return text.rstrip("0").rstrip(".")


def time_of(records: bytes) -> LogTime:
    """Return the time of the last record; "" if there is none."""
    start = records.rfind(b'"time":"')
    return records[start + 8 : start + 38].partition(b"Z")[0].decode() if start >= 0 else ""


def whole_seconds(at: LogTime) -> int:
    return int(parse_timestamp(f"{at[:19]}Z")) if at else 0


def resume_time(at: LogTime) -> LogTime:
    """Return where to continue: a line can follow a slightly later line of the other stream."""
    return log_time(max(whole_seconds(at) - 1, 0))

"""The names of backup files, which have the cluster, the time and the beginning of the digest."""

from __future__ import annotations

import calendar
import re
import time
from collections.abc import Collection

_TIME_FORMAT = "%Y%m%dT%H%M%SZ"
_FILE_NAME = re.compile(r"[a-z0-9-]+-(\d{8}T\d{6}Z)-[0-9a-f]{12}\.backup")


def file_name(cluster: str, taken_at: float, sha256: str) -> str:
    return f"{cluster}-{time.strftime(_TIME_FORMAT, time.gmtime(taken_at))}{name_suffix(sha256)}"


def name_suffix(sha256: str) -> str:
    """Return the end of the name of the backup file with this SHA-256."""
    return f"-{sha256[:12]}.backup"


def taken_at(name: str) -> float | None:
    """Return when a backup was taken, in s since 1970; None if the name is not a backup's."""
    match = _FILE_NAME.fullmatch(name)
    if match is None:
        return None
    digits = re.findall(r"^\d{4}|\d\d", match[1])
    try:
        return float(calendar.timegm(tuple(map(int, digits))))
    except ValueError:
        return None


def backup_names(names: Collection[str]) -> list[str]:
    """Return those of these file names that are backups, the oldest first."""
    times = {name: taken_at(name) for name in names}
    return [name for _, name in sorted((at, name) for name, at in times.items() if at is not None)]

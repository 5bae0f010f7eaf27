"""Caches values until the modification time of a file or directory changes.

Each query to systemd starts a process, which would be half of an idle agent's CPU time. But systemd
modifies directories in /run when units change, and a stat(2) of those costs almost nothing.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Hashable, Iterable
from pathlib import Path
from typing import Generic, TypeVar

Value = TypeVar("Value")

MAX_AGE_S = 300.0  # after which a value is read again in any case
# A value is not cached this soon after a change: a second change could leave the same time.
QUIET_S = 0.02

# All of these change when a unit starts or stops, and on `systemctl daemon-reload`.
SYSTEMD_DIRECTORIES = (
    Path("/run/systemd/units"),
    Path("/run/systemd"),
    Path("/run/systemd/generator"),
)

_ABSENT = (0.0, 0)


class MtimeCache(Generic[Value]):
    """A cache with one value for each key, which threads can share."""

    def __init__(self) -> None:
        self._entries: dict[Hashable, tuple[float, Hashable, Value]] = {}
        self._lock = threading.Lock()

    def get(
        self,
        key: Hashable,
        watched_paths: Iterable[Path],
        read: Callable[[], Value],
        is_cacheable: Callable[[Value], bool] = lambda _: True,
    ) -> Value:
        """Return the cached value if none of `watched_paths` has changed, or else call `read`.

        Nothing is cached while the first of the paths does not exist.
        """
        # Taken before reading, so that a change during the read is noticed the next time.
        stamps = tuple(map(_mtime_and_inode, watched_paths))
        is_quiet = stamps[0] != _ABSENT and time.time() - max(stamps)[0] > QUIET_S
        now_s = time.monotonic()
        with self._lock:
            read_at_s, cached_stamps, value = self._entries.get(key, (-MAX_AGE_S, None, None))
        if value is not None and stamps == cached_stamps and now_s - read_at_s < MAX_AGE_S:
            return value
        value = read()
        with self._lock:
            self._entries.pop(key, None)
            if is_quiet and is_cacheable(value):
                self._entries[key] = (now_s, stamps, value)
        return value

    def clear(self) -> None:
        """Drop all cached values."""
        with self._lock:
            self._entries.clear()


def _mtime_and_inode(path: Path) -> tuple[float, int]:
    """Return _ABSENT if the path cannot be read."""
    try:
        status = os.stat(path)
    except OSError:
        return _ABSENT
    return status.st_mtime, status.st_ino

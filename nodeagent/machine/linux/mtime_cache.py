"""Caches values until the modification time of a file or directory changes.

Each query to systemd starts a process, which would be half of an idle agent's CPU time. But systemd
modifies directories in /run when units change, and a stat(2) of those costs almost nothing.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Hashable, Mapping, Sequence
from pathlib import Path
from typing import Any, Generic, NamedTuple, TypeVar

Key = TypeVar("Key", bound=Hashable)
Value = TypeVar("Value")

MAX_AGE_S = 300.0  # after which a value is always read again
# A value is not cached this soon after a change: a second change could have the same mtime.
QUIET_S = 0.02

# systemd keeps a symbolic link there for each unit that runs: see `invocation_link`.
UNITS_DIRECTORY = Path("/run/systemd/units")
# `systemctl daemon-reload` recreates it, unless no generator produces any output.
GENERATOR_DIRECTORY = Path("/run/systemd/generator")
# The first changes when any unit starts or stops, and one of the others on every reload.
SYSTEMD_DIRECTORIES = (UNITS_DIRECTORY, Path("/run/systemd"), GENERATOR_DIRECTORY)

_Stamp = tuple[float, int]  # a path's modification time and inode
_ABSENT = (0.0, 0)


def invocation_link(unit: str, directory: Path | None = None) -> Path:
    """Return the link that systemd creates when a service starts, and removes when it stops."""
    return (directory or UNITS_DIRECTORY) / f"invocation:{unit}"


class _Entry(NamedTuple):
    value: Any
    read_at_s: float  # by the monotonic clock
    version: int
    stamps: Mapping[Path, _Stamp]  # of the paths that the value depends on


class MtimeCache(Generic[Value]):
    """A cache with one value for each key, which threads can share."""

    def __init__(self) -> None:
        self._entries: dict[Hashable, _Entry] = {}
        self._lock = threading.Lock()

    def get(
        self,
        key: Hashable,
        watched_paths: Sequence[Path],
        read: Callable[[], Value],
        is_cacheable: Callable[[Value], bool] = lambda _: True,
        *,
        version: int = 0,
    ) -> Value:
        """Return the cached value if none of `watched_paths` has changed, or else call `read`.

        Nothing is cached while the first of the paths does not exist. `version` counts changes that
        no path shows: a value is read again if that differs.
        """

        def depends_on(_key: Hashable, value: Value) -> Sequence[Path]:
            return watched_paths if is_cacheable(value) else ()

        values = self.get_many(
            [key], watched_paths, lambda _: {key: read()}, depends_on, version=version
        )
        return values[key]

    def get_many(
        self,
        keys: Sequence[Key],
        watched_paths: Sequence[Path],
        read: Callable[[Sequence[Key]], Mapping[Key, Value]],
        depends_on: Callable[[Key, Value], Sequence[Path]],
        *,
        version: int = 0,
    ) -> Mapping[Key, Value]:
        """Like `get`, with one call of `read` for all keys that have no valid value.

        `depends_on` returns the subset of `watched_paths` that changes with a value. It is empty
        for a value that must not be cached.
        """
        # Taken before reading, so that a change during the read is noticed the next time.
        stamps = {path: _mtime_and_inode(path) for path in watched_paths}
        quiet_since = time.time() - QUIET_S
        now_s = time.monotonic()
        values = {}
        with self._lock:
            for key in keys:
                entry = self._entries.get(key)
                if entry is None or now_s - entry.read_at_s >= MAX_AGE_S:
                    continue
                if entry.version == version and entry.stamps.items() <= stamps.items():
                    values[key] = entry.value
        missing = [key for key in keys if key not in values]
        if not missing:
            return values
        new_values = read(missing)
        is_watched = stamps[watched_paths[0]] != _ABSENT
        with self._lock:
            for key, value in new_values.items():
                self._entries.pop(key, None)
                own_stamps = {path: stamps[path] for path in depends_on(key, value)}
                if is_watched and own_stamps and max(own_stamps.values())[0] < quiet_since:
                    self._entries[key] = _Entry(value, now_s, version, own_stamps)
        return {**values, **new_values}

    def clear(self) -> None:
        """Drop all cached values."""
        with self._lock:
            self._entries.clear()


def _mtime_and_inode(path: Path) -> _Stamp:
    """Return _ABSENT if the path cannot be read."""
    try:
        status = os.lstat(path)
    except OSError:
        return _ABSENT
    return status.st_mtime, status.st_ino

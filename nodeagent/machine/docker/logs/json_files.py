"""Reads the files of json-file: https://docs.docker.com/engine/logging/drivers/json-file/

The Engine needs several times as long for them, and while it follows a log, it skips whole files if
it falls behind a burst (moby daemon/logger/loggerutils/follow.go).
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Iterator
from typing import Any

from nodeagent.machine.docker.logs.container_log import ContainerLog
from nodeagent.machine.docker.logs.messages import BATCH_BYTES
from nodeagent.machine.docker.logs.times import time_of

_POLL_S = 0.05  # for new records in a file
_END_OF_LINE = rb'\n","stream":'  # in a record that is a whole line, or the last piece of one


def has_readable_files(details: Any) -> bool:
    """If only one file is kept, only the Engine knows how often it was replaced."""
    driver = details["HostConfig"]["LogConfig"]
    options = driver.get("Config") or {}
    is_replaced = "max-size" in options and options.get("max-file", "1") == "1"
    return driver["Type"] == "json-file" and not is_replaced and os.path.exists(details["LogPath"])


class FileLog(ContainerLog):
    """Rotation renames and compresses the files, so each is recognised by its first record."""

    def _earlier_records(self) -> Iterator[bytes]:
        files, missing = [], self._max_lines
        for first_record, file in _newest_files(self._details["LogPath"]):
            files.append(file)
            if missing is not None:
                missing -= _seek_last_lines(file, missing)
            if (missing or 0) < 0 or "" < time_of(first_record) < self._since:
                break
        if not files:  # the container has just been removed
            self.is_running = False
            return
        self._file, *older = files
        end = _size(self._file)  # a task may write faster than the user reads
        for file in reversed(older):
            with file:
                yield from _batches(file)
        yield from _batches(self._file, end)
        if not self.is_running:
            self._file.close()

    def _new_records(self) -> Iterator[bytes]:
        path, file = self._details["LogPath"], self._file
        while True:
            is_removed = not os.path.exists(os.path.dirname(path))
            is_rotated = False
            with contextlib.suppress(FileNotFoundError):  # in the middle of a rotation
                current = os.stat(path)
                is_rotated = not os.path.samestat(current, os.fstat(file.fileno()))
                if not is_rotated and current.st_size < file.tell():  # logrotate's `copytruncate`
                    self.has_gap = True
                    file.seek(0)
            newer = self._files_after(file) if is_rotated else []
            yield from _batches(file)
            if is_removed:
                file.close()
                return
            if not newer:
                threading.Event().wait(_POLL_S)
            for successor in newer:
                file.close()
                file = successor
                yield from _batches(file)

    def _files_after(self, file: Any) -> list[Any]:
        position = file.tell()
        file.seek(0)
        own_record = file.readline()
        file.seek(position)
        newer: list[Any] = []
        for first_record, other in _newest_files(self._details["LogPath"]):
            if first_record == own_record:
                other.close()
                return newer
            newer.insert(0, other)
        self.has_gap = bool(newer)
        return newer


def _newest_files(path: str) -> Iterator[tuple[bytes, Any]]:
    """Open a log's files from the newest to the oldest, and yield each with its first record.

    A rotation may run meanwhile. It only moves files to higher numbers, one by one.
    """
    seen, number, absent = set(), 0, 0
    while absent < 3:
        file = _open_rotated(f"{path}.{number}" if number else path)
        number, absent = number + 1, 0 if file else absent + 1
        if file is None:
            continue
        first_record = file.readline()
        file.seek(0)
        if first_record in seen:
            file.close()
        else:
            seen.add(first_record)
            yield first_record, file


def _open_rotated(path: str) -> Any:
    """The Engine deletes the plain file only when the compressed one is complete."""
    with contextlib.suppress(FileNotFoundError):
        return open(path, "rb")
    if os.path.exists(f"{path}.gz"):
        import gzip

        with contextlib.suppress(FileNotFoundError):
            return gzip.open(f"{path}.gz")
    return None


def _size(file: Any) -> int | None:
    """Return None for a compressed file."""
    return None if file.name.endswith(".gz") else os.fstat(file.fileno()).st_size


def _seek_last_lines(file: Any, wanted: int) -> int:
    """Go to the start of a file's last lines. Return how many it has, or a count above `wanted`."""
    size, span = _size(file), 256 * (wanted + 1)
    while True:
        if file.seek(max((size or 0) - span, 0)):
            file.readline()
        start = file.tell()
        count = sum(batch.count(_END_OF_LINE) for batch in _batches(file, size))
        if count > wanted or span >= (size or 0):
            break
        span *= 8
    file.seek(start)
    ends = (record for record in file if _END_OF_LINE in record)
    for _ in range(count - wanted):
        next(ends, None)
    return count


def _batches(file: Any, end: int | None = None) -> Iterator[bytes]:
    """Yield the whole records up to a position, or to the end. The last may still be written."""
    while end is None or file.tell() < end:
        batch = file.read(BATCH_BYTES if end is None else min(BATCH_BYTES, end - file.tell()))
        if not batch.endswith(b"\n"):
            batch += file.readline()
        length = batch.rfind(b"\n") + 1
        if length < len(batch):
            file.seek(length - len(batch), os.SEEK_CUR)
        if not length:
            return
        yield batch[:length]

"""What the two ways of reading a container's log have in common."""

from __future__ import annotations

import abc
from collections.abc import Iterator
from typing import Any

from nodeagent.machine.docker.logs.messages import BATCH_BYTES
from nodeagent.machine.docker.logs.times import LogTime, time_of


class ContainerLog(abc.ABC):
    """Yields a container's earlier records and then its new ones, in batches."""

    def __init__(self, details: Any, task: str, since: LogTime, max_lines: int | None) -> None:
        self.container: str = details["Id"]
        self.task = task
        self.is_running: bool = details["State"]["Running"]
        self.repeats = True  # the next batch may begin with records that were already sent
        self.has_gap = False  # records may be missing before the next batch
        self._details = details
        self._since = since  # "" as soon as it is reached, or a clock that is set back hides lines
        self._max_lines = max_lines

    def earlier_batches(self) -> Iterator[bytes]:
        """The batches are full, so the first shows whether it begins within a private key."""
        batch = bytearray()
        for records in self._earlier_records():
            batch += self._wanted(records)
            if len(batch) >= BATCH_BYTES:
                yield bytes(batch)
                batch.clear()
        if batch:
            yield bytes(batch)

    def new_batches(self) -> Iterator[bytes]:
        return filter(None, map(self._wanted, self._new_records()))

    @abc.abstractmethod
    def _earlier_records(self) -> Iterator[bytes]:
        """Yield the records that the log has now, several at a time."""

    @abc.abstractmethod
    def _new_records(self) -> Iterator[bytes]:
        """Yield the following records as they are written."""

    def _wanted(self, records: bytes) -> bytes:
        """Leave out the records before `since`."""
        if not self._since:
            return records
        if time_of(records) < self._since:
            return b""
        since, self._since = self._since, ""
        lines = records.splitlines(keepends=True)
        return b"".join(lines[next(n for n, line in enumerate(lines) if time_of(line) >= since) :])

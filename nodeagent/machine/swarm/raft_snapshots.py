"""Checks a manager's newest Raft snapshot, and knows which Engines cannot send a large one.

A manager forwards API requests to its leader, so only its files show whether it has the state
itself. The idle agent imports this module: a snapshot is decrypted in a helper process, and only
when it has changed.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path

from nodeagent.core.errors import HostError, Secret
from nodeagent.core.quantities import DAY_S, MIB, version_numbers
from nodeagent.machine.model import SnapshotCondition, SwarmSnapshot
from nodeagent.machine.process.helper_process import OutOfProcess

# Relative to `<data-root>/swarm`.
SNAPSHOTS = Path("raft/snap-v3-encrypted")
KEY = Path("certificates/swarm-node.key")  # its PEM headers contain the WAL's keys

# A snapshot that needs more than one gRPC message of 4 MiB arrives damaged from these Engines, and
# one that needs three crashes the sender (swarmkit#3231).
MAX_UNSPLIT_BYTES = 4 * MIB - 4096  # the rest is for the message's other fields
_FIRST_AFFECTED, _FIXED = (29, 1), (29, 5)
FIXED_VERSION = "29.5"

# The Engine writes a snapshot under its final name, so a short file may still be growing.
_MAX_WRITE_S = 300


def can_send(engine_version: str, snapshot: SwarmSnapshot | None) -> bool:
    """Whether another manager would receive this snapshot intact from this Engine."""
    if snapshot is None or snapshot.size_bytes <= MAX_UNSPLIT_BYTES:
        return True
    return not _FIRST_AFFECTED <= version_numbers(engine_version)[:2] < _FIXED


def newest_file(directory: Path) -> Path | None:
    return max((directory / SNAPSHOTS).glob("*.snap"), default=None)  # TERM-INDEX.snap


class SnapshotChecker:
    """Reads each snapshot once, and again every day, in case the disk has changed it."""

    def __init__(self) -> None:
        self._reader = OutOfProcess("nodeagent.machine.swarm.raft_wal", "SnapshotReader")
        self._last: tuple[object, SnapshotCondition] = (None, "unknown")

    def check(
        self, directory: Path, unlock_key: Callable[[], Secret] | None
    ) -> SwarmSnapshot | None:
        """Implements `EngineProgram.swarm_snapshot`."""
        file = newest_file(directory)
        if file is None:
            return None
        try:
            status = file.stat()
        except OSError:  # the Engine has just replaced or removed it
            return SwarmSnapshot(file.name, 0, "unknown")
        name = f"{file.name}@{status.st_mtime_ns}"
        now = time.time()
        is_written = now - status.st_mtime > _MAX_WRITE_S
        inputs = (directory, name, status.st_size, now // DAY_S)
        last_inputs, condition = self._last
        # Only a file that could not be judged is read again when it is older, or with the key.
        if last_inputs not in (inputs, (inputs, is_written, bool(unlock_key))):
            try:
                has_autolock = b"ENCRYPTED" in (directory / KEY).read_bytes()
                key = unlock_key().reveal() if unlock_key and has_autolock else ""
                condition = self._reader.condition(directory, file, key, is_written=is_written)
            except (OSError, HostError):
                return SwarmSnapshot(name, status.st_size, "unknown")
            is_final = condition != "unknown"
            self._last = (inputs if is_final else (inputs, is_written, bool(unlock_key)), condition)
        return SwarmSnapshot(name, status.st_size, condition)

"""How long the box makes a process wait that has nothing to compute.

Tests that measure short times need it: a time in which the box has paused says nothing of the
cluster.
"""

from __future__ import annotations

import contextlib
import os
import tempfile
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

LOOK_S = 0.05  # between two writes


@dataclass
class Pauses:
    """What `watched` has seen so far."""

    longest_s: float = 0.0  # beyond LOOK_S


@contextlib.contextmanager
def watched(directory: Path) -> Iterator[Pauses]:
    """Measure the box's pauses while the block runs.

    A thread writes to the disk of this directory again and again, as a server of Consul's does.
    """
    pauses = Pauses()
    is_over = threading.Event()

    def watch() -> None:
        with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
            last = time.monotonic()
            while not is_over.wait(LOOK_S):
                file.write(b"x")
                os.fsync(file.fileno())
                now = time.monotonic()
                pauses.longest_s = max(pauses.longest_s, now - last - LOOK_S)
                last = now

    thread = threading.Thread(target=watch, daemon=True)
    thread.start()
    try:
        yield pauses
    finally:
        is_over.set()
        thread.join()

"""Waits for a condition by trying again until a timeout."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator
from pathlib import Path

from nodeagent.core.errors import HostError
from nodeagent.machine.protocols import Clock, Host

LOCK_INTERVAL_S = 0.1


def attempts(clock: Clock, *, interval_s: float, timeout_s: float = math.inf) -> Iterator[float]:
    """Yield the elapsed seconds immediately, and again after each interval.

    The caller leaves the loop when its condition holds. If the loop runs to its end, the timeout
    has passed:

        for _ in polling.attempts(host.clock, interval_s=0.2, timeout_s=30):
            if host.systemd.unit(name).is_active:
                return
        raise HostError("start", name, "it is not active after 30 s")
    """
    started_at = clock.monotonic()
    while True:
        yield clock.monotonic() - started_at
        if clock.monotonic() - started_at >= timeout_s:
            return
        clock.wait(interval_s)


@contextlib.contextmanager
def file_lock(host: Host, path: Path, *, timeout_s: float, on_timeout: HostError) -> Iterator[None]:
    """Hold the lock on a file during a `with` block; wait if another process holds it."""
    for _ in attempts(host.clock, interval_s=LOCK_INTERVAL_S, timeout_s=timeout_s):
        with host.files.try_lock(path) as is_acquired:
            if is_acquired:
                yield
                return
    raise on_timeout

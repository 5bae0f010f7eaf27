"""Waits for a condition by trying again until a timeout."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from nodeagent.core.errors import HostError

if TYPE_CHECKING:  # so that a remote function can wait without loading all protocols
    from nodeagent.machine.protocols import Clock, Host

LOCK_INTERVAL_S = 0.1


def attempts(
    clock: Clock, *, interval_s: float | Callable[[float], float], timeout_s: float = math.inf
) -> Iterator[float]:
    """Yield the elapsed seconds immediately, and again after each interval.

    An interval can be a function of the elapsed seconds.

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
        elapsed_s = clock.monotonic() - started_at
        if elapsed_s >= timeout_s:
            return
        clock.wait(interval_s(elapsed_s) if callable(interval_s) else interval_s)


def backoff_s(elapsed_s: float) -> float:
    """Return an interval that adds little to a short wait, and asks once a second in a long one."""
    return min(max(elapsed_s / 8, 0.15), 1.0)


@contextlib.contextmanager
def file_lock(host: Host, path: Path, *, timeout_s: float, on_timeout: HostError) -> Iterator[None]:
    """Hold the lock on a file during a `with` block; wait if another process holds it."""
    for _ in attempts(host.clock, interval_s=LOCK_INTERVAL_S, timeout_s=timeout_s):
        with host.files.try_lock(path) as is_acquired:
            if is_acquired:
                yield
                return
    raise on_timeout

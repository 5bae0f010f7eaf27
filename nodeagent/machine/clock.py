"""The system clock, which is the only code that sleeps.

Everything that waits calls `SystemClock.wait`. So tests take no real time, and a waiting agent can
be woken.
"""

from __future__ import annotations

import functools
import os
import threading
import time
from pathlib import Path

from nodeagent.core import paths

_this_thread = threading.local()


def interrupt_waits_on(event: threading.Event) -> None:
    """Make this thread's waits raise KeyboardInterrupt once the event is set.

    Python raises it only in the main thread, which then has to wait for the other threads.
    """
    _this_thread.interrupted = event


class SystemClock:
    """The machine's clock; a wait ends early when another thread calls `wake`."""

    def __init__(self) -> None:
        self._woken = threading.Event()

    def now(self) -> float:
        return time.time()

    def monotonic(self) -> float:
        return time.monotonic()

    def uptime(self) -> float:
        return time.clock_gettime(time.CLOCK_BOOTTIME) - _machine_start_s()

    def wait(self, timeout_s: float) -> bool:
        if interrupted := getattr(_this_thread, "interrupted", None):
            if interrupted.wait(timeout_s):
                raise KeyboardInterrupt
            return False
        # A `wake` before this call also ends the wait, because its event has not been handled yet.
        is_woken = self._woken.wait(timeout_s)
        self._woken.clear()
        return is_woken

    def wake(self) -> None:
        self._woken.set()


@functools.cache
def _machine_start_s() -> float:
    """Return when this machine started, in seconds after its kernel booted.

    A container shares the kernel with its host, and started when its process 1 did.
    """
    if not paths.IN_CONTAINER.exists():
        return 0.0
    stat = Path("/proc/1/stat").read_text("ascii")
    after_name = stat.rpartition(")")[2].split()  # the name itself may have spaces
    start_ticks = int(after_name[19])  # field 22 of proc_pid_stat(5), starttime
    return start_ticks / os.sysconf("SC_CLK_TCK")

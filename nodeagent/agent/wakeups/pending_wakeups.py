"""Lets other threads wake the agent's loop, and tell it which steps their event concerns."""

from __future__ import annotations

import threading
from collections.abc import Iterable

from nodeagent.machine.protocols import Clock


class Wakeups:
    """Collects events until the loop takes them. Any thread can call its methods."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._steps: set[str] = set()
        self._needs_all_steps = False

    def wake(self) -> None:
        """Request a full round."""
        with self._lock:
            self._needs_all_steps = True
            self._clock.wake()

    def wake_steps(self, names: Iterable[str]) -> None:
        """Request a round in which at least these steps run."""
        with self._lock:
            self._steps.update(names)
            self._clock.wake()

    def take_steps(self) -> frozenset[str] | None:
        """Return the steps that were requested since the last call; None stands for all."""
        with self._lock:
            steps = None if self._needs_all_steps else frozenset(self._steps)
            self._steps.clear()
            self._needs_all_steps = False
        return steps or None

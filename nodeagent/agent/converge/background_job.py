"""Runs work outside the agent's process, in a transient unit of systemd.

Such work needs more than the agent's sandbox allows, or memory that the agent is not to keep.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from nodeagent.agent.converge.changes import StartTransientUnit
from nodeagent.machine.protocols import Host


@dataclass
class BackgroundJob:
    """A unit that the agent starts when there is work for it, but not more often than it may."""

    host: Host
    unit: StartTransientUnit
    min_interval_s: float = 0.0  # between two starts
    _started_at: float = -math.inf  # by the monotonic clock

    @property
    def since_start_s(self) -> float:
        """For how long it has not been started; infinite before the first start."""
        return self.host.clock.monotonic() - self._started_at

    @property
    def may_start(self) -> bool:
        return self.since_start_s >= self.min_interval_s

    def start(self, *, is_urgent: bool = False) -> bool:
        """Start the unit unless it runs, or was started too recently; return whether it was.

        An urgent start ignores the interval. Raises HostError; a start that failed counts, too.
        """
        if not (is_urgent or self.may_start):
            return False
        if self.host.systemd.unit(self.unit.unit).is_active:
            return False
        self.postpone()
        self.unit.apply(self.host)
        return True

    def postpone(self) -> None:
        """Begin the interval now, as a start does."""
        self._started_at = self.host.clock.monotonic()

"""Limits how soon a round may follow an event that wakes the agent, like a token bucket.

Most changes to the cluster's keys in Consul wake all servers, and root on a worker can change that
worker's keys without end. So events are handled at once, but not for ever: after BURST_S of rounds,
the agent idles IDLE_FACTOR times as long as they take. Its machine has other work, and an
operator's command needs a moment between two rounds.
"""

from __future__ import annotations

from dataclasses import dataclass

BURST_S = 20.0
IDLE_FACTOR = 3


@dataclass
class RateLimit:
    """A budget for the time of rounds that events cause. Times are by the monotonic clock."""

    _budget_s: float = BURST_S  # how long rounds may still run without a delay between them
    _updated_at: float = 0.0

    def record_round(self, began: float, ended: float) -> None:
        """Charge a round to the budget.

        The debt is never more than the last round, so that a node that leaves after many rounds
        does not have to wait long.
        """
        self._refill(began)
        self._budget_s = max(self._budget_s, 0.0) - (ended - began)
        self._updated_at = ended

    def delay_s(self, now: float) -> float:
        """Return how long an event has to wait now."""
        self._refill(now)
        return max(0.0, -self._budget_s) * IDLE_FACTOR

    def _refill(self, now: float) -> None:
        refill_s = (now - self._updated_at) / IDLE_FACTOR
        self._budget_s = min(self._budget_s + refill_s, BURST_S)
        self._updated_at = now

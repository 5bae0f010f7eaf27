"""How soon a round may follow the news that ends the agent's sleep.

Whatever changes in the cluster's record is news to all servers, and a worker's root can change his
part of it without end. So news is followed at once, but not for ever: after BURST_S of rounds, the
agent rests ROUNDS times as long as they take. Its machine has other work, and an operator's command
needs a moment between two rounds.
"""

from __future__ import annotations

from dataclasses import dataclass

BURST_S = 20.0
ROUNDS = 3


@dataclass
class RateLimit:
    """Counts the time of the rounds that follow news; all times are by the monotonic clock."""

    _left_s: float = BURST_S  # that rounds may still take, one right after the other
    _known_at: float = 0.0

    def count(self, began: float, ended: float) -> None:
        """Take a round into account.

        Only the last one is rested for: after many, a node that goes must not have to wait long.
        """
        self._earn(began)
        self._left_s = max(self._left_s, 0.0) - (ended - began)
        self._known_at = ended

    def rest_s(self, now: float) -> float:
        """Return how long news has to wait now."""
        self._earn(now)
        return max(0.0, -self._left_s) * ROUNDS

    def _earn(self, now: float) -> None:
        earned_s = (now - self._known_at) / ROUNDS
        self._left_s = min(self._left_s + earned_s, BURST_S)
        self._known_at = now

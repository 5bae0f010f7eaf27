"""How often a server reads failing services, has them explained, and writes them again."""

from __future__ import annotations

# Tasks are read, and explained, again after a quarter of the time since the last change.
BACKOFF_FACTOR = 0.25
MIN_INTERVAL_S = 2.0
MAX_INTERVAL_S = 60.0
MAX_INTERVAL_AFTER_EVENT_S = 8.0
MAX_INTERVAL_IF_RUNNING_S = 4.0  # no event says that a task has run long enough to count as mended
MIN_REWRITE_S = 5.0  # between two writes without news
REFRESH_S = 240.0  # after which a record with failures is written again, well before it expires


def backoff_s(unchanged_s: float) -> float:
    return min(max(BACKOFF_FACTOR * unchanged_s, MIN_INTERVAL_S), MAX_INTERVAL_S)

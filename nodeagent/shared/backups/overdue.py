"""Says when a backup of the cluster or of a volume is overdue."""

from __future__ import annotations

OVERDUE_FACTOR = 3  # a backup is overdue after so many times `backups.every`
MIN_OVERDUE_S = 1800.0


def is_overdue(every_s: int, at: float, now: float) -> bool:
    """Whether something that is due with each backup, and was last done `at`, is overdue."""
    return bool(every_s) and now - at > max(OVERDUE_FACTOR * every_s, MIN_OVERDUE_S)

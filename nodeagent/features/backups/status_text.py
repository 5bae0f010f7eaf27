"""How the cluster's backups stand, in words for `status --cluster`, `diagnose` and `backup`."""

from __future__ import annotations

from nodeagent.machine.durations import span
from nodeagent.steps.records.backup_records import Summary

LATE = 3  # times `backups.every`, after which somebody has to hear of it
LEAST_LATE_S = 1800.0


def message(summary: Summary, now: float) -> str:
    if not summary.taken_at:
        words = "none yet" if summary.every_s else "none, for backups.every is never"
    else:
        words = f"the last is {age(summary.taken_at, now)} old, and {_whereabouts(summary, now)}"
    if summary.trouble:
        words += f"; {summary.trouble}: sudo nodeagent backup"
    if summary.vacant:
        words += f"; restored, and no new machine has the labels of {summary.vacant} yet"
    return words


def _whereabouts(summary: Summary, now: float) -> str:
    if summary.sent_at >= summary.taken_at:
        return "has left the cluster"
    if not summary.has_command:
        return "is only in the cluster, for there is no backups.send"
    if summary.sent_at:
        return f"has not left the cluster; the last that has is {age(summary.sent_at, now)} old"
    return "has not left the cluster"


def age(at: float, now: float) -> str:
    return span(max(now - at, 0))


def is_late(summary: Summary, at: float, now: float) -> bool:
    """Whether that is too long ago for something that is to be done with each backup."""
    return bool(summary.every_s) and now - at > max(LATE * summary.every_s, LEAST_LATE_S)

"""Describes the state of the cluster's backups, for `status --cluster`, `diagnose` and `backup`."""

from __future__ import annotations

from nodeagent.core.quantities import format_duration
from nodeagent.shared.records.backup_records import BackupSummary


def message(summary: BackupSummary, now: float) -> str:
    """Return one line on the last backup, on failures, and on nodes missing after a restore."""
    if not summary.taken_at:
        text = "none yet" if summary.every_s else "none, because backups.every is never"
    else:
        text = (
            f"the last is {_age(summary.taken_at, now)} old, and {_describe_sending(summary, now)}"
        )
    if summary.error:
        text += f"; {summary.error}: sudo nodeagent backup"
    if summary.expiring:
        text += f"; {describe_expiring(summary, now)}"
    if summary.unassigned:
        text += f"; restored, and no new machine has the labels of {summary.unassigned} yet"
    return text


def describe_expiring(summary: BackupSummary, now: float) -> str:
    """Describe what a reduced `backups.size` is going to delete, and how to prevent that."""
    backups = "1 backup" if summary.expiring == 1 else f"{summary.expiring} backups"
    left = format_duration(max(summary.expires_at - now, 0))
    return f"the smaller backups.size deletes {backups} in {left}, unless you raise it again"


def _describe_sending(summary: BackupSummary, now: float) -> str:
    """Return whether the last backup was copied off-site, as the end of a message."""
    if summary.sent_at >= summary.taken_at:
        return "was copied off-site"
    if not summary.has_command:
        return "is only in the cluster, because backups.volumes.repository is not set"
    if summary.sent_at:
        return f"was not copied off-site; the newest copy there is {_age(summary.sent_at, now)} old"
    return "was not copied off-site"


def _age(at: float, now: float) -> str:
    return format_duration(max(now - at, 0))

"""Checks that the cluster could be restored if it were lost now."""

from __future__ import annotations

from collections.abc import Iterator

from nodeagent.diagnose.common_facts import BACKUPS, CLOCK, SPEC, STATUS
from nodeagent.shared.backups import backup_volumes, status_message
from nodeagent.shared.findings import Check, Facts, Finding, note, warning
from nodeagent.shared.records import backup_records
from nodeagent.shared.records.backup_records import MIN_OVERDUE_S, BackupSummary, is_overdue


def _check_backups(facts: Facts) -> Iterator[Finding]:
    """Find backups that are overdue, not sent, incomplete or about to be deleted.

    Only a ready node learns of new backups, and only a server can do something about them.
    """
    summary = BackupSummary.parse(facts.if_collected(BACKUPS, ""))
    if summary is None or facts[SPEC].get("role") != "server":
        return
    if facts[STATUS].get("state") != "ready":
        return
    now = facts[CLOCK]["now"]
    yield from _check_last_backup(summary, now)
    if summary.expiring:
        yield warning(cause=status_message.describe_expiring(summary, now), is_persistent=True)
    if summary.volumes:
        yield note(cause=backup_volumes.describe_missing(summary.volumes))


def _check_last_backup(summary: BackupSummary, now: float) -> Iterator[Finding]:
    is_unsent = summary.has_command and summary.sent_at < summary.taken_at
    is_unsent &= is_overdue(summary.every_s, summary.sent_at, now)
    if is_backup_overdue(summary, now) or (summary.error and is_unsent):
        cause = f"backups: {status_message.message(summary, now)}"
    elif (
        backup_records.BEFORE_COMMAND in summary.error
    ):  # the spec's key of the command that failed
        cause = "the last backup lacks your files, for backups.before has failed"
    else:
        return
    yield warning(cause=cause, fix=("nodeagent backup --now",), is_persistent=True)


def is_backup_overdue(summary: BackupSummary, now: float) -> bool:
    """Whether the next backup is overdue. The first is due within minutes, whatever `every` is."""
    if not summary.taken_at:
        return bool(summary.every_s) and now - summary.since > MIN_OVERDUE_S
    return is_overdue(summary.every_s, summary.taken_at, now)


CHECKS = (Check("swarm.backups", "swarm", "the cluster has a recent backup", _check_backups),)

"""Checks that the cluster could be restored if it were lost now."""

from __future__ import annotations

from collections.abc import Iterator

from nodeagent.diagnose.facts.common import BACKUPS, CLOCK, SPEC, STATUS
from nodeagent.diagnose.findings import Check, Facts, Finding, warning
from nodeagent.features.backups import retention, status_text
from nodeagent.steps.records.backup_records import BackupSummary


def _check_backups(facts: Facts) -> Iterator[Finding]:
    """Find backups that are overdue, not sent or incomplete.

    Only a ready node learns of new backups, and only a server can do something about them.
    """
    summary = BackupSummary.parse(facts.if_collected(BACKUPS.name, ""))
    if summary is None or facts[SPEC].get("role") != "server":
        return
    if facts[STATUS].get("state") != "ready":
        return
    now = facts[CLOCK]["now"]
    is_unsent = summary.has_command and summary.sent_at < summary.taken_at
    is_unsent &= status_text.is_overdue(summary, summary.sent_at, now)
    if status_text.is_overdue(summary, summary.since, now) or (summary.error and is_unsent):
        cause = f"backups: {status_text.message(summary, now)}"
    elif retention.BEFORE_COMMAND in summary.error:  # the spec's key of the command that failed
        cause = "the last backup lacks your files, for backups.before has failed"
    else:
        return
    yield warning(cause=cause, fix=("nodeagent backup --now",), is_persistent=True)


CHECKS = (Check("swarm.backups", "swarm", "the cluster has a recent backup", _check_backups),)

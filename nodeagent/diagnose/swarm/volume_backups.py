"""Checks that this node's volumes have recent and consistent backups."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from nodeagent.core import json_records, paths
from nodeagent.core.quantities import format_duration
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.diagnose.common_facts import BACKUPS, CLOCK
from nodeagent.shared.findings import Check, Facts, Finding, warning
from nodeagent.shared.records.backup_records import BackupSummary
from nodeagent.shared.records.volume_records import NEW_REPOSITORY, VolumeReport

_CAUSES = {
    "unreachable": "restic cannot open the repository for this node's volumes",
    "full": "the repository for this node's volumes is full",
    "locked": "the repository for this node's volumes is locked by another restic",
    "": "the last backup of this node's volumes has failed",
}


def _read_report(context: Context) -> str:
    """Return the report without the output of dumps; "" on a node that backs up no volumes."""
    if not context.exists(paths.VOLUMES_GRANT):
        return ""
    report = VolumeReport.parse(context.read_text(paths.VOLUMES_REPORT))
    volumes = [replace(each, dump_error=each.dump_error and "…") for each in report.volumes]
    return json_records.dump(replace(report, volumes=tuple(volumes), restores={}))


REPORT = FactSource("swarm.volumes", _read_report)


def _check_volume_backups(facts: Facts) -> Iterator[Finding]:
    report = VolumeReport.parse(facts.if_collected(REPORT, ""))
    if damage := report.maintenance.damage:
        yield warning(
            cause="the repository for this node's volumes is damaged, and new backups may be too",
            evidence=(damage, f"this begins another repository: {NEW_REPOSITORY}"),
            is_persistent=True,
        )
    if report.error:
        cause = _CAUSES[report.problem]
        yield warning(cause=cause, evidence=(report.error,), is_persistent=True)
        return
    summary = BackupSummary.parse(facts.if_collected(BACKUPS, "")) or BackupSummary()
    now = facts[CLOCK]["now"]
    overdue = report.overdue(summary.every_s, now)
    for volume in report.volumes:
        if volume in overdue:
            age = format_duration(now - (volume.taken_at or volume.found_at))
            cause = f"the volume {volume.name} has not been backed up for {age}"
        elif not volume.problems:
            continue
        elif volume.remark:
            cause = f"the volume {volume.name} has no new backup that is consistent"
        else:
            cause = f"the dump for the backup of the volume {volume.name} has failed"
        evidence = (volume.remark,) if volume.remark else ()
        yield warning(cause=cause, evidence=evidence, is_persistent=True)


CHECKS = (
    Check("swarm.volumes", "swarm", "this node's volumes are backed up", _check_volume_backups),
)

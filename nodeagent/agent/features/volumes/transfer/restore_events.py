"""Finds the events that advance a running restore, in the reports of its nodes.

The source reports on setting its volumes aside (set_aside.py), and the target on its downloads and
their exchange (replace_volumes.py). shared/backups/restore_states.py says where each event leads.
"""

from __future__ import annotations

import re
from dataclasses import replace

from nodeagent.agent.features.volumes.cluster_records import ClusterRecords
from nodeagent.core.redaction import safe_line
from nodeagent.shared.backups.restore_states import after, failed
from nodeagent.shared.records.volume_records import (
    RestoreResult,
    SaveResult,
    VolumeBackup,
    VolumeReport,
    VolumeRestore,
)
from nodeagent.shared.swarm_listing import SwarmListing

MAX_MESSAGE_CHARACTERS = 4000  # of a node's result
RESPONSE_TIMEOUT_S = 120.0  # for a node to begin, while services are stopped
NOT_SET_ASIDE = ("pending", "copied")  # states of a `SaveResult`


def advanced(
    restore: VolumeRestore, records: ClusterRecords, swarm: SwarmListing, now: float
) -> VolumeRestore:
    """Return a restore in the state that follows from its nodes' reports."""
    if not restore.is_running:
        return restore
    result, save = restore_result(restore, records), save_result(restore, records)
    if restore.state == "returning":
        return after(restore, "returned") if save.state == "returned" else restore
    if result.state == "done":
        lines = [each.message[:MAX_MESSAGE_CHARACTERS] for each in (result, save) if each.message]
        return after(replace(restore, message="\n".join(lines) or "done"), "in place")
    if result.state == "failed":
        error = safe_line(result.message[:MAX_MESSAGE_CHARACTERS])
        return failed(restore, error, is_damaged=result.is_damaged)
    if save.state == "failed":
        error = f"on {restore.source}, nodeagent {safe_line(save.message)}"
        return replace(failed(restore, error), is_save_error=True)
    if error := _obstacle(restore, records, swarm, now):
        return failed(restore, error)
    return restore if restore.state == "exchanging" else _after_transfers(restore, records)


def restore_result(restore: VolumeRestore, records: ClusterRecords) -> RestoreResult:
    report = records.report_of(restore.node, restore.consul_id) or VolumeReport()
    return report.restores.get(restore.id, RestoreResult())


def save_result(restore: VolumeRestore, records: ClusterRecords) -> SaveResult:
    report = records.report_of(restore.source, restore.source_id) or VolumeReport()
    return report.saves.get(restore.id, SaveResult())


def why_not_returned(restore: VolumeRestore, records: ClusterRecords) -> str:
    """Return the error of a source that keeps failing to put its volumes back; otherwise ""."""
    save = save_result(restore, records)
    is_failing = restore.state == "returning" and save.state == "failed"
    is_late = save.at - restore.since > RESPONSE_TIMEOUT_S
    return safe_line(save.message) if is_failing and is_late else ""


# -- Progress


def _after_transfers(restore: VolumeRestore, records: ClusterRecords) -> VolumeRestore:
    """Advance a restore. All restores of a batch stop their services and exchange together."""
    if restore.state == "copying":
        is_copied = save_result(restore, records).state == "copied"
        return after(_with_saved(restore, records), "copied") if is_copied else restore
    batch = _batch_of(restore, records)
    results = [restore_result(each, records).state for each in batch]
    if not all(state in ("downloaded", "exchanging", "done") for state in results):
        return restore
    if all(save_result(each, records).state == "saved" for each in batch if each.source):
        return after(_with_saved(restore, records), "saved")
    return after(restore, "downloaded")


def _batch_of(restore: VolumeRestore, records: ClusterRecords) -> list[VolumeRestore]:
    if not restore.batch:
        return [restore]
    return [each for each in records.restores if each.batch == restore.batch]


def _with_saved(restore: VolumeRestore, records: ClusterRecords) -> VolumeRestore:
    """Add the source's snapshots: a move restores them, and a restore is undone with them."""
    saved = _saved_backups(restore, records)
    if not restore.is_move:
        return replace(restore, saved=tuple(saved.values()))
    volumes = [replace(each, backup=saved[each.name]) for each in restore.volumes]
    return replace(restore, volumes=tuple(volumes))


def _saved_backups(restore: VolumeRestore, records: ClusterRecords) -> dict[str, VolumeBackup]:
    """Return the snapshots that the source has taken, by the volume's name.

    Root on the source writes that report, so it is not allowed to refer to another repository.
    """
    repository = records.repository_of(restore.source) if restore.source else ""
    saved = {}
    for name, backup in save_result(restore, records).backups.items():
        is_valid = (
            re.fullmatch("[0-9a-f]{8,64}", backup.snapshot_id) and 0 < backup.taken_at < 2**33
        )
        if name in restore.names and is_valid:
            saved[name] = replace(backup, volume=name, repository=repository)
    return saved


# -- Failures that no node reports


def _obstacle(
    restore: VolumeRestore, records: ClusterRecords, swarm: SwarmListing, now: float
) -> str:
    """Return why a restore cannot continue; "" if it can."""
    if node := _missing_node(restore, records, swarm):
        return f"{node} has gone down"
    if now - restore.since > RESPONSE_TIMEOUT_S and (node := _idle_node(restore, records)):
        return f"the agent of {node} does not respond, or is paused"
    if restore.state == "exchanging":
        return ""
    for each in _batch_of(restore, records) if restore.batch else ():
        if each.error and each.state != "downloading":
            return f"the restore on {each.node} has failed"
    if restore.is_move and save_result(restore, records).state in ("copied", "saved"):
        missing = [name for name in restore.names if name not in _saved_backups(restore, records)]
        return f"{restore.source} has not stored {missing[0]}" if missing else ""
    return ""


def _idle_node(restore: VolumeRestore, records: ClusterRecords) -> str:
    """Return the node that has not started its part, although the services are stopped for it."""
    if restore.state == "saving" and restore.source:
        return restore.source if save_result(restore, records).state in NOT_SET_ASIDE else ""
    if restore.state != "exchanging" or not restore.changes_node:
        return ""
    result = restore_result(restore, records)
    downloads = result.downloads.values()
    final_ids = {each.backup.snapshot_id for each in restore.volumes if each.backup}
    has_begun = restore.is_move and any(each.snapshot_id in final_ids for each in downloads)
    return restore.node if result.state == "downloaded" and not has_begun else ""


def _missing_node(restore: VolumeRestore, records: ClusterRecords, swarm: SwarmListing) -> str:
    """Return a node that is down, if the other node's services would have to wait for it."""
    if not restore.changes_node or (restore.state == "downloading" and not restore.is_move):
        return ""
    states = {node.state for node in swarm.nodes if node.name == restore.node}
    if records.report_of(restore.node, restore.consul_id) is None or states <= {"down"}:
        return restore.node
    is_source_down = records.report_of(restore.source, restore.source_id) is None
    return restore.source if is_source_down and restore.state != "exchanging" else ""

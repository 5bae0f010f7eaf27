"""Summarises the state of the backups, for `status` and `diagnose` on every node."""

from __future__ import annotations

from nodeagent.agent.features.backups import retention, shared_index
from nodeagent.agent.features.backups.saved_state import BackupState
from nodeagent.agent.steps.members.node_labels import MANAGED_LABELS_LABEL
from nodeagent.shared.records.backup_records import BackupIndex, BackupSummary, RestoreRecord
from nodeagent.spec.spec import NodeSpec


def summarise(
    spec: NodeSpec, index: BackupIndex, restored: RestoreRecord | None, state: BackupState
) -> BackupSummary:
    """Return what any user of this node may know about the backups."""
    unassigned = []
    for node in restored.unassigned if restored else ():
        pairs = [
            f"{name}={value}" for name, value in node.labels.items() if name != MANAGED_LABELS_LABEL
        ]
        if pairs:
            unassigned.append(f"{node.name} ({', '.join(pairs)})")
    sizes = {backup.name: backup.size for backup in index.backups}
    kept_now = retention.retained(sizes, state.max_bytes)
    expiring = kept_now - retention.retained(sizes, spec.backups.size_bytes)
    return BackupSummary(
        every_s=spec.backups.every_s,
        since=index.taken_at or state.waiting_since,
        taken_at=index.taken_at,
        sent_at=index.sent_at,
        tried_at=max([index.taken_at, *(failure.at for failure in index.failures.values())]),
        has_command=_has_send_command(spec, index),
        error=", ".join(map(_describe_failure, sorted(index.failures))),
        unassigned=", ".join(unassigned),
        expiring=len(expiring),
        expires_at=state.lowered_at + retention.SMALLER_SIZE_DELAY_S if expiring else 0.0,
    )


def _has_send_command(spec: NodeSpec, index: BackupIndex) -> bool:
    """A worker's spec lacks `backups.send`, so it goes by what the servers have lately done."""
    if spec.is_server:
        return spec.backups.send_command is not None
    has_sent = any(backup.is_sent for backup in index.backups[-2:])
    return has_sent or shared_index.SEND_COMMAND in index.failures


def _describe_failure(name: str) -> str:
    """Say what has failed, but not why: a command's output may be confidential."""
    return f"{name} has failed" if name in shared_index.COMMANDS else f"{name} could take none"

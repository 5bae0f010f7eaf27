"""Builds the list of cluster backups that `nodeagent backup` prints."""

from __future__ import annotations

import contextlib
from dataclasses import replace

from nodeagent.agent.features.cluster_backups.backup_job import BackupJob
from nodeagent.agent.features.cluster_backups.schedule import current_state, summarise
from nodeagent.agent.features.volumes.backup import backup_command
from nodeagent.agent.features.volumes.cluster_records import backed_up_volumes, read_if_possible
from nodeagent.agent.steps.disruption import anonymous_without_backup
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.shared.backups import backup_names, backup_volumes, status_message
from nodeagent.shared.records.backup_records import BackupIndex
from nodeagent.shared.reports.backup_list import BackupListing, ListedBackup


def read_stored_backups(job: BackupJob) -> BackupListing:
    """Return the list of backups.

    If Consul does not answer, the list still contains this node's files, because that is when they
    are needed most.
    """
    now = job.host.clock.now()
    index = BackupIndex()
    message = "Consul does not answer, so these are only this node's"
    with contextlib.suppress(HostError):
        index = job.read_index()
        state = current_state(job.spec.backups, index, job.host.files, now)
        summary = replace(summarise(job.spec, index, None, state), error="")
        message = status_message.message(summary, now)
    local_names = backup_names.backup_names(job.host.files.names(paths.BACKUPS))
    stored = {each.name: each for each in index.backups}
    backups = []
    for name in reversed(backup_names.backup_names({*local_names, *stored})):
        size = stored[name].size if name in stored else job.tools.size(paths.BACKUPS / name)
        is_sent = name in stored and stored[name].is_sent
        backups.append(
            ListedBackup(
                name, backup_names.taken_at(name) or 0.0, size, name in local_names, is_sent
            )
        )
    failures = {name: failure.error for name, failure in index.failures.items()}
    missing = backup_volumes.missing_in_swarm(
        job.host,
        backed_up_volumes(read_if_possible(job.spec, job.host)),
        anonymous_without_backup(job.spec, job.host),
    )
    listing = BackupListing(message, backups, list(index.replica_holders), failures, missing)
    return backup_command.add_to(listing, job.spec, job.host)

"""The list that `nodeagent backup` prints: the backups of the cluster, and those on this node."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import replace

from nodeagent.agent.features.backups import saved_state
from nodeagent.agent.features.backups.collect_status import summarise
from nodeagent.agent.features.backups.replicate_and_run_commands import BackupJob
from nodeagent.agent.features.volumes import list_volumes
from nodeagent.agent.features.volumes.cluster_records import backed_up_volumes
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.shared.backups import file_names, missing_volumes, status_message
from nodeagent.shared.backups.listing import BackupListing, ListedBackup
from nodeagent.shared.records.backup_records import BackupIndex


def read(job: BackupJob) -> BackupListing:
    """Return the list. If Consul does not answer, it still has this node's files.

    That is when they are needed most.
    """
    now = job.host.clock.now()
    index = BackupIndex()
    message = "Consul does not answer, so these are only this node's"
    with contextlib.suppress(HostError):
        index = job.read_index()
        state = saved_state.current(job.spec.backups, index, job.host.files, now)
        summary = replace(summarise(job.spec, index, None, state), error="")
        message = status_message.message(summary, now)
    local_names = file_names.backup_names(job.host.files.names(paths.BACKUPS))
    stored = {each.name: each for each in index.backups}
    backups = []
    for name in reversed(file_names.backup_names({*local_names, *stored})):
        size = stored[name].size if name in stored else job.tools.size(paths.BACKUPS / name)
        is_sent = name in stored and stored[name].is_sent
        backups.append(
            ListedBackup(name, file_names.taken_at(name) or 0.0, size, name in local_names, is_sent)
        )
    failures = {name: failure.error for name, failure in index.failures.items()}
    missing = missing_volumes.in_swarm(job.host, backed_up_volumes(job.spec, job.host))
    listing = BackupListing(message, backups, list(index.replica_holders), failures, missing)
    return list_volumes.add_to(listing, job.spec, job.host)


def lines(listing: BackupListing, now: float) -> Iterator[str]:
    """Yield the list as text. The rows of its table are indented, and the messages are not."""
    yield f"backups: {listing.message}"
    for backup in listing.backups:
        flags = [
            flag for flag, is_set in (("here", backup.is_here), ("sent", backup.is_sent)) if is_set
        ]
        yield f"  {backup.name}  {-(-backup.size // 1024):7} KiB  {', '.join(flags)}".rstrip()
    if listing.backups:
        replica_holders = "".join(f" and {name}" for name in listing.replica_holders)
        yield f"kept in {paths.BACKUPS} on all servers{replica_holders}"
    yield from list_volumes.lines(listing.stored_volumes, now)
    for name, failure in listing.failures.items():
        yield f"{name}: {failure}"
    yield from listing.notes
    if listing.volumes or not listing.stored_volumes:
        yield from filter(None, [missing_volumes.sentence(listing.volumes)])

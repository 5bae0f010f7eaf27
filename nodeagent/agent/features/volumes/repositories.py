"""Opens a repository from a node, creates it once, and does the daily work on it.

That work is the retention, and reading a part of the data. Neither is a part of a backup: storage
that refuses to delete takes backups all the same.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from nodeagent.agent.features.backups import retention
from nodeagent.core import paths
from nodeagent.core.errors import CommandFailed, HostError
from nodeagent.core.quantities import DAY_S, HOUR_S
from nodeagent.core.redaction import shorten
from nodeagent.machine.backup.tools import LocalBackupTools
from nodeagent.machine.linux.apt import Apt
from nodeagent.machine.protocols import Host
from nodeagent.machine.volumes.restic import NoRepository, Restic, packages_for
from nodeagent.shared.backups import choice, contents, storage
from nodeagent.shared.backups.storage import ClusterBackup, Storage
from nodeagent.shared.records.volume_records import Maintenance, RepositoryProblem, VolumeBackup
from nodeagent.spec.cluster_secrets import ServerSecrets
from nodeagent.spec.spec import Spec

PARTS = 30  # of a repository's data, of which one is read each day
RETRY_S = HOUR_S  # for the daily work, if the storage is away
MAX_ERROR_CHARACTERS = 400
# The words of the kernel, of SFTP, of rest-server, and of S3 and its like.
_FULL = re.compile(r"(?i)no space left|quota|insufficient storage|storage ?full|cap exceeded")


def restic_for(spec: Spec, host: Host, credentials: Mapping[str, str]) -> Restic:
    """Install what is missing, and return the storage. Each use of restic begins here."""
    address = spec.backups.volumes.repository or ""
    Apt(host.clock).install_missing({**packages_for(address), "rsync": "rsync"})
    restic = storage.with_credentials(address, credentials)
    return replace(restic, cache=paths.RESTIC_CACHE, is_read_only=spec.rehearsal)


def storage_for(
    spec: Spec, host: Host, keys: ServerSecrets, credentials: Mapping[str, str]
) -> Storage:
    """Return all repositories, on a server."""
    key = contents.encryption_key(keys, host.pki)
    restic = restic_for(spec, host, credentials)
    return Storage(restic, keys, lambda path: contents.read(LocalBackupTools(), path, key))


def prepare(host: Host, restic: Restic) -> None:
    """Make a repository ready for a backup, and create it if this node has never found it there.

    One that has vanished is an error: the storage may have lost a disk, or not be mounted.
    """
    name = hashlib.sha256(restic.address.encode()).hexdigest()[:16]
    record = paths.KNOWN_REPOSITORIES / name
    try:
        restic.remove_stale_locks()
    except NoRepository as error:
        if host.files.exists(record):
            cause = f"it is gone from the storage: {error.cause}"
            node = host.network.hostname()
            hint = f"if it is lost for good, begin a new one with this on {node}: sudo rm {record}"
            raise HostError("open", "restic's repository", cause, hint) from error
        restic.create()
    if not host.files.exists(record):
        host.files.write(record, "", 0o600)


def problem_in(error: HostError) -> RepositoryProblem:
    """Return what an error says about the repository; "" if it may be about one volume."""
    if not error.target.startswith("restic"):
        return ""
    if "already locked" in error.cause:
        return "locked"
    if _FULL.search(error.cause):
        return "full"
    is_opening = error.target in ("restic list", "restic init", "restic's repository")
    return "unreachable" if is_opening else ""


# -- the daily work


def maintain(
    host: Host, restic: Restic, last: Maintenance, find_expired: Callable[[], Sequence[str]]
) -> Maintenance:
    """Remove the expired snapshots, and read the next part. A damaged part is read again."""
    now = host.clock.now()
    try:
        prepare(host, restic)
    except HostError as error:
        return replace(last, at=now - DAY_S + RETRY_S, error=_describe(error))
    done = replace(last, at=now, error=forget(restic, find_expired))
    try:
        restic.check(last.parts_read % PARTS + 1, PARTS)
    except HostError as error:
        if isinstance(error, CommandFailed) and "errors" in error.cause:
            return replace(done, damage=shorten(error.cause, MAX_ERROR_CHARACTERS))
        return replace(done, error=_describe(error))
    return replace(done, parts_read=last.parts_read + 1, damage="")


def forget(restic: Restic, find_expired: Callable[[], Sequence[str]]) -> str:
    """Remove the expired snapshots; return why that has failed, or ""."""
    try:
        if snapshot_ids := find_expired():
            restic.forget(snapshot_ids)
    except HostError as error:
        return f"old backups are not removed: {_describe(error)}"
    return ""


def _describe(error: HostError) -> str:
    return shorten(str(error), MAX_ERROR_CHARACTERS)


def expired_of_cluster(
    backups: Sequence[ClusterBackup], lineage: str, every_s: int, now: float
) -> list[str]:
    """Return the snapshots that a cluster may remove. Those of any other cluster stay."""
    own = [backup for backup in backups if backup.lineage == lineage]
    times = [backup.taken_at for backup in own]
    kept = retention.of_periods(times, now) | retention.of_last_days(times, every_s)
    return [backup.snapshot_id for position, backup in enumerate(own) if position not in kept]


def expired_of_volumes(backups: Sequence[VolumeBackup], every_s: int, now: float) -> list[str]:
    """Return the snapshots that a node may remove from its repository, given the oldest first.

    What stays of a volume stays of those that a restore needs with it, too.
    """
    all_runs = choice.runs(backups)
    recent = retention.of_last_days([run.taken_at for run in all_runs], every_s)
    kept = {backup for position in recent for backup in all_runs[position].backups.values()}
    for name in {backup.volume for backup in backups}:
        companions = _companions(name, backups)
        runs = choice.runs([backup for backup in backups if backup.volume in companions])
        runs = [run for run in runs if name in run.backups]
        for run in _kept_runs(runs, now):
            kept.update(run.backups.values())
    return [backup.snapshot_id for backup in backups if backup not in kept]


def _companions(name: str, backups: Sequence[VolumeBackup]) -> set[str]:
    """Return the names of a volume and of those that have shared a pause or a service with it."""
    own = [backup for backup in backups if backup.volume == name]
    services = {service for backup in own for service in backup.services}
    names = {other for backup in own for other in (name, *backup.stored_with)}
    return names | {backup.volume for backup in backups if services.intersection(backup.services)}


def _kept_runs(runs: Sequence[choice.Run], now: float) -> list[choice.Run]:
    """Return those of each period, and the last one before a volume was made anew or emptied.

    Consistent runs count apart from the others, and so do those that lack a volume.
    """
    kinds: dict[object, list[choice.Run]] = {}
    for run in runs:
        kinds.setdefault((run.is_consistent, frozenset(run.backups)), []).append(run)
    kept = []
    for own in kinds.values():
        kept += [own[each] for each in retention.of_periods([run.taken_at for run in own], now)]
        for directories, last in {frozenset(run.directories): run for run in own}.items():
            same = [run for run in own if run.directories == directories]
            kept += [last, *[run for run in same if _has_shrunk(last, run)][-1:]]
    return kept


def _has_shrunk(run: choice.Run, earlier: choice.Run) -> bool:
    return any(choice.is_much_smaller(b, earlier.backups[b.volume]) for b in run.backups.values())

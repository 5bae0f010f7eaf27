"""Opens, creates and maintains restic repositories, and stores cluster backups in one of them.

Maintenance runs once a day. It applies the retention policy, and checks one part of the data.
Neither is part of a backup, so backups also succeed on storage that refuses deletions.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from nodeagent.agent.features.cluster_backups import retention
from nodeagent.agent.features.cluster_backups.backup_job import load_node_secrets
from nodeagent.agent.features.volumes import schedule
from nodeagent.agent.features.volumes.cluster_records import ClusterRecords
from nodeagent.agent.steps.swarm_mode import data_root
from nodeagent.core import json_records, paths
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import CommandFailed, HostError, RefusedError
from nodeagent.core.quantities import DAY_S, HOUR_S, MIB
from nodeagent.core.redaction import shorten
from nodeagent.machine.backup.tools import LocalBackupTools
from nodeagent.machine.linux.apt import Apt
from nodeagent.machine.model import Op
from nodeagent.machine.protocols import Host
from nodeagent.machine.volumes.restic import NoRepository, Restic, packages_for
from nodeagent.shared.backups import choice, contents
from nodeagent.shared.backups.backup_names import CLUSTER_REPOSITORY
from nodeagent.shared.backups.storage import (
    ClusterBackup,
    Storage,
    cluster_tags,
    image_tags,
    with_credentials,
)
from nodeagent.shared.records.volume_records import (
    Credentials,
    RepositoryMaintenance,
    RepositoryProblem,
    VolumeBackup,
)
from nodeagent.spec.cluster_secrets import ServerSecrets
from nodeagent.spec.spec import NodeSpec, Spec

PARTS = 30  # the daily check reads one of this many parts of a repository's data
RETRY_S = HOUR_S  # for the daily maintenance, if the storage is unreachable
MAX_ERROR_CHARACTERS = 400
MIN_CACHE_BYTES = 256 * MIB  # with less free space, restic writes nothing to the disk
_BACKEND = re.compile(r"[a-z0-9]+:")  # restic takes any other address for a directory
# How the kernel, SFTP, rest-server, S3 and similar services report full storage.
_FULL = re.compile(r"(?i)no space left|quota|insufficient storage|storage ?full|cap exceeded")
# `restic check` ends with "contains errors" even if it merely failed to download a file. In that
# case its first line, which the error includes, is a failed request. Missing and truncated packs
# are reported before any download. Wrong content and read errors of a disk count as damage, even if
# restic retries.
_FAILED_REQUEST = re.compile(
    r"\) returned error, retrying after \S+ (?!.*(invalid data|input/output error))(?P<reason>.*)"
)


def restic_for(spec: Spec, host: Host, credentials: Mapping[str, str]) -> Restic:
    """Install restic and rsync if needed, and return the storage. All use of restic starts here."""
    address = spec.backups.volumes.repository or ""
    Apt(host.clock).install_missing({**packages_for(address), "rsync": "rsync"})
    restic = replace(with_credentials(address, credentials), is_read_only=spec.rehearsal)
    if host.files.free_bytes(paths.RESTIC_CACHE) < MIN_CACHE_BYTES:
        return replace(restic, scratch=paths.RESTIC_SCRATCH)
    return replace(restic, cache=paths.RESTIC_CACHE)


def open_storage(spec: NodeSpec, host: Host, credentials: Credentials | None = None) -> Storage:
    """Return the storage, by default with the cluster's credentials; raises RefusedError."""
    keys = load_node_secrets(spec, host)
    if not isinstance(keys, ServerSecrets):
        raise RefusedError("only a server can open all of the storage: run it on one")
    if not spec.backups.volumes.repository:
        raise RefusedError(
            "there is no storage to restore from: the spec has no backups.volumes.repository. "
            "This lists the backups that the nodes keep:",
            "nodeagent backup",
        )
    files = credentials.files if credentials else ClusterRecords.read(spec, host).credentials
    return _storage_for(spec, host, keys, files)


def _storage_for(
    spec: Spec, host: Host, keys: ServerSecrets, credentials: Mapping[str, str]
) -> Storage:
    """Return the storage with access to all repositories, which only a server has."""
    key = contents.encryption_key(keys, host.pki)
    restic = restic_for(spec, host, credentials)
    return Storage(restic, keys, lambda path: contents.read(LocalBackupTools(), path, key))


def require_other_disk(host: Host, address: str) -> None:
    """Raise HostError for a directory that would be lost with the data that it is to protect.

    A restore does not call this, so that backups which are already there can still be used.
    """
    directory = address.removeprefix("local:")
    if directory == address and _BACKEND.match(address):
        return
    path = Path("/", directory)
    found = next(filter(None, map(host.files.status, (path, *path.parents))), None)
    own = filter(None, map(host.files.status, (Path("/"), data_root(host))))
    if found and (found.file_system == "tmpfs" or found.device in {each.device for each in own}):
        cause = f"it is on the machine that it should protect, {host.network.hostname()}"
        hint = "mount shared storage there, or set backups.volumes.repository to S3 or SFTP"
        raise HostError("keep backups in", str(path), cause, hint)


def prepare(host: Host, restic: Restic) -> None:
    """Prepare a repository for a backup, and create it if this node has never seen it.

    A repository that has disappeared is an error: the storage may have lost a disk, or may not be
    mounted.
    """
    name = hashlib.sha256(restic.address.encode()).hexdigest()[:16]
    record = paths.KNOWN_REPOSITORIES / name
    try:
        restic.remove_stale_locks()
    except NoRepository as error:
        if host.files.exists(record):
            cause = f"it is gone from the storage: {error.cause}"
            node = host.network.hostname()
            remove = shell_command("sudo", "rm", record)
            hint = f"if it is permanently lost, start a new one on {node}: {remove}"
            raise HostError("open", "restic's repository", cause, hint) from error
        restic.create()
    if not host.files.exists(record):
        host.files.write(record, "", 0o600)


def problem_in(error: HostError) -> RepositoryProblem:
    """Return the repository problem that an error indicates; "" if it may concern one volume."""
    if not error.target.startswith("restic"):
        return ""
    if "already locked" in error.cause:
        return "locked"
    if _FULL.search(error.cause):
        return "full"
    is_opening = error.target in ("restic list", "restic init", "restic's repository")
    return "unreachable" if is_opening else ""


def try_storage(spec: NodeSpec, host: Host, address: str, credentials_json: str) -> None:
    """Test reading and writing at an address, by default with the cluster's credentials.

    Raises HostError.
    """
    volumes = replace(spec.backups.volumes, repository=address)
    spec = replace(spec, backups=replace(spec.backups, volumes=volumes))
    credentials = json_records.parse(Credentials, credentials_json)
    restic = open_storage(spec, host, credentials).repository(CLUSTER_REPOSITORY)
    if spec.rehearsal:
        restic.try_reading()
        return
    require_other_disk(host, address)
    prepare(host, restic)
    restic.try_writing()


def send_cluster_backup(spec: NodeSpec, host: Host, file: Path) -> None:
    """Store a cluster backup, and run that repository's daily maintenance; raises HostError.

    The caller holds the cluster's claim, so no other server writes to the repository meanwhile.
    """
    opened = open_storage(spec, host)
    restic, backup = opened.repository(CLUSTER_REPOSITORY), opened.read_backup(file)
    require_other_disk(host, opened.restic.address)
    prepare(host, restic)
    stored = opened.read_cluster(is_complete=False).cluster
    if not any(each.name == file.name for each in stored):
        serial = 1 + max((each.serial for each in stored), default=0)
        tags = cluster_tags(backup.manifest, file.stat().st_size, serial)
        tags += image_tags(backup.images)
        if not restic.back_up(file, spec.cluster, backup.manifest.taken_at, tags)[1]:
            raise HostError("run", "restic backup", f"it could not read {file}")

    def find_expired() -> list[str]:
        backups, every_s = opened.read_cluster().cluster, spec.backups.every_s
        return expired_of_cluster(backups, records.lineage(host), every_s, now)

    records, now = ClusterRecords.read(spec, host), host.clock.now()
    key = records.keys.storage_maintenance
    maintain_if_due(host, restic, key, records.maintenance, find_expired)


# -- Daily maintenance


def maintain_if_due(
    host: Host,
    restic: Restic,
    key: str,
    last: RepositoryMaintenance,
    find_expired: Callable[[], Sequence[str]],
) -> None:
    """Maintain one of the servers' repositories, whose record `last` is under this key."""
    now = host.clock.now()
    maintenance = last.continued_for(restic.address, now)
    if schedule.is_maintenance_due(maintenance, now):
        maintenance = maintain(host, restic, maintenance, find_expired)
    if maintenance != last:
        host.consul.transact(Op("set", key, json_records.dump(maintenance)))


def maintain(
    host: Host,
    restic: Restic,
    last: RepositoryMaintenance,
    find_expired: Callable[[], Sequence[str]],
) -> RepositoryMaintenance:
    """Remove the expired snapshots, and check the next part of the data, or a damaged one again."""
    now = host.clock.now()
    try:
        prepare(host, restic)
    except HostError as error:
        return replace(last, at=now - DAY_S + RETRY_S, error=describe_error(error))
    done = replace(last, at=now, error=forget(restic, find_expired))
    try:
        restic.check(last.parts_read % PARTS + 1, PARTS)
    except HostError as error:
        if failed := _FAILED_REQUEST.search(error.cause):
            note = f"the daily check is incomplete, because a request failed: {failed['reason']}"
            return replace(done, error=shorten(note, MAX_ERROR_CHARACTERS))
        if isinstance(error, CommandFailed) and "errors" in error.cause:
            return replace(done, damage=shorten(error.cause, MAX_ERROR_CHARACTERS))
        return replace(done, error=describe_error(error))
    return replace(done, parts_read=last.parts_read + 1, damage="")


def forget(restic: Restic, find_expired: Callable[[], Sequence[str]]) -> str:
    """Remove the expired snapshots; return the error, or ""."""
    try:
        if snapshot_ids := find_expired():
            restic.forget(snapshot_ids)
    except HostError as error:
        return f"old backups are not removed: {describe_error(error)}"
    return ""


def describe_error(error: HostError) -> str:
    return shorten(str(error), MAX_ERROR_CHARACTERS)


# -- Retention


def expired_of_cluster(
    backups: Sequence[ClusterBackup], lineage: str, every_s: int, now: float
) -> list[str]:
    """Return the ids of this cluster's expired snapshots. Those of other clusters are kept."""
    own = [backup for backup in backups if backup.lineage == lineage]
    times = [backup.taken_at for backup in own]
    kept = retention.retained_of_periods(times, now) | retention.of_last_days(times, every_s)
    return [backup.snapshot_id for position, backup in enumerate(own) if position not in kept]


def expired_of_volumes(
    backups: Sequence[VolumeBackup],
    every_s: int,
    now: float,
    deleted: Mapping[str, str] | None = None,
) -> list[str]:
    """Return the ids of the expired snapshots in a node's repository; `backups` is oldest first.

    If a snapshot of a volume is kept, so are the snapshots of the volumes that must be restored
    with it. All snapshots of the volumes in `Grant.deleted` are kept.
    """
    all_runs = choice.runs(backups)
    recent = retention.of_last_days([run.taken_at for run in all_runs], every_s)
    kept = {backup for position in recent for backup in all_runs[position].backups.values()}
    lost = set((deleted or {}).items())
    for run in all_runs:
        if any((each.volume, each.created) in lost for each in run.backups.values()):
            kept.update(run.backups.values())
    for name in {backup.volume for backup in backups}:
        companions = _companions(name, backups)
        runs = choice.runs([backup for backup in backups if backup.volume in companions])
        runs = [run for run in runs if name in run.backups]
        for run in _kept_runs(runs, now):
            kept.update(run.backups.values())
    return [backup.snapshot_id for backup in backups if backup not in kept]


def _companions(name: str, backups: Sequence[VolumeBackup]) -> set[str]:
    """Return a volume's name, and the volumes that have shared a pause or a service with it."""
    own = [backup for backup in backups if backup.volume == name]
    services = {service for backup in own for service in backup.services}
    names = {other for backup in own for other in (name, *backup.stored_with)}
    return names | {backup.volume for backup in backups if services.intersection(backup.services)}


def _kept_runs(runs: Sequence[choice.Run], now: float) -> list[choice.Run]:
    """Return the runs kept for each period, and the last before a volume was recreated or emptied.

    Retention is applied separately to consistent runs, to runs that lack a volume, and to runs with
    a role.
    """
    kinds: dict[object, list[choice.Run]] = {}
    for run in runs:
        roles = frozenset(each.role for each in run.backups.values())
        if "precopy" not in roles:
            kinds.setdefault((run.is_consistent, frozenset(run.backups), roles), []).append(run)
    kept = []
    for own in kinds.values():
        kept += [
            own[each] for each in retention.retained_of_periods([run.taken_at for run in own], now)
        ]
        for directories, last in {frozenset(run.directories): run for run in own}.items():
            same = [run for run in own if run.directories == directories]
            kept += [last, *[run for run in same if _has_shrunk(last, run)][-1:]]
    return kept


def _has_shrunk(run: choice.Run, earlier: choice.Run) -> bool:
    return any(choice.is_much_smaller(b, earlier.backups[b.volume]) for b in run.backups.values())

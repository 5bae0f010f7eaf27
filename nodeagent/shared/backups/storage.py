"""The storage below `backups.volumes.repository`: its restic repositories and their snapshots.

Each machine has a repository for its volumes, one more repository holds the cluster backups, and
another one their images. restic cannot list repositories, so each snapshot of a cluster backup
lists those of the machines in its tags. Everything else that a restore relies on is stored in tags
too, so the storage and secrets.json are enough to list all backups.

Every later release must be able to read these tags. Add new tags, but never change existing ones.
"""

from __future__ import annotations

import contextlib
import re
import urllib.parse
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import field, replace
from pathlib import Path
from typing import get_args

from nodeagent.core.errors import HostError, RefusedError, Secret
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.volumes.restic import NoRepository, Restic, Snapshot, address_below
from nodeagent.shared.backups import old_backups
from nodeagent.shared.backups.backup_names import CLUSTER_REPOSITORY, password, taken_at
from nodeagent.shared.backups.contents import Backup, BackupManifest
from nodeagent.shared.records.volume_records import BackupRole, Consistency, VolumeBackup
from nodeagent.shared.volumes.node_paths import same_directory
from nodeagent.spec.cluster_secrets import ServerSecrets

CONSISTENT: Consistency = "consistent"
DUMP: Consistency = "dump"
MAX_PARALLEL = 3  # restic needs 60 MB and half a second of CPU time to open a repository
PREFIX = "restic."
VARIABLES_FILE = "restic.env"
MAX_CHARACTERS = 64_000  # of all `restic.*` files together; a node receives them in one Consul key
_RESTORED = "restored"
_REPOSITORY_NAME = re.compile(r"[a-z0-9][\w.-]*-[0-9a-f]{16}", re.ASCII)
_ASSIGNMENT = re.compile(r"""(?:export\s+)?([A-Za-z_]\w*)\s*=\s*(["']?)([^\0]*)\2""", re.ASCII)


@frozen_dataclass
class ClusterBackup:
    """One backup of the cluster in the storage."""

    name: str  # of its file
    snapshot_id: str
    taken_at: float
    size: int  # in bytes
    node: str
    lineage: str  # see `lineage_id`; "" until a backup of release 0.3.0 is decrypted
    restored_at: float = 0.0  # when its cluster was restored; 0: that was created
    serial: int = 0  # as `VolumeBackup.serial`
    repositories: tuple[str, ...] = ()  # those that its cluster knew
    images: tuple[str, ...] = ()  # the digests of the images and directories that it needs


@frozen_dataclass
class StoredBackups:
    """The backups found in the storage."""

    cluster: Sequence[ClusterBackup] = ()
    volumes: Sequence[VolumeBackup] = ()
    problems: Sequence[str] = ()  # a sentence for each thing that cannot be read
    failures: Mapping[str, str] = field(default_factory=dict)  # errors of unreadable repositories


# -- Snapshot tags


def volume_tags(backup: VolumeBackup) -> list[str]:
    """Return a snapshot's tags. The tag that marks it as consistent can also be added later."""
    values: dict[str, Iterable[object]] = {
        "volume": [backup.volume],
        "with": backup.stored_with,
        "service": backup.services,
        "size": [backup.size],
        "serial": [backup.serial],
        "created": [backup.created],
        "role": filter(None, [backup.role]),
        "alias": backup.aliases,
        "parents": filter(None, ["/".join(backup.parents)]),
    }
    words = [_RESTORED] if backup.is_restored else []
    if backup.consistency != "inconsistent":
        words.append(backup.consistency)
    return [*_tags(values), *words]


def cluster_tags(manifest: BackupManifest, size: int, serial: int) -> list[str]:
    values: dict[str, Iterable[object]] = {
        "cluster": [manifest.lineage],
        "restored-at": [round(manifest.restored_at)],
        "node": [manifest.node],
        "size": [size],
        "serial": [serial],
        "repository": manifest.repository_names,
    }
    return _tags(values)


def image_tags(digests: Iterable[str]) -> list[str]:
    """Return the tags for the images that a snapshot contains, or that its cluster backup needs."""
    return _tags({"image": [digest.removeprefix("sha256:") for digest in digests]})


def images_of(snapshot: Snapshot) -> tuple[str, ...]:
    return tuple(f"sha256:{value}" for value in _values(snapshot, "image"))


def _tags(values: Mapping[str, Iterable[object]]) -> list[str]:
    return [f"{key}={urllib.parse.quote(str(each))}" for key in values for each in values[key]]


def _values(snapshot: Snapshot, key: str) -> tuple[str, ...]:
    pairs = (tag.partition("=") for tag in snapshot.tags)
    return tuple(urllib.parse.unquote(value) for name, _, value in pairs if name == key)


def _word(snapshot: Snapshot, key: str) -> str:
    return next(iter(_values(snapshot, key)), "")


def _number(snapshot: Snapshot, key: str, default: int = 0) -> int:
    word = _word(snapshot, key)
    return int(word) if re.fullmatch("[0-9]{1,18}", word) else default


def volume_backups(repository: str, snapshots: Iterable[Snapshot]) -> list[VolumeBackup]:
    """Return the backups in a machine's repository, the oldest first."""
    backups = [
        VolumeBackup(
            volume=_word(each, "volume"),
            repository=repository,
            snapshot_id=each.id,
            taken_at=each.taken_at,
            size=_number(each, "size", each.size),
            consistency=next((t for t in (CONSISTENT, DUMP) if t in each.tags), "inconsistent"),
            serial=_number(each, "serial"),
            created=_word(each, "created"),
            is_restored=_RESTORED in each.tags,
            services=_values(each, "service"),
            stored_with=_values(each, "with"),
            role=next((r for r in get_args(BackupRole) if r == _word(each, "role")), ""),
            aliases=_values(each, "alias"),
            parents=tuple(filter(None, _word(each, "parents").split("/"))),
        )
        for each in snapshots
        if _word(each, "volume")
    ]
    backups.sort(key=lambda each: (each.serial, each.taken_at))
    return old_backups.complete_volume_backups(backups)


def _cluster_backup(snapshot: Snapshot) -> ClusterBackup:
    return ClusterBackup(
        name=snapshot.name,
        snapshot_id=snapshot.id,
        taken_at=snapshot.taken_at,
        size=_number(snapshot, "size", snapshot.size),
        node=_word(snapshot, "node"),
        lineage=_word(snapshot, "cluster"),
        restored_at=_number(snapshot, "restored-at"),
        serial=_number(snapshot, "serial"),
        repositories=_values(snapshot, "repository"),
        images=images_of(snapshot),
    )


# -- Repositories


def with_credentials(address: str, credentials: Mapping[str, str]) -> Restic:
    """Return the storage at an address, for `repository_below`."""
    variables = load_variables(credentials.get(VARIABLES_FILE, ""))
    return Restic(address, Secret(""), variables, credentials)


def repository_below(storage: Restic, name: str, password: str) -> Restic:
    return replace(storage, address=address_below(storage.address, name), password=Secret(password))


@frozen_dataclass
class Storage:
    """Access to all repositories, with the cluster key. Its methods raise HostError."""

    restic: Restic  # as `with_credentials` returns it
    keys: ServerSecrets = field(repr=False)
    read_backup: Callable[[Path], Backup]  # raises RefusedError if it cannot decrypt a file

    def repository(self, name: str) -> Restic:
        return repository_below(self.restic, name, password(self.keys, name))

    @contextlib.contextmanager
    def downloaded(self, backup: ClusterBackup) -> Iterator[Path]:
        restic = self.repository(CLUSTER_REPOSITORY)
        with restic.downloaded(backup.snapshot_id, backup.name) as path:
            yield path

    def read_cluster(self, *, is_complete: bool = True) -> StoredBackups:
        """Return the cluster backups, oldest first.

        Backups of release 0.3.0 have no tags. With `is_complete`, they are downloaded to read that
        information.
        """
        try:
            snapshots, unreadable = self.repository(CLUSTER_REPOSITORY).snapshots()
        except NoRepository:
            return StoredBackups()
        backups = [_cluster_backup(each) for each in snapshots if taken_at(each.name)]
        backups.sort(key=lambda each: (each.serial, each.taken_at))
        problems = _unreadable(CLUSTER_REPOSITORY, unreadable)
        if not is_complete:
            return StoredBackups(backups, (), problems)
        with ThreadPoolExecutor(MAX_PARALLEL) as pool:
            opened = list(pool.map(self._with_manifest_values, backups))
        problems += [each for each in opened if isinstance(each, str)]
        return StoredBackups([each for each in opened if not isinstance(each, str)], (), problems)

    def _with_manifest_values(self, backup: ClusterBackup) -> ClusterBackup | str:
        """Return a backup with the information that tags would give, or why it cannot be read."""
        if backup.lineage:
            return backup
        try:
            with self.downloaded(backup) as path:
                manifest, size = self.read_backup(path).manifest, path.stat().st_size
        except (HostError, RefusedError) as error:
            return f"{backup.name} cannot be opened: {error}"
        snapshot = {"tags": cluster_tags(manifest, size, 0), "paths": [backup.name]}
        tagged = _cluster_backup(Snapshot(snapshot))
        return replace(tagged, snapshot_id=backup.snapshot_id, taken_at=backup.taken_at)

    def read_volumes(
        self,
        stored: StoredBackups,
        repositories: Iterable[str],
        wanted: Collection[str] = (),
        aliases_on: Callable[[str], Mapping[str, str]] = lambda _node: {},
    ) -> StoredBackups:
        """Add the backups of the wanted volumes in these repositories; of all, if none is named.

        `aliases_on` returns what a node has reported about its paths.
        """
        names = sorted(filter(_REPOSITORY_NAME.fullmatch, set(repositories)))
        with ThreadPoolExecutor(MAX_PARALLEL) as pool:
            read = list(pool.map(self._read_repository, names))
            backups = [it for part in read for it in _named(part.volumes, wanted, aliases_on)]
            volumes = list(pool.map(self._with_size, backups))
        problems = [problem for part in (stored, *read) for problem in part.problems]
        failures = {name: cause for part in read for name, cause in part.failures.items()}
        return StoredBackups(stored.cluster, volumes, problems, failures)

    def _read_repository(self, name: str) -> StoredBackups:
        try:
            snapshots, unreadable = self.repository(name).snapshots()
        except NoRepository:  # its machine never had volumes, or the owner deleted it
            return StoredBackups()
        except HostError as error:
            problem = f"the repository {name} cannot be read: {error.cause}"
            return StoredBackups(problems=[problem], failures={name: error.cause})
        return StoredBackups((), volume_backups(name, snapshots), _unreadable(name, unreadable))

    def _with_size(self, backup: VolumeBackup) -> VolumeBackup:
        if backup.size < 0:
            with contextlib.suppress(HostError):  # then a restore of it fails too, and says why
                size = self.repository(backup.repository).size(backup.snapshot_id)
                return replace(backup, size=size)
        return backup


def _named(
    backups: Sequence[VolumeBackup],
    wanted: Collection[str],
    aliases_on: Callable[[str], Mapping[str, str]],
) -> Sequence[VolumeBackup]:
    """Return one repository's backups of these volumes, even if they were spelled otherwise."""
    if not (wanted and backups):
        return backups
    names: dict[str, str] = {}
    for name in wanted:
        with_it = [(it.volume, *it.aliases) for it in backups if name in (it.volume, *it.aliases)]
        same = same_directory(name, aliases_on(backups[0].node)).union(*with_it[-1:])
        names |= dict.fromkeys(same, name)
    names |= {name: name for name in wanted}
    return [
        replace(
            each,
            volume=names[each.volume],
            stored_with=tuple(names.get(other, other) for other in each.stored_with),
            parents=each.parents if each.volume in wanted else (),
        )
        for each in backups
        if each.volume in names
    ]


def _unreadable(repository: str, snapshot_ids: Collection[str]) -> list[str]:
    return [f"the snapshot {each[:8]} in {repository} cannot be read" for each in snapshot_ids]


def repositories_named(stored: StoredBackups) -> set[str]:
    """Return the repositories that any cluster with these keys has known."""
    return {name for backup in stored.cluster for name in backup.repositories}


# -- Credentials


def dump_variables(variables: Mapping[str, str]) -> str:
    """Return restic.env as the cluster stores it: each value is literal, and on one line."""
    return "".join(f'{name}="{value}"\n' for name, value in variables.items())


def load_variables(stored: str) -> dict[str, Secret]:
    """Earlier releases stored comments and values without quotes, too."""
    lines = map(_ASSIGNMENT.fullmatch, map(str.strip, stored.splitlines()))
    return {found[1]: Secret(found[3]) for found in lines if found}

"""The records of volume backups and restores, in Consul's KV store and in a node's files.

A *volume* is a named volume, or the source of a bind mount, whose name is then its absolute path.
All times are in seconds since 1970. docs/decisions.md#volumes describes who writes each
record.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from dataclasses import field
from typing import Any, Literal

from nodeagent.core import json_records, paths
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.json_records import Seconds
from nodeagent.shared.records.backup_records import is_overdue
from nodeagent.shared.records.directory_records import DirectoryDisk
from nodeagent.shared.records.kv_keys import Name

NEW_REPOSITORY = f"sudo rm {paths.VOLUMES_SECRET}"  # the command that gives a node a new repository
# Of these records. Raise it whenever a grant changes, or servers of two releases would keep
# overwriting each other's grants.
FORMAT = 6
MIN_FORMAT = 5  # that of release 0.7.0; restores and moves refuse a node with a lower one
CHECKS_FORMAT = 6  # from which a node checks whose directories it replaces
LOCATION_PREFIX = "nodeagent.data."  # of the node label that says where a volume is

#: `consistent`: all files are from one instant. `dump`: only the owner's dump is known to be
#: intact.
Consistency = Literal["", "consistent", "dump", "inconsistent"]
RepositoryProblem = Literal["", "unreachable", "full", "locked"]
#: Why a restore does not choose a snapshot by default.
BackupRole = Literal[
    "",
    "stray",  # it is a snapshot of a copy other than the live one
    "replaced",  # it contains the data that a restore replaced
    "precopy",  # a move took it while the services were running
]
#: shared/backups/restore_states.py describes these, and has the table of their transitions.
RestoreState = Literal[
    "waiting", "copying", "downloading", "saving", "exchanging", "done", "returning", "ended"
]


def location_label(volume: str) -> str:
    """Return the label of a volume's node. The key of a constraint cannot have a slash."""
    if not volume.startswith("/"):
        return f"{LOCATION_PREFIX}{volume}"
    readable = re.sub(r"[^\w.-]", "_", volume, flags=re.ASCII)[:100]
    return f"{LOCATION_PREFIX}{readable}-{hashlib.sha256(volume.encode()).hexdigest()[:8]}"


def location_constraint(volume: str) -> str:
    """Return the constraint that keeps a service with a volume, wherever the volume moves."""
    return f"node.labels.{location_label(volume)}==true"


@frozen_dataclass
class Location:
    """The machine that has the live copy of a volume."""

    node: str
    swarm_id: str
    machine_id: str = ""  # its node id in Consul, which stays if it joins the Swarm again
    repository: str = ""
    was_reported: bool = False  # the node has had the volume; the owner can label it before that
    identity: str = ""  # of that copy, once the node has reported it: see `VolumeIdentity`
    service_ids: tuple[str, ...] = ()  # of the services that have last used that copy
    is_deleted: bool = False  # that copy has disappeared while one of these services existed
    images: tuple[str, ...] = ()  # that have last used the volume: deploy/complete/kept_images.py


@frozen_dataclass
class LocationHistory:
    """The value of `KvKeys.volume_locations`."""

    volumes: Mapping[str, Location]  # the last node that has had each volume's label
    restore_ids: tuple[str, ...]  # the restores that the labels already reflect
    per_node: tuple[str, ...] = ()  # the volumes that replicas have used on several nodes


@frozen_dataclass
class VolumeIdentity:
    """Distinguishes a volume from a later one with the same name: volumes/location/identity.py."""

    created: str  # as in `VolumeBackup`; "" if the node cannot read it
    is_restored: bool = False
    service_ids: tuple[str, ...] = ()  # of the containers that mount it, even stopped ones


@frozen_dataclass
class PlainContainer:
    """A container that is not a task of the Swarm, and that writes to volumes or bind mounts."""

    name: str
    sources: tuple[str, ...]
    project: str = ""  # of Compose


@frozen_dataclass
class AnonymousVolume:
    """An anonymous volume to which a task has written: shared/volumes/anonymous.py."""

    service: str
    task_id: str  # "" if the task's container is gone
    name: str  # as the Engine has chosen it
    target: str
    is_held: bool = False  # by a container that is never started, so it outlives its task


@frozen_dataclass
class LocalVolumes:
    """The value of `KvKeys.local_volumes`. Release 0.5.0 reports only the names."""

    names: tuple[str, ...]
    identities: Mapping[str, VolumeIdentity] | None = None  # of the volumes that have one
    containers: tuple[PlainContainer, ...] = ()
    # The directories of the volumes that are bind mounts, by the volume's name.
    devices: Mapping[str, str] = field(default_factory=dict)
    anonymous: tuple[AnonymousVolume, ...] = ()
    aliases: Mapping[str, str] = field(default_factory=dict)  # see `NodePaths.aliases`
    deleted: tuple[str, ...] = ()  # the recorded directories that it no longer has
    absent_disks: tuple[DirectoryDisk, ...] = ()


@frozen_dataclass
class VolumeState:
    """A volume of one node, and its last backup."""

    name: str
    services: tuple[str, ...]
    found_at: Seconds
    is_active: bool = True  # False: it is gone or disposable, and only has earlier backups
    taken_at: Seconds = 0.0
    size: int = 0  # in bytes
    consistency: Consistency = ""
    paused_s: float = 0.0  # how long its containers were paused
    remark: str = ""  # why the last attempt has failed, or is not consistent
    dump_error: str = ""  # it may quote a password, so only `backup` shows it
    is_stray: bool = False  # the live copy is on another node
    lacks: tuple[str, ...] = ()  # the targets of anonymous volumes with data below its own target

    @property
    def problems(self) -> list[str]:
        dump = f"its dump has failed: {self.dump_error}" if self.dump_error else ""
        lacks = [f"it lacks the data in {each}, an anonymous volume" for each in self.lacks]
        return list(filter(None, (dump, self.remark, *lacks))) if self.is_active else []


@frozen_dataclass
class VolumeBackup:
    """One snapshot of a volume in the storage."""

    volume: str
    repository: str
    snapshot_id: str
    taken_at: float
    size: int  # in bytes; -1: it is not known yet
    consistency: Consistency
    serial: int = 0  # counts the repository's backups, whatever the clock says; 0.3.0 has none
    created: str = ""  # when the volume's directory was created, which identifies it
    is_restored: bool = False  # a restore created that directory
    services: tuple[str, ...] = ()
    stored_with: tuple[str, ...] = ()  # the other volumes that were copied at the same instant
    role: BackupRole = ""
    aliases: tuple[str, ...] = ()  # other paths and names that its directory had on its node
    parents: tuple[str, ...] = ()  # of a bind mount: see `directories.parents_of`

    @property
    def node(self) -> str:
        return self.repository.rpartition("-")[0]


@frozen_dataclass
class Download:
    """A snapshot that a node has downloaded next to its volume."""

    place: str
    inode: int  # of the downloaded directory, by which it is found after a kill
    line: str  # for the owner
    snapshot_id: str = ""  # "" if release 0.4.0 downloaded it
    is_created: bool = False  # the volume was created for it


@frozen_dataclass
class RestoreResult:
    """The target node's progress on a `VolumeRestore`."""

    state: Literal["pending", "downloaded", "exchanging", "done", "failed"] = "pending"
    at: Seconds = 0.0
    message: str = ""
    settings: str = ""  # as in `VolumeReport`
    is_damaged: bool = False  # the snapshot caused the failure, not the storage or the node
    exchanged_at: Seconds = 0.0  # by the node's clock
    downloads: Mapping[str, Download] = field(default_factory=dict)  # by the volume's name


@frozen_dataclass
class SaveResult:
    """The source node's progress on a `VolumeRestore`."""

    state: Literal["pending", "copied", "saving", "saved", "returned", "failed"] = "pending"
    at: Seconds = 0.0
    message: str = ""
    backups: Mapping[str, VolumeBackup] = field(default_factory=dict)  # by the volume's name
    copied_at: Seconds = 0.0  # files that have changed since may differ from the `precopy`
    places: Mapping[str, str] = field(default_factory=dict)  # of the directories that it sets aside
    inodes: Mapping[str, int] = field(default_factory=dict)  # by which these are found after a kill


@frozen_dataclass
class RepositoryMaintenance:
    """The daily maintenance of one repository: retention, and a check of part of its data."""

    repository: str = ""  # a digest of its address, which may have a password
    at: Seconds = 0.0
    parts_read: int = 0  # intact parts checked since the repository was created
    damage: str = ""  # the damage that restic found in the next part
    error: str = ""  # why the maintenance failed

    def continued_for(self, address: str, now: float) -> RepositoryMaintenance:
        """Return this record if it is for the repository at `address`, or else a new record."""
        digest = hashlib.sha256(address.encode()).hexdigest()[:16]
        return self if self.repository == digest else RepositoryMaintenance(digest, now)


@frozen_dataclass
class VolumeReport:
    """The results of a node's volume job (paths.VOLUMES_REPORT)."""

    volumes: tuple[VolumeState, ...] = ()
    started_at: Seconds = 0.0  # the last attempt
    is_running: bool = False  # that attempt, unless it was killed
    attempts: int = 0  # since the last one that succeeded
    settings: str = ""  # a digest of the repository's address and credentials that it had
    requested_at: Seconds = 0.0  # the last `backup --now` that it knew of
    maintenance: RepositoryMaintenance = RepositoryMaintenance()
    error: str = ""  # why the whole attempt has failed
    problem: RepositoryProblem = ""
    restores: Mapping[str, RestoreResult] = field(default_factory=dict)  # by their ids
    saves: Mapping[str, SaveResult] = field(default_factory=dict)  # likewise
    # `VolumeBackup.created` of each volume's directory that a restore has made, by its name.
    restored: Mapping[str, str] = field(default_factory=dict)

    @classmethod
    def parse(cls, text: str | None) -> VolumeReport:
        return json_records.parse(cls, text) or cls()

    def failures(self, node: str) -> list[str]:
        """Return what is wrong with the node's repository."""
        failures = [self.error] if self.error else []
        if self.maintenance.damage:
            failures.append(
                f"its repository is damaged, and new backups in it may be too: "
                f"{self.maintenance.damage}; to start another, run this on {node}: {NEW_REPOSITORY}"
            )
        return failures

    def overdue(self, every_s: int, now: float) -> list[VolumeState]:
        active = [volume for volume in self.volumes if volume.is_active]
        return [each for each in active if is_overdue(every_s, each.taken_at or each.found_at, now)]


@frozen_dataclass
class NodeVolumes:
    """What a node publishes for the servers."""

    # A random text, from which the name of its repository is derived. Other workers cannot read it,
    # so none can ask for that repository's password.
    secret: str = field(repr=False)
    report: VolumeReport
    format: int = 1
    consul_id: str = ""  # a machine that takes this one's name finds this record at first
    blocked: tuple[str, ...] = ()  # the awaited volumes that no container can mount here
    free_gib: int | None = None  # on Docker's disk, rounded down


@frozen_dataclass
class RepositoryRecord:
    """The servers' record of one machine's repository, which outlives the machine."""

    name: str
    node: str
    volumes: tuple[VolumeState, ...]


@frozen_dataclass
class WantedVolume:
    """A volume to be restored."""

    name: str
    mount: Any = field(repr=False)  # as in the spec of a service
    former_name: str = ""  # its name in the snapshots, if that differs
    backup: VolumeBackup | None = None  # once it is chosen

    @property
    def stored_name(self) -> str:
        return self.former_name or self.name


@frozen_dataclass
class VolumeRestore:
    """The servers' record of a restore of volumes onto one node, all from one backup run."""

    id: str
    at: Seconds
    volumes: tuple[WantedVolume, ...]
    services: tuple[str, ...]  # those that mount them
    repository: str = ""  # of the machine that last had the volumes
    node: str = ""  # the target node; the source, once that has its volumes back
    consul_id: str = ""  # of that node, so that no later machine with its name carries it out
    state: RestoreState = "waiting"
    batch: str = ""  # restores of one batch exchange their volumes together, or not at all
    is_awaited: bool = False  # the data is missing, so its services wait from the start
    is_automatic: bool = False  # it is part of a cluster's restore, which chooses and retries
    keeps_existing: bool = False  # volumes that the node still has are newer, and stay
    # For each service, the Swarm's ids of the nodes on which it runs with other data.
    other_nodes: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    replaces: tuple[str, ...] = ()  # the lost machines' repositories whose volumes these are
    message: str = ""  # once it is done, a line for each volume
    error: str = ""
    is_damaged: bool = False  # its snapshots caused the error
    fix: tuple[str, ...] = ()  # the arguments of `nodeagent restore` that help after the error
    # The node whose copy is backed up and set aside first, and its id in Consul.
    source: str = ""
    source_id: str = ""
    since: Seconds = 0.0  # when it entered its state
    is_move: bool = False  # it restores what its source has saved
    saved: tuple[VolumeBackup, ...] = ()  # snapshots of the data that it replaced
    is_save_error: bool = False  # the error occurred on the source
    forgets: tuple[str, ...] = ()  # for --empty: the volumes whose location is given up
    abandons: tuple[str, ...] = ()  # lost volumes of its services, which start empty on its node
    command: tuple[str, ...] = ()  # as it was typed, so that the same command continues it

    @property
    def names(self) -> list[str]:
        return [volume.name for volume in self.volumes]

    @property
    def is_unfinished(self) -> bool:
        return self.state not in ("done", "ended")

    @property
    def is_running(self) -> bool:
        """Whether nodes are working on it."""
        return self.is_unfinished and self.state != "waiting"

    @property
    def has_succeeded(self) -> bool:
        return self.state in ("done", "ended") and bool(self.message) and not self.error

    @property
    def changes_node(self) -> bool:
        return self.source not in ("", self.node)

    @property
    def relocates(self) -> bool:
        """Whether a user has sent the volumes away from their last node, which may be lost."""
        last_node = self.repository.rpartition("-")[0]
        return self.changes_node or (last_node not in ("", self.node) and not self.is_automatic)

    @property
    def holds_services(self) -> bool:
        """Whether it restricts where its services run. They keep running during a download."""
        if self.state == "downloading":
            return self.is_awaited
        return self.state not in ("copying", "ended")


@frozen_dataclass
class AwaitedVolume:
    """A volume that no container may mount empty. Workers read this, so it has only names."""

    name: Name  # "" for a bind mount
    labels: Mapping[Name, Name] = field(default_factory=dict)
    path: tuple[Name, ...] = ()  # the parts of its directory, where Docker does not choose that
    exempt_nodes: tuple[Name, ...] = ()  # by their ids in the Swarm
    # If these are set, it is awaited only by a machine with that name and another repository.
    lost_node: Name = ""
    lost_repository: Name = ""

    @property
    def source(self) -> str:
        """The volume's name, or the absolute path of a bind mount."""
        return self.name or "/" + "/".join(self.path)


@frozen_dataclass
class AwaitedVolumes:
    """The value of `KvKeys.awaited_volumes`."""

    volumes: tuple[AwaitedVolume, ...] = ()


@frozen_dataclass
class GrantedRestore:
    """An unfinished restore, with what the node needs for it."""

    id: str
    volumes: tuple[WantedVolume, ...]
    password: str = field(repr=False)  # of the repository that has their backups
    keeps_existing: bool
    is_retried: bool  # only while a service waits for it, or it could surprise the owner days later
    may_exchange: bool  # all of its batch is downloaded, and its services are held
    is_precopy: bool = False  # other backups will replace these before the exchange
    is_move: bool = False
    # The images to pull while the services still run elsewhere, each with its login or "".
    images: Mapping[str, str] = field(default_factory=dict, repr=False)
    planned: tuple[str, ...] | None = None  # as `Replacement.services`
    relocates: bool = False


@frozen_dataclass
class GrantedSave:
    """The instructions for the source node of a restore."""

    id: str
    names: tuple[str, ...]
    action: Literal["wait", "copy", "save", "return"]
    services: tuple[str, ...] = ()  # whose tasks the Swarm stops
    stop_timeout_s: Seconds = 0.0  # for them
    is_move: bool = False
    changes_node: bool = False
    planned: tuple[str, ...] | None = None  # as `Replacement.services`


@frozen_dataclass
class Grant:
    """What the servers give to one node. It keeps a copy, so its backups need no quorum."""

    repository: str
    password: str = field(repr=False)
    credentials: Mapping[str, str] = field(repr=False)  # the texts of the files, by their names
    # nodeagent's labels of the services that have tasks on the node; a worker cannot read them.
    labels: Mapping[str, Mapping[str, str]] = field(repr=False)
    requested_at: Seconds = 0.0
    restores: tuple[GrantedRestore, ...] = ()
    saves: tuple[GrantedSave, ...] = ()
    strays: tuple[str, ...] = ()  # the volumes whose live copy is on another node
    # The identities of the volumes that were deleted by mistake, whose backups must not expire.
    deleted: Mapping[str, str] = field(default_factory=dict)
    # The volumes on the node that no container shows, each with its services of 0 replicas.
    without_container: Mapping[str, tuple[str, ...]] = field(default_factory=dict)


@frozen_dataclass
class RegistryLogins:
    """The value of `KvKeys.registry_logins`."""

    by_service: Mapping[str, str] = field(repr=False)  # as in the header X-Registry-Auth


@frozen_dataclass
class Credentials:
    """The `restic.*` files of the cluster directory."""

    files: Mapping[str, str] = field(repr=False)

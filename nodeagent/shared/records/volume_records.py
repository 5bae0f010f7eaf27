"""The records of the backups of volumes, in Consul's KV store and in a node's files.

A *volume* is a named volume, or the source of a bind mount, whose name is then its absolute path.
All times are in seconds since 1970. docs/decisions/0028-volumes.md says who writes what.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import field
from typing import Any, Literal

from nodeagent.core import json_records
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.json_records import Seconds
from nodeagent.shared.backups.overdue import is_overdue

#: `consistent`: all files are as they were at one instant. `dump`: only the owner's dump is whole.
Consistency = Literal["", "consistent", "dump", "inconsistent"]
RepositoryProblem = Literal["", "unreachable", "full", "locked"]
RestoreState = Literal["pending", "done", "failed"]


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

    @property
    def problems(self) -> list[str]:
        dump = f"its dump has failed: {self.dump_error}" if self.dump_error else ""
        return list(filter(None, (dump, self.remark))) if self.is_active else []


@frozen_dataclass
class RestoreResult:
    """What a node has done about a `RestoreOrder`."""

    state: RestoreState = "pending"
    at: Seconds = 0.0
    message: str = ""
    settings: str = ""  # as in `VolumeReport`
    # For each volume that is downloaded whole, the inode of its directory and a line for the owner.
    inodes: Mapping[str, int] = field(default_factory=dict)
    lines: Mapping[str, str] = field(default_factory=dict)


@frozen_dataclass
class VolumeReport:
    """What a node's job has done (paths.VOLUMES_REPORT)."""

    volumes: tuple[VolumeState, ...] = ()
    started_at: Seconds = 0.0  # the last attempt
    is_running: bool = False  # that attempt, unless it was killed
    attempts: int = 0  # since the last one that succeeded
    settings: str = ""  # a digest of the repository's address and credentials that it had
    requested_at: Seconds = 0.0  # the last `backup --now` that it knew of
    pruned_at: Seconds = 0.0
    error: str = ""  # why the whole attempt has failed
    problem: RepositoryProblem = ""
    restores: Mapping[str, RestoreResult] = field(default_factory=dict)  # by the order's id

    @classmethod
    def parse(cls, text: str | None) -> VolumeReport:
        return json_records.parse(cls, text) or cls()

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


@frozen_dataclass
class Repository:
    """The servers' record of one machine's repository, which outlasts the machine."""

    name: str
    node: str
    volumes: tuple[VolumeState, ...]


@frozen_dataclass
class RestoreOrder:
    """The servers' record that a node is to restore volumes from a repository."""

    id: str
    at: Seconds
    node: str
    consul_id: str  # of that node, so that no later machine with its name carries it out
    repository: str
    volume: str  # "": all that a service mounts, after a restore of the cluster
    services: tuple[str, ...]  # those that may run on the node afterwards
    before: Seconds = 0.0  # the newest backup up to this time; 0: the newest
    state: RestoreState = "pending"
    message: str = ""


@frozen_dataclass
class GrantedOrder:
    """A pending order with what the node needs for it."""

    order: RestoreOrder
    password: str = field(repr=False)
    mounts: tuple[Any, ...]  # what it may restore, as in the specs of services
    is_retried: bool  # only while a service waits for it, or it could surprise the owner days later


@frozen_dataclass
class Grant:
    """What the servers give one node. It keeps a copy, and so needs no quorum for its backups."""

    repository: str
    password: str = field(repr=False)
    credentials: Mapping[str, str] = field(repr=False)  # the texts of the files, by their names
    # nodeagent's labels of the services that have tasks on the node; a worker cannot read them.
    labels: Mapping[str, Mapping[str, str]] = field(repr=False)
    requested_at: Seconds = 0.0
    orders: tuple[GrantedOrder, ...] = ()


@frozen_dataclass
class Credentials:
    """The files `restic.*` of the cluster's directory."""

    files: Mapping[str, str] = field(repr=False)

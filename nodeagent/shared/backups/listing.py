"""The list of backups, as `nodeagent backup --json` prints it."""

from __future__ import annotations

from typing import Annotated

from nodeagent.core import json_records
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.shared.records.backup_records import MissingVolume


@frozen_dataclass
class ListedBackup:
    """One backup in the list; the fields are keys of `--json`."""

    name: str
    taken_at: float  # in s since 1970
    size: int  # in bytes
    is_here: bool
    is_sent: bool


@frozen_dataclass
class ListedVolume:
    """A volume of one machine, and its last backup; the fields are keys of `--json`."""

    name: str
    node: str
    repository: str
    is_lost: bool  # that machine is no live node
    services: tuple[str, ...]
    taken_at: float  # in s since 1970; 0: it has no backup yet
    size: int  # in bytes
    consistency: str
    paused_s: float
    problems: list[str]


@frozen_dataclass
class BackupListing:
    """The list as `--json` prints it."""

    message: Annotated[str, json_records.Key("sentence")]
    backups: list[ListedBackup]  # the newest first
    # The workers that have copies, in addition to all servers.
    replica_holders: Annotated[list[str], json_records.Key("keepers")]
    failures: dict[str, str]
    # None: the node cannot list the services, or has a release without this key.
    volumes: Annotated[tuple[MissingVolume, ...] | None, json_records.Key("not_backed_up")] = None
    # On a worker, only its own.
    stored_volumes: Annotated[tuple[ListedVolume, ...], json_records.Key("volumes")] = ()
    notes: tuple[str, ...] = ()  # on restores of volumes that are not done

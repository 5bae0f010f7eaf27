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
class BackupListing:
    """The list as `--json` prints it."""

    message: Annotated[str, json_records.Key("sentence")]
    backups: list[ListedBackup]  # the newest first
    # The workers that have copies, in addition to all servers.
    replica_holders: Annotated[list[str], json_records.Key("keepers")]
    failures: dict[str, str]
    # None: the node cannot list the services, or has a release without this key.
    volumes: Annotated[tuple[MissingVolume, ...] | None, json_records.Key("not_backed_up")] = None

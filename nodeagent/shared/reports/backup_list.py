"""What `nodeagent backup` prints: the list of backups and volumes, or the contents of a file."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Sequence
from typing import Annotated

from nodeagent.core import json_records, paths
from nodeagent.core.control_characters import one_line
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import format_duration, format_size
from nodeagent.core.tables import table_lines
from nodeagent.core.wrap_text import columns
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.backups.backup_volumes import (
    backed_up_mounts,
    describe_missing,
    is_source_of,
    missing_of_services,
)
from nodeagent.shared.backups.contents import OBJECT_KINDS, Backup
from nodeagent.shared.records.backup_records import MissingVolume

MAX_NAMES = 12  # of one kind, in a description
CONSISTENCIES = {
    "consistent": "consistent",
    "dump": "with a dump",
    "inconsistent": "NOT consistent",
    "incomplete": "NOT complete",  # the data is in an anonymous volume below it
}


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
    is_lost: bool  # its machine is not a live node
    services: tuple[str, ...]
    taken_at: float  # in s since 1970; 0: it has no backup yet
    size: int  # in bytes
    consistency: str
    paused_s: float
    problems: list[str]
    is_stray: bool = False  # the live copy is on another node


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
    notes: tuple[str, ...] = ()  # about unfinished restores, and expired snapshots that remain


# -- The list


def lines(listing: BackupListing, now: float) -> Iterator[str]:
    """Yield the list as text. The rows of its table are indented, and the messages are not."""
    yield f"backups: {listing.message}"
    rows = []
    for backup in listing.backups:
        places = ", ".join(["here"] * backup.is_here + ["sent"] * backup.is_sent)
        rows.append((backup.name, f"{-(-backup.size // 1024):7} KiB", places))
    yield from table_lines((), rows, columns(), indent="  ")
    if listing.backups:
        replica_holders = "".join(f" and {name}" for name in listing.replica_holders)
        yield f"kept in {paths.BACKUPS} on all servers{replica_holders}"
    yield from volume_lines(listing.stored_volumes, now)
    # The failures omit the problems of lost machines.
    problems = {
        f"{each.name} on {each.node}": "; ".join(each.problems)
        for each in listing.stored_volumes
        if each.problems
    }
    for name, failure in (problems | listing.failures).items():
        yield f"{name}: {failure}"
    yield from listing.notes
    if listing.volumes or not listing.stored_volumes:
        yield from filter(None, [describe_missing(listing.volumes)])


def volume_lines(volumes: Sequence[ListedVolume], now: float) -> Iterator[str]:
    """Yield a table of the volumes' last backups, whose rows are indented."""
    if not volumes:
        return
    rows = []
    for each in volumes:
        node = each.node + " (lost)" * each.is_lost + " (stray)" * each.is_stray
        age = format_duration(max(now - each.taken_at, 0))
        last = (format_size(each.size), age, CONSISTENCIES.get(each.consistency, ""))
        rows.append((one_line(each.name), node, *(last if each.taken_at else ("-", "-", "none"))))
    yield "volumes:"
    yield from table_lines(
        ("VOLUME", "NODE", "SIZE", "AGE", "BACKUP"), rows, columns(), indent="  "
    )


# -- Contents of one backup


def format_minute(at: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(at))


def describe_backup(backup: Backup) -> Iterator[str]:
    """Yield lines about a backup: when it was taken, what it contains, and what it lacks."""
    manifest = backup.manifest
    yield f"backup of cluster {manifest.cluster}, from {format_minute(manifest.taken_at)}"
    versions = f"nodeagent {manifest.nodeagent}, Engine {manifest.engine}, Consul {manifest.consul}"
    yield f"taken on {manifest.node}: {versions}"
    names_by_kind = {
        "server": [node.name for node in manifest.nodes if node.is_server],
        "worker": [node.name for node in manifest.nodes if not node.is_server],
        **{kind: list(backup.objects_by_name(kind)) for kind in OBJECT_KINDS},
        "file": list(backup.files),
    }
    for kind, names in names_by_kind.items():
        shown_names = sorted(names)[:MAX_NAMES]
        if len(names) > len(shown_names):
            shown_names.append("…")
        if names:
            yield f"{len(names)} {kind}{'s' if len(names) > 1 else ''}: {', '.join(shown_names)}"
    yield from describe_volumes(backup, backup.objects_by_name("service").values())


def describe_volumes(backup: Backup, services: Iterable[JsonObject]) -> Iterator[str]:
    """Yield lines that state whether the volumes of these services are backed up."""
    parsed = [SwarmService(service) for service in services]
    with_data = {name for node in backup.manifest.nodes for name in node.services_with_data}
    stored = {volume.name for each in backup.manifest.repositories for volume in each.volumes}
    in_restic = [
        mount.source
        for service in parsed
        if service.name in with_data
        for mount in backed_up_mounts(service)
        # Earlier releases backed up a bind mount only on request.
        if mount.kind == "volume" or any(is_source_of(mount.source, name) for name in stored)
    ]
    if in_restic:
        yield f"volumes are in restic: {', '.join(dict.fromkeys(in_restic))}"
    volumes = missing_of_services(parsed, in_restic)
    if volumes:
        consequence = "on new machines, these services start with empty volumes"
        yield f"{describe_missing(volumes)}; {consequence}"

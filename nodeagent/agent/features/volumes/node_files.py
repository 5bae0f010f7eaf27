"""A node's own files about its volumes: its secret, its grant, its report, and what it blocks."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from nodeagent.core import json_records, paths
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.protocols import Files, Host
from nodeagent.shared.records.volume_records import FORMAT, Grant, NodeVolumes, VolumeReport


@frozen_dataclass
class Blocked:
    """What has been done about one volume that awaits a restore."""

    place: str = ""  # where its directory belongs; "": it has data here
    has_link: bool = False  # False: that directory is missing anyway
    is_created: bool = False  # the volume exists only for that


@frozen_dataclass
class BlockedVolumes:
    """The content of paths.BLOCKED_VOLUMES."""

    volumes: Mapping[str, Blocked]  # by name


def read_blocked(files: Files) -> Mapping[str, Blocked]:
    saved = json_records.parse(BlockedVolumes, files.read(paths.BLOCKED_VOLUMES))
    return saved.volumes if saved else {}


def blocked_names(files: Files) -> tuple[str, ...]:
    """Return the awaited volumes that no container can mount here."""
    places = {name: Path(each.place) for name, each in read_blocked(files).items() if each.place}
    return tuple(name for name in sorted(places) if not files.exists(places[name]))


def read_grant(files: Files) -> Grant | None:
    return json_records.parse(Grant, files.read(paths.VOLUMES_GRANT))


def read_report(files: Files) -> VolumeReport:
    return VolumeReport.parse(files.read(paths.VOLUMES_REPORT))


def published_text(host: Host) -> str:
    """Return what the node is to publish for the servers; "" while it has no secret."""
    secret = host.files.read(paths.VOLUMES_SECRET)
    if not secret:
        return ""
    consul_id = (host.files.read(paths.CONSUL_NODE_ID) or "").strip()
    published = NodeVolumes(
        secret, read_report(host.files), FORMAT, consul_id, blocked_names(host.files)
    )
    return json_records.dump(published)

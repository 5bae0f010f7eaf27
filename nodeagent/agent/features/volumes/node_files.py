"""A node's own files about its volumes: its secret, its grant and its report."""

from __future__ import annotations

from nodeagent.core import json_records, paths
from nodeagent.machine.protocols import Files
from nodeagent.shared.records.volume_records import Grant, NodeVolumes, VolumeReport


def read_grant(files: Files) -> Grant | None:
    return json_records.parse(Grant, files.read(paths.VOLUMES_GRANT))


def read_report(files: Files) -> VolumeReport:
    return VolumeReport.parse(files.read(paths.VOLUMES_REPORT))


def published_text(files: Files) -> str:
    """Return what the node is to publish for the servers; "" while it has no secret."""
    secret = files.read(paths.VOLUMES_SECRET)
    return json_records.dump(NodeVolumes(secret, read_report(files))) if secret else ""

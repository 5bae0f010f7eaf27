"""Says what is in a backup, for `backup FILE` and before a restore."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator

from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.backups import missing_volumes
from nodeagent.shared.backups.contents import OBJECT_KINDS, Backup
from nodeagent.shared.backups.mounts_to_back_up import backed_up_mounts

MAX_NAMES = 12  # of one kind, in a description


def format_time(at: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(at))


def describe(backup: Backup) -> Iterator[str]:
    """Yield lines that say when a backup was taken, what it has of each kind, and what not."""
    manifest = backup.manifest
    yield f"backup of cluster {manifest.cluster}, from {format_time(manifest.taken_at)}"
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
    """Yield lines that say where the volumes of these services of a backup are, if anywhere."""
    parsed = [SwarmService(service) for service in services]
    with_data = {name for node in backup.manifest.nodes for name in node.services_with_data}
    in_restic = [
        mount.source
        for service in parsed
        if service.name in with_data
        for mount in backed_up_mounts(service)
    ]
    if in_restic:
        yield f"volumes are in restic: {', '.join(dict.fromkeys(in_restic))}"
    volumes = missing_volumes.of_services(parsed, in_restic)
    if volumes:
        consequence = "on new machines, these services start with empty volumes"
        yield f"{missing_volumes.sentence(volumes)}; {consequence}"

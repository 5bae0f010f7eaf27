"""Determines which volumes are backed up, which a restore needs, and which are in no backup.

A restore derives the volumes that it needs from the services' mounts on each of their nodes, and
not from the snapshots that it finds. That is how it notices a missing backup.
"""

from __future__ import annotations

import contextlib
import hashlib
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.services import Mount, SwarmService, data_name
from nodeagent.shared.findings import join_first
from nodeagent.shared.records.backup_records import MissingVolume
from nodeagent.shared.records.job_records import JobResult
from nodeagent.shared.records.volume_records import (
    LOCATION_PREFIX,
    RepositoryRecord,
    VolumeRestore,
    WantedVolume,
)
from nodeagent.shared.volumes.mounts import (
    BINDS_LABEL,
    DISPOSABLE_LABEL,
    NOTHING_SHARED,
    SharedStorage,
    label_of,
    local_mounts,
    tasks_per_node,
)

if TYPE_CHECKING:
    from nodeagent.shared.backups.contents import Backup

DUMP_LABEL = "nodeagent.backup.dump"  # a shell command that runs in its container before a backup
_LABELS = (BINDS_LABEL, DUMP_LABEL, DISPOSABLE_LABEL)
MAX_NAMES = 12  # in a sentence


# -- Volumes to back up


def backup_labels(labels: Mapping[str, str]) -> dict[str, str]:
    return {name: str(labels[name]) for name in _LABELS if name in labels}


def backed_up_mounts(service: SwarmService, shared: SharedStorage = NOTHING_SHARED) -> list[Mount]:
    """Return a service's mounts with local data; bind mounts unless BINDS_LABEL is false."""
    has_binds = label_of(service, BINDS_LABEL) != "false"
    return [each for each in local_mounts(service, shared) if has_binds or each.kind == "volume"]


def is_source_of(source: str, name: str) -> bool:
    """Whether a mount's source matches a name; it may have templates like `{{.Task.Slot}}`."""
    if name == source or ".." in name.split("/"):
        return name == source
    literals = re.split(r"\{\{.*?\}\}", data_name(source))
    return re.fullmatch(r"[\w.-]*".join(map(re.escape, literals)), name) is not None


def is_inside(name: str, outer: str) -> bool:
    """Whether a bind mount is a part of another one."""
    return outer.startswith("/") and name.startswith(f"{outer}/")


def overlap(names: Collection[str], others: Collection[str]) -> bool:
    """Whether two sets of volumes have any files in common."""
    return any(a == b or is_inside(a, b) or is_inside(b, a) for a in names for b in others)


def is_pinned(service: SwarmService) -> bool:
    """Whether one of a service's constraints refers to the label of a volume."""
    prefix = f"node.labels.{LOCATION_PREFIX}"
    return any(each.strip().startswith(prefix) for each in service.template.constraints)


def is_single(service: SwarmService) -> bool:
    """Whether a service has its data on one node at a time: it has one task, or shares a pin."""
    if service.is_global:
        return is_pinned(service)
    return service.replicas <= 1 or (is_pinned(service) and not tasks_per_node(service))


def named_volumes(service: SwarmService, shared: SharedStorage = NOTHING_SHARED) -> list[str]:
    """Return the volumes whose location can be recorded: those without a template in their name."""
    sources = [mount.data_name for mount in local_mounts(service, shared)]
    return [name for name in dict.fromkeys(sources) if "{{" not in name]


def single_volumes(service: SwarmService) -> list[str]:
    """Return the named volumes of a service that has its data on one node."""
    return named_volumes(service) if is_single(service) else []


def mounts(service: SwarmService, volume: str) -> bool:
    """Whether a service has data in a volume of this name."""
    return any(is_source_of(mount.source, volume) for mount in local_mounts(service))


def users(services: Mapping[str, SwarmService], volumes: Collection[str]) -> list[SwarmService]:
    """Return the services that have data in any of these volumes."""
    ordered = [services[name] for name in sorted(services)]
    return [each for each in ordered if any(mounts(each, volume) for volume in volumes)]


# -- Volumes to restore


def of_service(
    service: SwarmService, known_names: Collection[str], shared: SharedStorage = NOTHING_SHARED
) -> tuple[WantedVolume, ...]:
    """Return the volumes that a service has on one node.

    A source with a template, such as `data-{{.Task.Slot}}`, stands for those of the known names
    that it matches.
    """
    volumes = {}
    for mount in backed_up_mounts(service, shared):
        matching = [name for name in sorted(known_names) if is_source_of(mount.source, name)]
        for name in matching or [mount.data_name]:
            volumes[name] = WantedVolume(name, mount.data)
    return tuple(volumes.values())


def active_names(repositories: Iterable[RepositoryRecord], name: str) -> set[str]:
    """Return the volumes that the machine with this repository had at its last backup."""
    volumes = [volume for each in repositories if each.name == name for volume in each.volumes]
    return {volume.name for volume in volumes if volume.is_active}


def merged(restores: Iterable[VolumeRestore]) -> list[VolumeRestore]:
    """Merge the restores that share files of the same machine."""
    found: list[VolumeRestore] = []
    for restore in restores:
        for other in [each for each in found if each.repository == restore.repository]:
            if not overlap(other.names, restore.names):
                continue
            found.remove(other)
            volumes = {each.name: each for each in (*restore.volumes, *other.volumes)}
            restore = replace(
                other,
                volumes=tuple(volumes[name] for name in sorted(volumes)),
                services=tuple(sorted({*other.services, *restore.services})),
                other_nodes={**restore.other_nodes, **other.other_nodes},
            )
        if restore.volumes:
            found.append(restore)
    return found


def new_id(*parts: object) -> str:
    """Return an id for a restore. Every server derives the same id from the same parts."""
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:8]


def of_cluster(backup: Backup, at: float) -> list[VolumeRestore]:
    """Return the volume restores for a cluster that is restored at this time, without nodes."""
    manifest = backup.manifest
    of_nodes = {node.repository for node in manifest.nodes}
    restores = []
    for name, service in sorted(backup.services.items()):
        nodes = [node for node in manifest.nodes if name in node.services_with_data]
        other_nodes = {name: tuple(node.swarm_node_id for node in nodes)}
        for repository in [node.repository for node in nodes] or last_repositories(
            service, manifest.repositories, of_nodes
        ):
            shared = manifest.shared.get(repository.rpartition("-")[0], NOTHING_SHARED)
            volumes = of_service(service, active_names(manifest.repositories, repository), shared)
            restores.append(
                VolumeRestore("", at, volumes, (name,), repository, other_nodes=other_nodes)
            )
    return [
        replace(
            each,
            id=new_id(at, each.repository, each.names),
            is_awaited=True,
            is_automatic=True,
            replaces=tuple(manifest.repository_names),
        )
        for each in merged(restores)
    ]


def last_repositories(
    service: SwarmService, repositories: Iterable[RepositoryRecord], of_nodes: Collection[str]
) -> list[str]:
    """Return the repositories that last had the data of a service without tasks or a record.

    `of_nodes` are the repositories of the machines that are not lost.
    """
    taken_at: dict[str, float] = {}
    for repository in repositories:
        for volume in repository.volumes:
            is_listed = service.is_job or service.name in volume.services  # a job has no container
            is_of_others = volume.services and not is_listed
            is_live_copy = volume.taken_at and not volume.is_stray
            if is_live_copy and mounts(service, volume.name) and not is_of_others:
                taken_at[repository.name] = max(taken_at.get(repository.name, 0), volume.taken_at)
    last_first = sorted(taken_at, key=lambda name: -taken_at[name])
    last_run = JobResult.of(service)  # a retired service has no replicas
    if (last_run.wanted if last_run else service.replicas) == 1:
        return last_first[:1]
    return [name for name in last_first if name in of_nodes] or last_first[:1]


# -- Volumes without a backup


def missing_of_services(
    services: Iterable[SwarmService], backed_up: Sequence[str] = ()
) -> tuple[MissingVolume, ...]:
    """Return the mounts whose data would be lost with their node: all not in `backed_up`."""
    found = []
    for service in sorted(services, key=lambda each: each.name):
        for mount in local_mounts(service):
            if not any(is_source_of(mount.source, name) for name in backed_up):
                found.append(MissingVolume(service.name, mount.kind, mount.source))
    return tuple(dict.fromkeys(found))


def missing_in_swarm(
    host: Host, backed_up: Sequence[str] = (), anonymous: Sequence[MissingVolume] = ()
) -> tuple[MissingVolume, ...] | None:
    """Return the Swarm's volumes without a backup; None unless this manager can list services."""
    with contextlib.suppress(HostError):
        is_running = host.systemd.unit(paths.ENGINE_UNIT).is_active  # a request would start it
        info = host.engine.info() if is_running else None
        if info is not None and info.swarm.is_manager and not info.swarm.error:
            return (*missing_of_services(host.engine.swarm_services(), backed_up), *anonymous)
    return None


def describe_missing(volumes: Sequence[MissingVolume] | None) -> str:
    """Return the message that these volumes are not backed up; "" if there are none.

    None means that the volumes are unknown.
    """
    if volumes is None:
        return "volumes are not backed up"
    if not volumes:
        return ""
    names = []
    for each in volumes:
        prefix = "the anonymous volume at " if each.kind == "anonymous" else ""
        names.append(f"{prefix}{each.source} of {each.service}")
    return f"volumes are not backed up: {join_first(names, MAX_NAMES)}"

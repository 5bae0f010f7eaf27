"""Says which volumes a restore has to bring: those that the services mount, on each of their nodes.

A restore goes by this, and not by the backups that it finds, so that it notices a missing one.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING

from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.backups.mounts_to_back_up import backed_up_mounts, is_source_of
from nodeagent.shared.disruption.mounts_that_count_as_data import NOTHING_SHARED, SharedStorage
from nodeagent.shared.records.volume_records import Repository, VolumeRestore, WantedVolume

if TYPE_CHECKING:  # the agent has no other use for it
    from nodeagent.shared.backups.contents import Backup


def is_single(service: SwarmService) -> bool:
    """Whether it has one task, and so its data on one node at a time."""
    return not service.is_global and service.replicas <= 1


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
        for name in matching or [mount.source.rstrip("/")]:
            volumes[name] = WantedVolume(name, mount.data)
    return tuple(volumes.values())


def active_names(repositories: Iterable[Repository], name: str) -> set[str]:
    """Return the volumes that the machine with this repository has had at its last backup."""
    volumes = [volume for each in repositories if each.name == name for volume in each.volumes]
    return {volume.name for volume in volumes if volume.is_active}


def merged(restores: Iterable[VolumeRestore]) -> list[VolumeRestore]:
    """Return one restore for those that share a volume of one machine."""
    found: list[VolumeRestore] = []
    for restore in restores:
        for other in [each for each in found if each.repository == restore.repository]:
            if set(other.names).isdisjoint(restore.names):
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
    """Return the id for a restore: every server that starts from the same parts gets the same."""
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:8]


def of_cluster(backup: Backup, at: float) -> list[VolumeRestore]:
    """Return the restores that a cluster needs that is restored at this time; they have no node."""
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
    service: SwarmService, repositories: Iterable[Repository], of_nodes: Collection[str]
) -> list[str]:
    """Return where a service without tasks has had its data, as after `docker service scale`.

    `of_nodes` are the repositories of the machines that are not lost.
    """
    taken_at: dict[str, float] = {}
    for repository in repositories:
        for volume in repository.volumes:
            is_of_others = volume.services and service.name not in volume.services
            if volume.taken_at and mounts(service, volume.name) and not is_of_others:
                taken_at[repository.name] = max(taken_at.get(repository.name, 0), volume.taken_at)
    last_first = sorted(taken_at, key=lambda name: -taken_at[name])
    if service.is_replicated and service.replicas == 1:
        return last_first[:1]
    return [name for name in last_first if name in of_nodes] or last_first[:1]


def mounts(service: SwarmService, volume: str) -> bool:
    """Whether a service has data in a volume of this name."""
    return any(is_source_of(mount.source, volume) for mount in backed_up_mounts(service))


def users(services: Mapping[str, SwarmService], volumes: Collection[str]) -> list[SwarmService]:
    """Return the services that have data in any of these volumes."""
    ordered = [services[name] for name in sorted(services)]
    return [each for each in ordered if any(mounts(each, volume) for volume in volumes)]

"""Selects the volumes that a node backs up, and groups those that must be copied together."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import PurePosixPath

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.volumes.listings import ListedContainer, Volume
from nodeagent.shared.backups.backup_volumes import (
    DUMP_LABEL,
    backed_up_mounts,
    backup_labels,
)
from nodeagent.shared.records.volume_records import AnonymousVolume, VolumeState
from nodeagent.shared.volumes.mounts import SharedStorage, classify_path
from nodeagent.shared.volumes.node_paths import AS_TEXT, NodePaths, is_within

Labels = Mapping[str, Mapping[str, str]]  # by the service's name


@frozen_dataclass
class VolumeGroup:
    """Volumes that share a writer, such as those for a database's tables and for its log."""

    names: tuple[str, ...]
    writers: tuple[ListedContainer, ...]


def labels_by_service(containers: Sequence[ListedContainer], of_services: Labels) -> Labels:
    """Return each service's own labels, together with those of its newest container."""
    return {
        each.service: {**backup_labels(each.labels), **of_services.get(each.service, {})}
        for each in containers
        if each.service
    }


def select(
    known: Iterable[VolumeState],
    containers: Sequence[ListedContainer],
    volumes: Mapping[str, Volume],
    labels: Labels,
    shared: SharedStorage,
    now: float,
    strays: Collection[str] = (),
    without_container: Mapping[str, Sequence[str]] | None = None,
    node: NodePaths = AS_TEXT,
    on_absent_disks: Collection[str] = (),
) -> tuple[VolumeState, ...]:
    """Return the known volumes, together with any new ones that the tasks' containers mount.

    A volume that no longer has a container, as after `docker service scale`, is still backed up. A
    stray copy is backed up only while a container uses it, and a directory until it is deleted.
    `without_container` is as in `Grant`.
    """
    mounted: set[str] = set()
    services_by_name: dict[str, set[str]] = {}
    for container in containers:
        if container.service:
            mounted.update(mount.source for mount in container.mounts)
            service = container.as_service(labels[container.service], volumes)
            for mount in backed_up_mounts(service, shared):
                services_by_name.setdefault(mount.source, set()).add(container.service)
    states = {state.name: state for state in known}
    for name, idle in (without_container or {}).items():
        if (is_bind(name) or name in volumes) and (idle or name not in states):
            services_by_name.setdefault(name, set()).update(idle)
    in_use = {node.directory(name) for name in services_by_name}  # perhaps by another path
    for name, state in states.items():
        is_gone = node.is_deleted(name) if is_bind(name) else name not in volumes
        is_gone = is_gone and name not in on_absent_disks
        if is_gone or name in mounted or (is_bind(name) and node.directory(name) in in_use):
            states[name] = replace(state, is_active=False)
    for name, services in services_by_name.items():
        state = states.get(name) or VolumeState(name, (), now)
        states[name] = replace(state, services=tuple(sorted(services)), is_active=True)
    for name, state in states.items():
        is_unused_stray = name in strays and not users(name, containers, node)
        is_active = state.is_active and not is_unused_stray
        states[name] = replace(state, is_active=is_active, is_stray=name in strays)
    kept = [state for state in states.values() if state.is_active or state.taken_at]
    return tuple(sorted(kept, key=lambda state: state.name))


def with_gaps(
    state: VolumeState, containers: Sequence[ListedContainer], anonymous: Sequence[AnonymousVolume]
) -> VolumeState:
    """Add the anonymous volumes that a task has below this volume, which seems to contain them."""
    targets: set[str] = set()
    for container in containers:
        own = [each.target for each in anonymous if each.task_id == container.task_id]
        for mount in container.mounts:
            if mount.source == state.name:
                targets.update(t for t in own if PurePosixPath(t).is_relative_to(mount.target))
    return replace(state, lacks=tuple(sorted(targets)))


def is_bind(name: str) -> bool:
    return name.startswith("/")


def users(
    name: str, containers: Iterable[ListedContainer], node: NodePaths
) -> list[ListedContainer]:
    """Return the containers that currently mount a volume, or a part of it."""
    directory = node.directory(name)
    return [
        container
        for container in containers
        if container.state in ("running", "paused")
        and any(is_within(node.directory(mount.source), directory) for mount in container.mounts)
    ]


def groups(
    names: Iterable[str], containers: Sequence[ListedContainer], node: NodePaths = AS_TEXT
) -> list[VolumeGroup]:
    found: list[VolumeGroup] = []
    for name in names:
        writers = [each for each in containers if _writes_to(each, name, node)]
        group = VolumeGroup((name,), tuple(writers))
        for other in [each for each in found if any(map(each.writers.__contains__, writers))]:
            found.remove(other)
            further = [writer for writer in other.writers if writer not in group.writers]
            group = VolumeGroup((*other.names, *group.names), (*group.writers, *further))
        found.append(group)
    return found


def _writes_to(container: ListedContainer, name: str, node: NodePaths) -> bool:
    """Whether a container may write to a volume. One that the owner has paused must stay paused."""
    own = node.directory(name)
    written = [node.directory(it.source) for it in container.mounts if it.is_writable and it.source]
    # Monitoring mounts directories such as /, and does not write to everything below them.
    outer = [each for each in written if is_within(own, each) and classify_path(each) == "data"]
    is_writer = bool(outer) or any(is_within(each, own) for each in written)
    return container.state == "running" and is_writer


def dump_commands(group: VolumeGroup, labels: Labels) -> dict[str, str]:
    """Return the dump commands, by the id of the container in which each runs."""
    commands = {each.id: labels.get(each.service, {}).get(DUMP_LABEL) for each in group.writers}
    return {container_id: command for container_id, command in commands.items() if command}

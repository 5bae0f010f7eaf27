"""Finds the services that share files on a node, and therefore have to run on the same one.

Under Compose, all containers that mount a volume or a path see the same files and sockets. In a
Swarm, each node has its own. This module has no side effects.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from pathlib import PurePosixPath

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.swarm.services import Mount, SwarmService, data_name
from nodeagent.shared.volumes.mounts import (
    NOTHING_SHARED,
    SharedStorage,
    classify,
    classify_source,
    device_of,
)


@frozen_dataclass
class SharingGroup:
    """Services that are connected by what they mount, directly or through each other."""

    services: Sequence[SwarmService]
    sources: Sequence[str]  # the volumes and paths that connect them; none for a single service


@frozen_dataclass
class _Group:
    """A `SharingGroup` that is still growing."""

    services: list[SwarmService]
    sources: dict[str, None]


def sharing_groups(
    services: Sequence[SwarmService], shared: SharedStorage = NOTHING_SHARED
) -> list[SharingGroup]:
    """Return groups in which each service occurs once. A path is shared with its parents too."""
    users: dict[str, dict[str, bool]] = {}  # whether each service writes to it, by the place
    for service in services:
        for place, mount in node_places(service, shared):
            writes = users.setdefault(place, {})
            writes[service.name] = writes.get(service.name, False) or not mount.is_read_only
    groups = {service.name: _Group([service], {}) for service in services}
    for place, own in users.items():
        for outer in _enclosing(place):
            others = users.get(outer, {})
            is_written = any(own.values()) or any(others.values()) or not place.startswith("/")
            if others and is_written and len({*own, *others}) > 1:
                _merge(groups, [*others, *own], outer)
    distinct = {id(group): group for group in groups.values()}.values()
    return [SharingGroup(group.services, list(group.sources)) for group in distinct]


def node_places(service: SwarmService, shared: SharedStorage) -> Iterator[tuple[str, Mount]]:
    """Yield a service's mounts of which each node has its own, each with its path or volume name.

    What belongs to the machine is left out, and so is a source that differs from task to task.
    """
    for mount in service.template.mounts:
        if mount.kind not in ("bind", "volume") or not mount.source or "{{" in mount.source:
            continue
        is_data = classify(service, mount, shared) == "data"
        if is_data or classify_source(mount, shared) in ("data", "disposable"):
            path = mount.source if mount.kind == "bind" else device_of(mount.driver_options)
            yield data_name(path or mount.source), mount


def possible_sharers(ids: Collection[str], services: Sequence[SwarmService]) -> list[SwarmService]:
    """Return the services with these ids, and all that may share files with them.

    This needs no node's report, unlike `judge.sharing_data`, so it errs on the side of more: only a
    node knows its links and mounts, by which a path may be any other path or any volume.
    """
    groups = [group.services for group in sharing_groups(services)]
    found = [each for group in groups if any(it.id in ids for it in group) for each in group]
    names = {mount.data_name for each in found for mount in each.template.mounts}
    own = [mount for each in found for mount in _named_mounts(each)]
    has_path = any(map(_is_path, own))

    def may_be_shared(mount: Mount) -> bool:
        return mount.data_name in names or has_path or (bool(own) and _is_path(mount))

    others = [each for each in services if any(map(may_be_shared, _named_mounts(each)))]
    return list({each.id: each for each in (*found, *others)}.values())


def _named_mounts(service: SwarmService) -> list[Mount]:
    """Return the mounts that have a source, except the machine's own files."""
    named = [mount for mount in service.template.mounts if mount.source]
    return [it for it in named if {classify(service, it), classify_source(it)} != {"machine"}]


def _is_path(mount: Mount) -> bool:
    return mount.kind == "bind" or bool(device_of(mount.driver_options))


def _enclosing(place: str) -> list[str]:
    parents = PurePosixPath(place).parents if place.startswith("/") else ()
    return [place, *map(str, parents)]


def _merge(groups: dict[str, _Group], names: Sequence[str], source: str) -> None:
    merged, *parts = {id(groups[name]): groups[name] for name in names}.values()
    for part in parts:
        merged.services.extend(part.services)
        merged.sources.update(part.sources)
        groups.update(dict.fromkeys((service.name for service in part.services), merged))
    merged.sources[source] = None

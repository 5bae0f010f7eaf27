"""Finds the data that exists only on a node that is gone. It has no side effects.

Such a node is never removed automatically. A backup does not count as a copy, because it lacks the
latest writes.
"""

from __future__ import annotations

from collections.abc import Iterator

from nodeagent.core import json_records
from nodeagent.machine.model import ABSENT
from nodeagent.shared.backups.backup_volumes import is_source_of
from nodeagent.shared.records.volume_records import (
    LOCATION_PREFIX,
    LocalVolumes,
    location_label,
)
from nodeagent.shared.volumes.anonymous import is_data_of
from nodeagent.shared.volumes.locations import Locations
from nodeagent.shared.volumes.mounts import classify


def only_copies(locations: Locations, node: str, *, is_disposable: bool) -> tuple[str, ...]:
    """Return the names of a node's data, according to its labels and its last report.

    Where each node has its own copy of a volume, that of a disposable worker does not count: its
    owner has declared that such machines come and go.
    """
    text = locations.entries.get(locations.keys.local_volumes(node), ABSENT).value
    report = json_records.parse(LocalVolumes, text) or LocalVolumes(())
    found = [*_recorded(locations, node)]
    for name in (*report.names, *_used_without_record(locations, node)):
        is_per_node = locations.is_per_node(name)
        is_stray = any(each.name == node for each in locations.strays_of(name))
        if not (is_stray or (is_per_node and is_disposable)):
            found.append(name)
    found = [name for name in found if _is_data(locations, name)]
    for volume in report.anonymous:
        service = locations.swarm.by_name.get(volume.service)
        if is_data_of(service, volume) if service else volume.is_held:
            found.append(f"an anonymous volume of {volume.service}")
    return tuple(dict.fromkeys(found))


def _recorded(locations: Locations, node: str) -> Iterator[str]:
    """Yield the volumes and paths that have their label on the node."""
    mounts = [mount for each in locations.swarm.services for mount in each.template.mounts]
    known = [*locations.volumes, *(mount.data_name for mount in mounts)]
    names = {location_label(name): name for name in known}
    for entry in (each for each in locations.swarm.nodes if each.name == node):
        for label in sorted(each for each in entry.labels if each.startswith(LOCATION_PREFIX)):
            yield names.get(label, label.removeprefix(LOCATION_PREFIX))


def _used_without_record(locations: Locations, node: str) -> Iterator[str]:
    """Yield the bind mounts that a task may have used on the node. No report lists them."""
    entries = [each for each in locations.swarm.nodes if each.name == node]
    for name, services in locations.mounted_by.items():
        if not name.startswith("/") or locations.is_recorded(name):
            continue
        node_ids = {each.id for each in locations.candidates(name)}
        if locations.is_per_node(name):
            node_ids.update(id_ for each in services for id_ in locations.allowed_ids(each))
        if any(entry.id in node_ids for entry in entries):
            yield name


def _is_data(locations: Locations, name: str) -> bool:
    """A volume that no service mounts is data, unless it is on shared storage."""
    classes = set()
    for service in locations.swarm.services:
        for mount in service.template.mounts:
            if mount.source and is_source_of(mount.data_name, name):
                classes.add(classify(service, mount, locations.shared))
    return "data" in classes if classes else name not in locations.shared.volumes

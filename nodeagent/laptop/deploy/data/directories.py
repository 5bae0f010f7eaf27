"""Judges the paths that a stack mounts from its nodes: who has their files, and what to create.

Compose creates a missing directory. A Swarm does not, and starts a task on any node that has the
directory, even an empty one. This module has no side effects.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import field, replace
from functools import cached_property
from pathlib import PurePosixPath

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.deploy.target import NodeListings
from nodeagent.machine.docker.data_on_node import Contents
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import Mount, SwarmService, data_name
from nodeagent.shared.records.directory_records import DirectoryDisk
from nodeagent.shared.volumes.judge import VolumeFacts
from nodeagent.shared.volumes.locations import Locations
from nodeagent.shared.volumes.mounts import (
    classify,
    classify_source,
    device_of,
    is_cleared_at_boot,
    tasks_per_node,
)
from nodeagent.shared.volumes.node_paths import is_within


def mounted_paths(service: SwarmService) -> Iterator[tuple[str, Mount]]:
    """Yield the paths that a service needs on its node, except those that every machine has."""
    for mount in service.template.mounts:
        path = mount.source if mount.kind == "bind" else device_of(mount.driver_options)
        is_provided = classify_source(mount) == "machine" and classify(service, mount) != "data"
        if path.startswith("/") and "{{" not in path and not is_provided:
            yield data_name(path), mount


@frozen_dataclass
class Directories:
    """The paths of one stack file, as the nodes have answered."""

    services: Sequence[SwarmService]
    locations: Locations
    listings: Mapping[str, NodeListings]
    required: Collection[str] = field(default=())  # must not be created

    def state(self, node: SwarmNode, path: str) -> Contents | None:
        """Return None if the node has not answered."""
        listed = self.listings.get(node.name) if node.state == "ready" else None
        return listed.contents.get(path) if listed else None

    def with_files(self, path: str) -> list[SwarmNode]:
        return [node for node in self.locations.swarm.nodes if self.state(node, path) == "files"]

    @cached_property
    def paths(self) -> dict[str, str]:
        """The directory of each bind mount, and of each volume that is one, by its name."""
        pairs = [pair for service in self.services for pair in mounted_paths(service)]
        return {mount.data_name: path for path, mount in pairs}

    def refine(self, volume: VolumeFacts) -> VolumeFacts:
        """Add what the agents do not report: which nodes have files in a volume's directory."""
        path = self.paths.get(volume.name)
        if path is None or not self._is_open(volume, path):
            return volume
        unasked = [node for node in volume.homes if self.state(node, path) is None]
        homes = [*self.with_files(path), *unasked] or self._running_on(volume)[:1]
        return replace(volume, status="unrecorded" if homes else "new", homes=homes)

    def is_deleted(self, volume: VolumeFacts) -> bool:
        """Whether a directory has disappeared from under a service."""
        if volume.status != "recorded" or len(volume.homes) > 1 or not volume.users:
            return False
        return self.state(volume.homes[0], self.paths.get(volume.name, "")) == "missing"

    def absent_disk(self, volume: VolumeFacts, node: SwarmNode) -> DirectoryDisk | None:
        """Return the disk on which a node may have a directory's files, if that is not mounted.

        Its agent knows the disks of the directories that tasks have used, and fstab any others.
        """
        path, listed = self.paths.get(volume.name), self.listings.get(node.name)
        if path is None or (volume.location and volume.location.swarm_id != node.id):
            return None
        place = listed.paths.place(path) if listed else path
        for disk in self.locations.absent_disks(node):
            if volume.name in disk.sources or is_within(place, disk.mount_point):
                return disk
        mount_point = listed.paths.unmounted_above(place) if listed else ""
        state = self.state(node, path)
        if mount_point and (state == "missing" or (state == "empty" and not volume.users)):
            return DirectoryDisk(mount_point, (), is_in_fstab=True)
        return None

    def missing_path(self, service: SwarmService, node: SwarmNode) -> str:
        """Return a path that a service expects to find, but that a node lacks; "" for none."""
        for path, mount in mounted_paths(service):
            if self._may_create(path, mount):
                continue
            state = self.state(node, path)
            is_hollow = state == "empty" and mount.is_read_only and bool(self.with_files(path))
            if state == "missing" or is_hollow:
                return path
        return ""

    def to_create(
        self, service: SwarmService, nodes: Iterable[SwarmNode], pinned: Collection[str]
    ) -> Iterator[tuple[SwarmNode, str]]:
        """Yield the directories that are missing on the nodes where a service may run."""
        has_own_copies = service.is_global or tasks_per_node(service) > 0
        for path, mount in mounted_paths(service):
            is_data = classify(service, mount, self.locations.shared) == "data"
            # Replicas whose files are split over some nodes must not start empty on the others.
            is_split = is_data and mount.data_name not in pinned and bool(self.with_files(path))
            if self._may_create(path, mount) and (has_own_copies or not is_split):
                yield from ((node, path) for node in nodes if self.state(node, path) == "missing")

    def _is_open(self, volume: VolumeFacts, path: str) -> bool:
        """Whether the nodes' files decide where the live copy is, and not a record or a task."""
        if not volume.name.startswith("/"):
            return volume.status == "new" and not volume.homes
        if volume.status == "recorded":  # the record of a directory outlives its files
            is_bare = all(self.state(node, path) in ("missing", "empty") for node in volume.homes)
            return is_bare and not volume.users and bool(self.with_files(path))
        running_ids = {node.id for node in self._running_on(volume)}
        allowed = [self.locations.allowed_ids(user) for user in volume.users]
        is_confined = len(running_ids) == 1 and all(each == running_ids for each in allowed)
        return volume.status in ("new", "unrecorded", "per-node") and not is_confined

    def _running_on(self, volume: VolumeFacts) -> list[SwarmNode]:
        swarm = self.locations.swarm
        tasks = [task for user in volume.users for task in swarm.running_tasks(user)]
        return [swarm.node_of(task) for task in tasks]

    def _may_create(self, path: str, mount: Mount) -> bool:
        """A directory that a reader alone mounts would stay empty, which is never intended."""
        if mount.source in self.required or is_cleared_at_boot(path):
            return False
        if classify_source(mount, self.locations.shared) == "shared":
            return False
        own = PurePosixPath(path)
        return own in self._above_written or not self._written.isdisjoint([own, *own.parents])

    @cached_property
    def _above_written(self) -> set[PurePosixPath]:
        return {parent for path in self._written for parent in path.parents}

    @cached_property
    def _written(self) -> set[PurePosixPath]:
        pairs = [pair for service in self.services for pair in mounted_paths(service)]
        return {PurePosixPath(path) for path, mount in pairs if not mount.is_read_only}

"""Judges each volume over the whole cluster: where its live copy is, and who writes to it.

`judge_volumes` is the one answer for `deploy`, `move`, `restore`, `remove`, drains, `status`,
`diagnose` and the heartbeat. It sees the services of all stacks, the tasks of removed services, and
the plain containers that the nodes report. This module has no side effects.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import field, replace
from functools import cached_property
from typing import Literal, TypeVar

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import Mount, SwarmService, SwarmTask
from nodeagent.shared.backups.backup_volumes import named_volumes
from nodeagent.shared.records.volume_records import Location, location_label
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes import writers
from nodeagent.shared.volumes.locations import Locations
from nodeagent.shared.volumes.mounts import local_mounts, shared_mounts
from nodeagent.shared.volumes.writers import (
    Conflict,
    ContainerWriter,
    Directories,
    ServiceWriter,
    Writer,
)

T = TypeVar("T")

#: What is known about a volume's live copy, and what `VolumeFacts.homes` then are.
VolumeStatus = Literal[
    "restoring",  # a restore or a move is not yet in the labels; the node that has its data
    "lost",  # its node was removed or replaced; none
    "deleted",  # it was deleted while a service needed it; the node that had it
    "down",  # its node is down; that node
    "new",  # no node has it; the nodes that were labelled in advance
    "recorded",  # the nodes that have its label
    "per-node",  # each replica has its own; the nodes that have a copy
    "unrecorded",  # it has no label yet; the nodes that may have the live copy
]


@frozen_dataclass
class StackChange:
    """What a command is about to do."""

    services: Sequence[SwarmService] = ()  # the specs that it sends, all from one stack file
    removed: Collection[str] = ()  # the names of the services that it removes
    records: Mapping[str, SwarmNode] = field(default_factory=dict)  # new labels, by the volume

    def labelled(self, node: SwarmNode) -> SwarmNode:
        """Return a node with the labels that it has after this change."""
        labels = dict(node.labels)
        for volume, home in self.records.items():
            labels.pop(location_label(volume), None)
            if home.id == node.id:
                labels[location_label(volume)] = "true"
        return replace(node, labels=labels)


NO_CHANGE = StackChange()


@frozen_dataclass
class VolumeFacts:
    """One volume or bind mount."""

    name: str
    status: VolumeStatus
    homes: Sequence[SwarmNode]
    location: Location | None  # its record, unless it has none or several
    users: Sequence[SwarmService]  # that need its live copy
    writers: Sequence[Writer]
    conflicts: Sequence[Conflict]  # among those writers
    stopping: Sequence[SwarmTask]  # that still write to it, although the Swarm has ended them
    planned_writers: Sequence[ServiceWriter]  # of the change
    added_conflicts: Sequence[Conflict]  # by the change


def judge_volumes(locations: Locations, change: StackChange = NO_CHANGE) -> dict[str, VolumeFacts]:
    """Return the facts by name, for all volumes that are recorded, mounted or in the change."""
    judge = _Judge(locations, change)
    return {name: judge.facts_of(name) for name in judge.names}


def find_live_copy(locations: Locations, volume: str) -> tuple[VolumeStatus, list[SwarmNode]]:
    """Return a volume's `status` and `homes`, for code that does not need its writers."""
    labelled, location = locations.nodes_of(volume), locations.location_of(volume)
    unfinished = [restore for restore in locations.restores if restore.is_unfinished]
    if own := [
        each for each in (*unfinished, *locations.unapplied_restores) if volume in each.names
    ]:
        targets = {each.node for each in own if each.has_succeeded}
        arrived = [node for node in locations.swarm.nodes if node.name in targets]
        return "restoring", arrived or labelled
    if location and locations.is_lost(location) and not locations.has_rejoined(volume, location):
        return "lost", []
    if locations.is_deleted(volume):
        return "deleted", labelled
    if location and labelled[0].state == "down":
        return "down", labelled
    if labelled:
        return "new" if _is_absent(locations, volume, labelled) else "recorded", labelled
    copies = locations.nodes_with_copy(volume)
    if locations.is_per_node(volume) and not locations.users.get(volume):
        return "per-node", copies
    homes = locations.candidates(volume) or copies
    return "unrecorded" if homes else "new", homes


def sharing_data(locations: Locations, services: Iterable[SwarmService]) -> list[SwarmService]:
    """Return the Swarm's services whose tasks matter for what these services mount."""
    judge, shared = _Judge(locations, NO_CHANGE), locations.shared

    def places(mounts: Iterable[Mount]) -> set[str]:
        named = [mount for mount in mounts if mount.source]
        return {place for each in named for place in (each.data_name, *judge.names_of(each))}

    own = places(mount for service in services for mount in service.template.mounts)
    return [
        each
        for each in (locations.swarm.services if own else ())
        if not own.isdisjoint(places([*local_mounts(each, shared), *shared_mounts(each, shared)]))
    ]


def stopping_writes(swarm: SwarmListing) -> Iterator[tuple[SwarmTask, Mount]]:
    """Yield the writable mounts of the tasks that the Swarm has ended, but that may still write.

    A task on a node that is down is left out, because its state is no longer updated.
    """
    # The Swarm ends the tasks of a service a moment after it was removed or scaled to 0.
    service_ids = {each.id for each in swarm.services if each.is_global or each.replicas}
    for task in swarm.tasks:
        is_stopping = task.has_container and not task.is_wanted
        is_orphan = task.is_active and task.service_id not in service_ids
        if (is_stopping or is_orphan) and task.node_id in swarm.ready_ids:
            yield from ((task, mount) for mount in task.template.mounts if not mount.is_read_only)


def _is_absent(locations: Locations, volume: str, labelled: Sequence[SwarmNode]) -> bool:
    """Whether a labelled volume was never created, or was removed on purpose."""
    location = locations.location_of(volume)
    is_unknown = any(locations.reported_volumes(node) is None for node in labelled)
    if location is None or is_unknown or volume.startswith("/"):
        return False
    # After a restore or a move, even a failed one, the reports lack the volume for a while.
    is_restored = any(each.has_succeeded and volume in each.names for each in locations.restores)
    is_in_use = (location.was_reported or is_restored) and volume in locations.mounted_by
    return not is_in_use and not locations.nodes_with_copy(volume)


def _gathered(by_directory: Mapping[str, Sequence[T]], directories: Iterable[str]) -> list[T]:
    found = [each for directory in directories for each in by_directory.get(directory, ())]
    return list({id(each): each for each in found}.values())


@frozen_dataclass
class _Judge:
    """Indexes all writers once, by the directory that they write to."""

    locations: Locations
    change: StackChange

    @cached_property
    def names(self) -> list[str]:
        names = {*self.locations.volumes, *self._mounts}
        for service in self.change.services:
            names.update(named_volumes(service, self.locations.shared))
        return sorted(names)

    def facts_of(self, name: str) -> VolumeFacts:
        status, homes = find_live_copy(self.locations, name)
        mount = self._mounts.get(name, Mount({"Source": name}))
        directories = self.names_of(mount)
        present = _gathered(self._present_writers, directories)
        planned = _gathered(self._planned_writers, directories)
        replaced, others = [], []
        for writer in present:
            service = writer.service.name if isinstance(writer, ServiceWriter) else ""
            if isinstance(writer, ServiceWriter) and service in self._updated:
                replaced.append(writer)
            elif service not in self._removed:
                others.append(writer)
        return VolumeFacts(
            name=name,
            status=status,
            homes=homes,
            location=self.locations.location_of(name),
            users=self.locations.users.get(name, []),
            writers=present,
            conflicts=writers.running_conflicts(present),
            stopping=_gathered(self._stopping_tasks, directories),
            planned_writers=planned,
            added_conflicts=writers.added_conflicts(planned, replaced, others),
        )

    @cached_property
    def _updated(self) -> set[str]:
        return {service.name for service in self.change.services}

    @cached_property
    def _removed(self) -> set[str]:
        return set(self.change.removed)

    @cached_property
    def _mounts(self) -> dict[str, Mount]:
        """One mount of each source that a present or a planned service writes to."""
        mounts: dict[str, Mount] = {}
        for service in (*self.locations.swarm.services, *self.change.services):
            for mount, _ in writers.written_mounts(service, self.locations.shared):
                mounts.setdefault(mount.data_name or "/", mount)
        return mounts

    @cached_property
    def _present_writers(self) -> dict[str, list[Writer]]:
        swarm = self.locations.swarm
        found: dict[str, list[Writer]] = {}
        for directory, own in self._by_directory(swarm.services, swarm).items():
            found[directory] = [*own]
        for node in swarm.nodes:
            report = self.locations.report_of(node)
            for container in report.containers if report else ():
                mounts = [Mount({"Source": source}) for source in container.sources]
                for directory in {self._directories_of(mount).on(node.id) for mount in mounts}:
                    writer = ContainerWriter(container, node, Directories(directory))
                    found.setdefault(directory, []).append(writer)
        return found

    @cached_property
    def _planned_writers(self) -> dict[str, list[ServiceWriter]]:
        nodes = list(map(self.change.labelled, self.locations.swarm.nodes))
        return self._by_directory(self.change.services, SwarmListing((), (), nodes))

    def _by_directory(
        self, services: Iterable[SwarmService], swarm: SwarmListing
    ) -> dict[str, list[ServiceWriter]]:
        found: dict[str, list[ServiceWriter]] = {}
        for writer in writers.service_writers(services, swarm, self.locations.shared):
            placed = replace(writer, directories=self._directories_of(writer.mount))
            for directory in filter(writers.is_data, placed.directories.names):
                found.setdefault(directory, []).append(placed)
        return found

    @cached_property
    def _stopping_tasks(self) -> dict[str, list[SwarmTask]]:
        found: dict[str, list[SwarmTask]] = {}
        for task, mount in stopping_writes(self.locations.swarm):
            found.setdefault(self._directories_of(mount).on(task.node_id), []).append(task)
        return {directory: found[directory] for directory in filter(writers.is_data, found)}

    def names_of(self, mount: Mount) -> list[str]:
        """Return all directories that a mount reaches on any node."""
        return self._directories_of(mount).names

    def _directories_of(self, mount: Mount) -> Directories:
        spelled = writers.directory_of(mount.source, mount.driver_options, self._devices)
        by_node = {**self._aliases.get(spelled, {}), **self._aliases.get(mount.data_name, {})}
        return Directories(spelled, by_node)

    @cached_property
    def _aliases(self) -> dict[str, dict[str, str]]:
        """What the nodes say that a source really is: by the source, and then by the node's id."""
        found: dict[str, dict[str, str]] = {}
        for node in self.locations.swarm.nodes:
            for source, directory in self.locations.aliases_on(node.name).items():
                found.setdefault(source, {})[node.id] = directory
        return found

    @cached_property
    def _devices(self) -> dict[str, str]:
        """The directories of the volumes that are bind mounts, as their own nodes report them."""
        devices = {}
        for node in self.locations.swarm.nodes:
            report = self.locations.report_of(node)
            for name, path in report.devices.items() if report else ():
                if node in (self.locations.nodes_of(name) or [node]):
                    devices[name] = path
        return devices

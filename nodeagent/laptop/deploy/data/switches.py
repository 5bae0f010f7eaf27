"""Compares the data that each service uses now with the data that it would start on.

The files of an anonymous volume are carried over into the named volume that replaces it. Any other
difference is a switch, which needs the user's word. So does a choice between the data of a running
task and that of a stopped one. This module has no side effects.
"""

from __future__ import annotations

import posixpath
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import field, replace
from functools import cached_property
from pathlib import PurePosixPath

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.deploy.complete import images
from nodeagent.laptop.deploy.complete.images import Image
from nodeagent.laptop.deploy.target import NodeListings
from nodeagent.machine.docker.data_on_node import AnonymousVolume
from nodeagent.machine.docker.image_names import repository_of
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import Mount, SwarmService
from nodeagent.shared.records import volume_records
from nodeagent.shared.volumes.judge import VolumeFacts
from nodeagent.shared.volumes.local_data import AnonymousData, LocalData
from nodeagent.shared.volumes.locations import Locations
from nodeagent.shared.volumes.mounts import (
    anonymous_mounts,
    classify,
    classify_source,
    real_mounts,
    volume_name,
)
from nodeagent.shared.volumes.node_paths import AS_TEXT, NodePaths
from nodeagent.shared.volumes.writers import directory_of


@frozen_dataclass
class Carry:
    """Moves the files of an anonymous volume to a named one, while its service is stopped."""

    node: SwarmNode
    volume: AnonymousVolume
    destination: str = ""  # "": an interrupted deployment holds the volume, and it is released
    labels: Mapping[str, str] = field(default_factory=dict)  # of the destination


@frozen_dataclass
class Switch:
    """A path at which a service would find other files than it does now."""

    service: SwarmService
    path: str
    before: Mount  # at that path or above it
    after: Mount | None
    unasked: str = ""  # the node that has the anonymous volume, if it cannot be reached


@frozen_dataclass
class StoppedData:
    """Data of a service's stopped tasks at one path, which the deployment would leave behind."""

    service: SwarmService
    path: str
    entries: Sequence[LocalData]
    can_switch: bool = False  # it could be carried over, in place of the running task's data


_Decision = Carry | Switch | StoppedData


@frozen_dataclass
class DataComparison:
    """Compares the services of one stack file with those that run."""

    services: Sequence[SwarmService]
    left_over: Sequence[SwarmService]  # no longer in the file
    images: Mapping[str, Image]
    facts: Mapping[str, VolumeFacts]
    locations: Locations
    listings: Mapping[str, NodeListings]
    pinned: Mapping[str, Collection[str]]  # the volumes that have one live copy, by the service
    switching: Collection[str] = ()  # the services that may start on other data

    @property
    def stopped_data(self) -> list[StoppedData]:
        return [each for each in self._of_anonymous_volumes if isinstance(each, StoppedData)]

    @property
    def carries(self) -> list[Carry]:
        return [each for each in self._of_anonymous_volumes if isinstance(each, Carry)]

    @property
    def switches(self) -> list[Switch]:
        found = [each for each in self._of_anonymous_volumes if isinstance(each, Switch)]
        for service in self.services:
            found += self._beyond_reach(service)
            for earlier in self._predecessors(service):
                found += self._of_named_mounts(service, earlier)
        return found

    # -- Named volumes and bind mounts

    def _predecessors(self, service: SwarmService) -> list[SwarmService]:
        """A new service that has the image of one which has left the file is a renamed one."""
        if present := self.locations.swarm.by_name.get(service.name):
            return [present]
        return self._left_over_by_program.get(repository_of(service.template.image), [])

    @cached_property
    def _left_over_by_program(self) -> dict[str, list[SwarmService]]:
        found: dict[str, list[SwarmService]] = {}
        for service in self.left_over:
            found.setdefault(repository_of(service.template.image), []).append(service)
        return found

    def _of_named_mounts(self, service: SwarmService, earlier: SwarmService) -> Iterator[Switch]:
        old = real_mounts(earlier, self._image_volumes(earlier, service))
        new = real_mounts(service, self._new_image_volumes(service))
        kept = [mount for mount in old if self._has_data(earlier, mount)]
        added = [mount for mount in new if self._is_lasting(service, mount)]
        old_by_path, new_by_path = _by_path(old), _by_path(new)
        reported: set[str] = set()
        for path in dict.fromkeys(mount.path for mount in (*kept, *added)):
            before, after = _covering(old_by_path, path), _covering(new_by_path, path)
            if before is None or before.path in reported or not self._has_data(earlier, before):
                continue
            if not self._is_meant(service, earlier, path, before, after):
                reported.add(before.path)
                yield Switch(service, path, before, after)

    def _is_meant(
        self,
        service: SwarmService,
        earlier: SwarmService,
        path: str,
        before: Mount,
        after: Mount | None,
    ) -> bool:
        """Whether the service finds the same files at a path, or the file shows where they went."""
        if after and after.source and self._are_same(earlier, before, after, path):
            return True
        if after and after.is_anonymous:  # it has opted out of the name that it was given
            return before.source == volume_name(earlier.name, path) and after.path == path
        if after and after.source == before.source:
            return after.subpath == before.subpath
        if earlier.name != service.name:
            return before.source in self._sources or after is None or after.path != before.path
        if after and after.source:
            return False
        is_mounted = any(mount.source == before.source for mount in service.template.mounts)
        return is_mounted or before.is_read_only or before.data_name in self._newly_written

    def _are_same(self, earlier: SwarmService, before: Mount, after: Mount, path: str) -> bool:
        """Whether two mounts show the same files at a path, on the nodes that have the data."""
        if _place(before, path, AS_TEXT) == _place(after, path, AS_TEXT):
            return True
        volume = self.facts.get(before.data_name)
        homes = (volume.homes if volume else ()) or self.locations.swarm.nodes_of(earlier)
        nodes = [
            self.listings[it.name].paths if it.name in self.listings else AS_TEXT for it in homes
        ]
        return bool(nodes) and all(
            _place(before, path, it) == _place(after, path, it) for it in nodes
        )

    @cached_property
    def _sources(self) -> set[str]:
        return {mount.source for each in self.services for mount in each.template.mounts}

    @cached_property
    def _newly_written(self) -> set[str]:
        """The volumes and paths that a service begins to write to."""
        names: set[str] = set()
        for service in self.services:
            present = self.locations.swarm.by_name.get(service.name)
            names |= _written(service) - (_written(present) if present else set())
        return names

    def _has_data(self, service: SwarmService, mount: Mount) -> bool:
        """A volume that was never created has none, as after a first deployment that failed."""
        kind = classify(service, mount, self.locations.shared)
        volume = self.facts.get(mount.data_name)
        is_absent = kind == "data" and volume is not None and volume.status == "new"
        is_input = mount.kind == "bind" and mount.is_read_only
        return bool(mount.source) and kind in ("data", "shared") and not (is_absent or is_input)

    def _is_lasting(self, service: SwarmService, mount: Mount) -> bool:
        is_data = classify(service, mount, self.locations.shared) in ("data", "shared")
        return is_data and bool(mount.source)

    def _new_image_volumes(self, service: SwarmService) -> Sequence[str]:
        contents = self.images[service.name].contents if service.name in self.images else None
        return contents.volumes if contents else ()

    def _image_volumes(self, present: SwarmService, successor: SwarmService) -> Sequence[str]:
        """Without a record, a running image is assumed to declare what its successor does."""
        declared = images.declared_volumes(present)
        if declared is not None:
            return declared
        seen = [volume.target for _, volume in self._anonymous.get(present.name, ())]
        return [*seen, *self._new_image_volumes(successor)]

    # -- Anonymous volumes

    @cached_property
    def _anonymous(self) -> dict[str, list[tuple[SwarmNode, AnonymousVolume]]]:
        return anonymous_volumes_by_service(self.locations.swarm.nodes, self.listings)

    @cached_property
    def _of_anonymous_volumes(self) -> list[_Decision]:
        found: list[_Decision] = []
        filled: set[str] = set()
        for service in self.services:
            own = self._anonymous.get(service.name, [])
            for path in dict.fromkeys(volume.target for _, volume in own):
                at_path = [Carry(node, volume) for node, volume in own if volume.target == path]
                planned = list(self._plan_path(service, path, at_path, filled))
                filled.update(each.destination for each in planned if isinstance(each, Carry))
                found += planned
        return found

    def _plan_path(
        self,
        service: SwarmService,
        path: str,
        volumes: Sequence[Carry],
        filled: Collection[str],
    ) -> Iterator[_Decision]:
        """Decide for the anonymous volumes that the tasks of a service have at one path."""
        present = self.locations.swarm.by_name.get(service.name, service)
        before = next(each for each in real_mounts(present, [path]) if each.path == path)
        after = _covering(_by_path(real_mounts(service, self._new_image_volumes(service))), path)
        is_opted_out = (
            after is not None and after.is_anonymous and not anonymous_data(service, path)
        )
        is_data = classify(present, _anonymous_mount(path) if before.source else before) == "data"
        decided: list[_Decision] = []
        if is_data and not (is_opted_out or service.is_job):
            # What a stopped task has left must not replace the data in a lasting mount.
            destination = None if before.source else after
            decided = self._plan_data(service, after, destination, volumes, filled)
        yield from decided
        carried = [each.volume for each in decided if isinstance(each, Carry)]
        yield from (each for each in volumes if each.volume.is_held and each.volume not in carried)

    def _plan_data(
        self,
        service: SwarmService,
        after: Mount | None,
        destination_of_stopped: Mount | None,
        volumes: Sequence[Carry],
        filled: Collection[str],
    ) -> list[_Decision]:
        """Carry all volumes that have files, or return what the user has to decide."""

        def carries(sources: Sequence[Carry], mount: Mount | None) -> list[_Decision]:
            if mount is None or not self._can_carry(service, mount, sources, filled):
                return []
            return [Carry(e.node, e.volume, mount.source, mount.volume_labels) for e in sources]

        path = volumes[0].volume.target
        switch = Switch(service, path, _anonymous_mount(path), after)
        with_files = [each for each in volumes if self._has_files(each.node, each.volume.volume)]
        stopped = [each for each in with_files if each.volume.is_stopped]
        if not with_files:  # a running task may still write its first file
            return carries([each for each in volumes if not each.volume.is_stopped], after)
        if not stopped:
            return carries(with_files, after) or [switch]
        if all_carried := carries(with_files, destination_of_stopped):
            return all_carried
        instead = carries(stopped, destination_of_stopped)
        if instead and service.name in self.switching:
            return [*instead, switch]
        entries = [_as_local_data(each.node, each.volume) for each in stopped]
        return [StoppedData(service, path, entries, can_switch=bool(instead))]

    def _can_carry(
        self,
        service: SwarmService,
        destination: Mount,
        sources: Sequence[Carry],
        filled: Collection[str],
    ) -> bool:
        """Whether each source has a destination of its own, on its node and without files."""
        name, nodes = destination.source, [each.node for each in sources]
        is_plain = not (destination.driver_options or destination.subpath or "{{" in name)
        is_volume = destination.kind == "volume" and bool(name) and is_plain
        if not is_volume or classify_source(destination, self.locations.shared) != "data":
            return False
        if any(each.volume.target != destination.path for each in sources):
            return False
        if name in filled:  # by an earlier carry
            return False
        if any(each.name != service.name for each in self.locations.mounted_by.get(name, ())):
            return False
        if len({node.id for node in nodes}) < len(nodes):
            return False
        if name in self.pinned[service.name]:
            volume = self.facts[name]
            is_elsewhere = volume.status != "new" and list(volume.homes) != nodes
            if len(nodes) > 1 or is_elsewhere:
                return False
        return not any(self._has_files(node, name) for node in nodes)

    def _has_files(self, node: SwarmNode, name: str) -> bool:
        return self.listings[node.name].contents.get(name) == "files"

    def _beyond_reach(self, service: SwarmService) -> Iterator[Switch]:
        """Yield the anonymous volumes of tasks whose nodes have not answered."""
        swarm = self.locations.swarm
        present = swarm.by_name.get(service.name)
        if present is None or service.is_job:
            return
        unasked = [node.name for node in swarm.nodes_of(present) if node.name not in self.listings]
        new = _by_path(real_mounts(service, self._new_image_volumes(service)))
        for mount in anonymous_mounts(present, self._image_volumes(present, service)):
            after = _covering(new, mount.path)
            is_opted_out = after and after.is_anonymous and not anonymous_data(service, mount.path)
            if unasked and not is_opted_out:
                yield Switch(service, mount.path, mount, after, unasked[0])


def anonymous_volumes_by_service(
    nodes: Sequence[SwarmNode], listings: Mapping[str, NodeListings]
) -> dict[str, list[tuple[SwarmNode, AnonymousVolume]]]:
    """Return each volume once, although a task and a container of ours may both have it."""
    found: dict[str, list[tuple[SwarmNode, AnonymousVolume]]] = {}
    for node in (each for each in nodes if each.state == "ready" and each.name in listings):
        listed = listings[node.name].anonymous
        running = {each.volume for each in listed if not (each.is_held or each.is_stopped)}
        held_last = sorted(listed, key=lambda each: each.is_held)
        for name, volume in {each.volume: each for each in held_last}.items():
            merged = replace(volume, is_stopped=name not in running)
            found.setdefault(volume.service, []).append((node, merged))
    return found


def lost_by_removal(
    services: Sequence[SwarmService],
    nodes: Sequence[SwarmNode],
    listings: Mapping[str, NodeListings],
) -> Iterator[tuple[SwarmService, str, list[LocalData]]]:
    """Yield each service whose removal would delete data in an anonymous volume, with its path.

    The third item is the data of its stopped tasks.
    """
    by_service = anonymous_volumes_by_service(nodes, listings)
    for service in services:
        paths: list[str] = []
        stopped = []
        for node, volume in by_service.get(service.name, ()):
            has_files = listings[node.name].contents.get(volume.volume) == "files"
            if has_files and volume.is_stopped:
                if classify(service, _anonymous_mount(volume.target)) == "data":
                    stopped.append(_as_local_data(node, volume))
                    paths.insert(0, volume.target)
            elif has_files and anonymous_data(service, volume.target):
                paths.append(volume.target)
        if paths:
            yield service, paths[0], stopped


def _as_local_data(node: SwarmNode, volume: AnonymousVolume) -> LocalData:
    reported = volume_records.AnonymousVolume(volume.service, "", volume.volume, volume.target)
    return LocalData(
        service=volume.service,
        node=node.name,
        hostnames=(),
        references=(node.reference,),
        anonymous=(AnonymousData.of(reported),),
        is_stopped=True,
    )


def _anonymous_mount(path: str) -> Mount:
    return Mount({"Type": "volume", "Target": path})


def anonymous_data(service: SwarmService, path: str) -> bool:
    """Whether an anonymous volume that a service has at this path is data."""
    return any(mount.path == path for mount in anonymous_mounts(service, [path]))


def _by_path(mounts: Sequence[Mount]) -> dict[PurePosixPath, Mount]:
    return {PurePosixPath(mount.path): mount for mount in reversed(mounts)}


def _covering(mounts: Mapping[PurePosixPath, Mount], path: str) -> Mount | None:
    """Return the mount in which a container finds a path."""
    own = PurePosixPath(path)
    return next((mounts[each] for each in (own, *own.parents) if each in mounts), None)


def _place(mount: Mount, path: str, node: NodePaths) -> str:
    """Return where a path of a container is: in a volume, or on the node."""
    directory = node.directory(directory_of(mount.source, mount.driver_options, {}))
    inner = posixpath.relpath(path, mount.path)
    return posixpath.normpath(posixpath.join(directory, mount.subpath, inner))


def _written(service: SwarmService) -> set[str]:
    return {mount.data_name for mount in service.template.mounts if not mount.is_read_only}

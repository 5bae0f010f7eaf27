"""Decides where the services of a stack may run, so that each finds its files and shares them.

A volume without a record gets one before its service is deployed: the node that has the volume, or
the one that new_data.py chooses. Services that share a volume, a path or a socket are placed
together. This module has no side effects.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.deploy.complete.images import Image
from nodeagent.laptop.deploy.data.directories import Directories, mounted_paths
from nodeagent.laptop.deploy.data.new_data import NewData, NodeChoice, Preference, preference
from nodeagent.laptop.deploy.data.volume_advice import VolumeAdvice, VolumeRefusal
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import Mount, SwarmService
from nodeagent.shared.backups.backup_volumes import is_pinned, named_volumes
from nodeagent.shared.records.volume_records import location_constraint
from nodeagent.shared.volumes import pins
from nodeagent.shared.volumes.judge import VolumeFacts
from nodeagent.shared.volumes.locations import Locations
from nodeagent.shared.volumes.mounts import (
    classify,
    classify_source,
    is_concurrent,
    is_disposable,
    is_log,
    tasks_per_node,
    writes_to,
)
from nodeagent.shared.volumes.sharing import SharingGroup, node_places, sharing_groups

Records = Mapping[str, SwarmNode]  # the labels to write, by the volume


@dataclass
class Decisions:
    """The result of placing a stack."""

    records: dict[str, SwarmNode] = field(default_factory=dict)
    constraints: dict[str, list[str]] = field(default_factory=dict)  # to add, by the service
    nodes: dict[str, Sequence[SwarmNode]] = field(default_factory=dict)  # on which each may run
    refusals: list[VolumeRefusal] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    new: list[NewData] = field(default_factory=list)  # whose nodes are chosen last, all together


@frozen_dataclass
class Placement:
    """Places the services of one stack file."""

    services: Sequence[SwarmService]
    facts: Mapping[str, VolumeFacts]
    locations: Locations
    directories: Directories
    images: Mapping[str, Image]
    unlisted: Collection[SwarmNode]  # not in machines.txt, so an autoscaler may destroy them
    advice: VolumeAdvice
    removed: Collection[str]  # the services that --prune removes

    def decide(self, carried: Records) -> Decisions:
        """`carried` are the volumes that receive the files of an anonymous one, on its node."""
        decided = Decisions(records=dict(carried))
        for group in self._groups(self._binds_together):
            refusal = self._place(group, decided)
            if refusal and self._is_already_split(group):
                decided.warnings.append(self.advice.split_group(group))
                parts = self._groups(self._is_pinned_mount, group.services)
                refusal = next(filter(None, [self._place(each, decided) for each in parts]), None)
            if refusal:
                decided.refusals.append(refusal)
        if decided.new:
            self._place_new_data(decided)
        return decided

    # -- Which volumes have one live copy

    @cached_property
    def pinned(self) -> dict[str, list[str]]:
        """The volumes to which each service is pinned, because they have one live copy."""
        pinned = {each.name: self._pinned_volumes(each) for each in self.services}
        single = {volume for volumes in pinned.values() for volume in volumes}
        for service in (each for each in self.services if each.is_global):
            volumes = [self.facts[name] for name in named_volumes(service, self.locations.shared)]
            pinned[service.name] = [
                each.name for each in volumes if self._follows(service, each, single)
            ]
        return pinned

    def _pinned_volumes(self, service: SwarmService) -> list[str]:
        if service.is_global:
            return []
        volumes = named_volumes(service, self.locations.shared)
        volumes = [name for name in volumes if name not in self.own_copies[service.name]]
        if service.replicas == 1 or is_pinned(service):
            return volumes
        return [each for each in volumes if self._has_one_copy(self.facts[each], service)]

    @cached_property
    def own_copies(self) -> dict[str, list[str]]:
        """The paths that each service has on its own node, while others have them elsewhere.

        A label cannot pin it, because the nodes of all those services would have the same label.
        """
        found = {}
        for service in self.services:
            names = named_volumes(service, self.locations.shared) if service.replicas <= 1 else []
            paths = [name for name in names if name.startswith("/") and not service.is_global]
            found[service.name] = [path for path in paths if self._has_own_copy(service, path)]
        return found

    def _has_own_copy(self, service: SwarmService, path: str) -> bool:
        locations, volume = self.locations, self.facts[path]
        present = locations.swarm.by_name.get(service.name)
        if present and present in locations.mounted_by.get(path, ()):
            return locations.has_own_copy(present, path)
        allowed = _allowed([service], locations.swarm.nodes)
        is_of_others = bool(volume.users) and all(e.stack != service.stack for e in volume.users)
        return is_of_others and len(allowed) == 1 and allowed[0] not in volume.homes

    def _node_of_own_copy(self, service: SwarmService) -> SwarmNode | None:
        """Return where a running service has such a path."""
        swarm = self.locations.swarm
        present = swarm.by_name.get(service.name)
        if present is None or not self.own_copies[service.name]:
            return None
        nodes = [swarm.node_of(task) for task in swarm.assigned_tasks(present)]
        nodes = nodes or _allowed([present], swarm.nodes)
        return nodes[0] if len(nodes) == 1 else None

    def _allowed_nodes(self, members: Sequence[SwarmService]) -> list[SwarmNode]:
        homes = [node for node in map(self._node_of_own_copy, members) if node]
        nodes = _allowed(members, self.locations.swarm.nodes)
        return [node for node in nodes if all(node == home for home in homes)]

    def _follows(self, service: SwarmService, volume: VolumeFacts, single: Collection[str]) -> bool:
        """Whether a global service runs only beside the others that use a volume."""
        if writes_to(service, volume.name) and self.locations.is_per_node(volume.name):
            return False  # each node's copy already has data of its own
        is_of_others = volume.location and any(not each.is_global for each in volume.users)
        return volume.name in single or bool(is_of_others) or is_pinned(service)

    def _has_one_copy(self, volume: VolumeFacts, service: SwarmService) -> bool:
        """Decide for a service with several replicas, or none."""
        users = self._replicated_users[volume.name]
        if any(each.replicas == 1 for each in users):
            return True
        is_spread = _is_spread(service)
        if self.locations.is_per_node(volume.name):
            return volume.location is not None and not is_spread and bool(volume.users)
        if volume.status == "unrecorded":
            return service.replicas == 0 or (len(volume.homes) == 1 and not is_spread)
        # Only a limit of tasks for each node asks for a new copy on each.
        wants_copies = is_spread and not is_concurrent(service) and len(users) == 1
        return not wants_copies or volume.status != "new" or bool(volume.homes)

    @cached_property
    def _replicated_users(self) -> dict[str, list[SwarmService]]:
        users: dict[str, list[SwarmService]] = {}
        for service in (each for each in self.services if not each.is_global):
            for name in named_volumes(service, self.locations.shared):
                users.setdefault(name, []).append(service)
        return users

    # -- Which services belong together

    def _groups(
        self, connects: Callable[[SwarmService, Mount], bool], services: Sequence[SwarmService] = ()
    ) -> list[SharingGroup]:
        """Return the groups of services that the selected mounts connect."""
        by_name = {each.name: each for each in services or self.services}
        reduced = []
        for name, service in by_name.items():
            mounts = [each.data for each in service.template.mounts if connects(service, each)]
            container = {**service.template.container, "Mounts": mounts}
            spec = {"Name": name, "Labels": service.labels}
            spec["TaskTemplate"] = {"ContainerSpec": container}
            reduced.append(SwarmService.with_spec(spec))
        return [
            SharingGroup([by_name[each.name] for each in group.services], group.sources)
            for group in sharing_groups(reduced, self.locations.shared)
        ]

    def _is_pinned_mount(self, service: SwarmService, mount: Mount) -> bool:
        """If several nodes have its label, the owner wants a copy on each."""
        name = mount.data_name
        return name in self.pinned[service.name] and len(self.locations.nodes_of(name)) <= 1

    def _binds_together(self, service: SwarmService, mount: Mount) -> bool:
        if classify(service, mount, self.locations.shared) == "data":
            return self._is_pinned_mount(service, mount)
        # A global service has a task beside every other, so it only has to follow their data.
        return not service.is_global or mount.data_name in self._pinned_by_any

    @cached_property
    def _pinned_by_any(self) -> set[str]:
        return {volume for volumes in self.pinned.values() for volume in volumes}

    def _is_already_split(self, group: SharingGroup) -> bool:
        """Whether a group's services all run with these mounts, and have data on several nodes."""
        swarm = self.locations.swarm
        homes: set[str] = set()
        for service in group.services:
            present = swarm.by_name.get(service.name)
            sources = {mount.source for mount in present.template.mounts} if present else None
            if sources is None or any(m.source not in sources for m in service.template.mounts):
                return False
            for name in self.pinned[service.name]:
                homes.update(node.id for node in self.facts[name].homes)
        return len(homes) > 1 and len(self._groups(self._is_pinned_mount, group.services)) > 1

    def _shared_by_replicas(self, service: SwarmService) -> list[str]:
        """Return the sockets and files in memory through which a service's replicas may talk."""
        if service.replicas <= 1 or _is_spread(service) or is_disposable(service):
            return []
        shared = self.locations.shared
        return [
            place
            for place, mount in node_places(service, shared)
            if classify_source(mount, shared) == "disposable"
            and not (mount.is_read_only or is_log(place))
        ]

    # -- One group

    def _place(self, group: SharingGroup, decided: Decisions) -> VolumeRefusal | None:
        """Add a group's records and constraints to the decisions, unless it is refused."""
        members = group.services
        names = dict.fromkeys(name for each in members for name in self.pinned[each.name])
        volumes = [self.facts[name] for name in names or self._read_from_others(members)]
        sources = group.sources or self._shared_by_replicas(members[0])
        homes = {each.name: home for each in members if (home := self._node_of_own_copy(each))}
        for service in (each for each in members if each.name in homes):
            if pins.unmet_constraints(service, homes[service.name]):
                volume = self.facts[self.own_copies[service.name][0]]
                return self.advice.on_other_node(service, [], volume, [homes[service.name]], [])
        if volumes:
            refusal = self._place_with_data(group, volumes, decided)
        elif sources:
            refusal = self._place_together(members, sources, decided)
        else:
            refusal = self._place_anywhere(members[0], decided)
        for service in (each for each in members if each.name in homes and not refusal):
            home, own = homes[service.name], decided.constraints[service.name]
            if _allowed([service], self.locations.swarm.nodes) != [home] and _on(home) not in own:
                own.append(_on(home))
        return refusal

    def _read_from_others(self, members: Sequence[SwarmService]) -> list[str]:
        """Return a path that these services only read, and that another stack is pinned to."""
        mounts = [mount for each in members for _, mount in mounted_paths(each)]
        volumes = [self.facts.get(mount.data_name) for mount in mounts if mount.is_read_only]
        return [each.name for each in volumes if each and each.users and each.location][:1]

    def _place_with_data(
        self, group: SharingGroup, volumes: Sequence[VolumeFacts], decided: Decisions
    ) -> VolumeRefusal | None:
        members = group.services
        # With a lost volume they stay pending, and `diagnose` prints the command that restores it.
        is_lost = any(volume.status == "lost" for volume in volumes)
        nodes = [] if is_lost else self._nodes_for(members, volumes, decided.records)
        if isinstance(nodes, VolumeRefusal):
            return nodes
        unrecorded = [each for each in volumes if each.status in ("new", "unrecorded", "per-node")]
        candidates = nodes
        if nodes and unrecorded:
            nodes = [min(nodes, key=lambda each: self._preferences[each.id])]
        if nodes and (refusal := self._too_few_nodes(members, volumes, nodes)):
            return refusal
        if all(_is_unplaced(each, nodes, decided.records) for each in volumes):
            decided.new.append(NewData(members, [each.name for each in volumes], candidates))
        decided.records |= {each.name: nodes[0] for each in unrecorded if nodes}
        anchor = next((each for each in volumes if each.name in group.sources), volumes[0])
        for service in members:
            own = self.pinned[service.name] or [anchor.name]
            decided.constraints[service.name] = list(map(location_constraint, own))
            decided.nodes[service.name] = nodes
        return None

    def _place_new_data(self, decided: Decisions) -> None:
        """Replace the nodes that were chosen for each group alone."""
        choice = NodeChoice(
            new=decided.new,
            homes=self._homes_of_stack(decided),
            services=self.services,
            allowed=dict(decided.nodes),
            swarm=self.locations.swarm,
            directories=self.directories,
            images=self.images,
            preferences=self._preferences,
            removed=self.removed,
        )
        for data, node, note in choice.choose():
            decided.records |= dict.fromkeys(data.volumes, node)
            decided.nodes |= {service.name: [node] for service in data.services}
            if note:
                decided.notes.append(note)

    def _homes_of_stack(self, decided: Decisions) -> Counter[str]:
        """Count the stack's existing volumes on each node, even those that leave the file."""
        locations, stack = self.locations, self.services[0].stack
        present = [each for each in locations.swarm.services if each.stack == stack]
        names = {name for each in present for name in locations.volumes_of(each)}
        names.update(self._pinned_by_any)
        names.difference_update(name for data in decided.new for name in data.volumes)
        nodes = [node for node in map(self._node_of_own_copy, self.services) if node]
        for name in sorted(names):
            is_decided = name in decided.records
            nodes += [decided.records[name]] if is_decided else locations.nodes_of(name)
        return Counter(node.id for node in nodes)

    def _nodes_for(
        self, members: Sequence[SwarmService], volumes: Sequence[VolumeFacts], records: Records
    ) -> list[SwarmNode] | VolumeRefusal:
        """Return the nodes that have a group's volumes, or on which they can be created."""
        nodes, is_placed = self._allowed_nodes(members), False
        for volume in volumes:
            homes = [records[volume.name]] if volume.name in records else volume.homes
            possible = [node for node in nodes if node in homes]
            if not possible and volume.status == "new" and volume.name not in records:
                continue
            if not possible:
                user = self._user_of(volume, members)
                targets = [node for node in nodes if node.is_available]
                return self.advice.on_other_node(user, members, volume, homes, targets)
            if volume.name not in records and self._is_ambiguous(volume, possible):
                return self.advice.ambiguous(self._user_of(volume, members), volume)
            nodes, is_placed = possible, True
        if is_placed:
            return self._usable(members, nodes)
        return self._nodes_for_new(members, volumes, nodes)

    def _user_of(self, volume: VolumeFacts, members: Sequence[SwarmService]) -> SwarmService:
        return max(members, key=lambda each: volume.name in self.pinned[each.name])

    def _nodes_for_new(
        self,
        members: Sequence[SwarmService],
        volumes: Sequence[VolumeFacts],
        allowed: Sequence[SwarmNode],
    ) -> list[SwarmNode] | VolumeRefusal:
        nodes = [node for node in allowed if node.is_available]
        for volume in (each for each in volumes if each.name in self.directories.paths):
            path = self.directories.paths[volume.name]
            unasked = [node for node in allowed if self.directories.state(node, path) is None]
            nodes = [node for node in nodes if node not in unasked]
            if silent := [node for node in unasked if node not in self.unlisted]:
                return self.advice.unknown_files(members[0], volume, silent[0], nodes)
        if not nodes:
            own_nodes = [_allowed([each], self.locations.swarm.nodes) for each in members]
            return self.advice.no_node(members, volumes[0].name, own_nodes)
        return self._usable(members, nodes)

    def _is_ambiguous(self, volume: VolumeFacts, possible: Sequence[SwarmNode]) -> bool:
        """Constraints may select one of several copies, unless a task has used another one."""
        if volume.status not in ("unrecorded", "per-node"):
            return False
        is_in_use = bool(self.locations.candidates(volume.name))
        return len(volume.homes if is_in_use else possible) > 1

    def _too_few_nodes(
        self,
        members: Sequence[SwarmService],
        volumes: Sequence[VolumeFacts],
        nodes: Sequence[SwarmNode],
    ) -> VolumeRefusal | None:
        for service in members:
            if 0 < tasks_per_node(service) * len(nodes) < service.replicas:
                allowed = _allowed([service], self.locations.swarm.nodes)
                others = [each for each in allowed if each.is_available and each not in nodes]
                return self.advice.too_few_copies(service, volumes, nodes, others)
        return None

    def _place_together(
        self, members: Sequence[SwarmService], sources: Sequence[str], decided: Decisions
    ) -> VolumeRefusal | None:
        """Choose a node for services without data. If it fails, a deployment chooses another."""
        swarm = self.locations.swarm
        allowed = [node for node in self._allowed_nodes(members) if node.is_available]
        if not allowed:
            return self.advice.no_node(members, sources[0], ())
        nodes = self._usable(members, allowed)
        if isinstance(nodes, VolumeRefusal):
            return nodes
        present = [swarm.by_name[each.name] for each in members if each.name in swarm.by_name]
        used = Counter(task.node_id for each in present for task in swarm.assigned_tasks(each))
        node = min(nodes, key=lambda n: (-used[n.id], self._preferences[n.id]))
        for service in filter(_is_spread, members):
            if tasks_per_node(service) < service.replicas:
                return self.advice.cannot_share(service, sources[0])
        for service in members:
            is_needed = _allowed([service], swarm.nodes) != [node]
            decided.constraints[service.name] = [_on(node)] if is_needed else []
            decided.nodes[service.name] = [node]
        if any(self._adds(each, decided) for each in members):
            decided.notes.append(self.advice.together(members, sources[0], node))
        return None

    def _place_anywhere(self, service: SwarmService, decided: Decisions) -> VolumeRefusal | None:
        """Keep a service away from the nodes that lack a path which it reads."""
        allowed = self._allowed_nodes([service])
        nodes = self._usable([service], allowed) if allowed else []
        if isinstance(nodes, VolumeRefusal):
            return nodes
        paths = {node.hostname: self.directories.missing_path(service, node) for node in allowed}
        lacking = {hostname: path for hostname, path in paths.items() if path}
        decided.constraints[service.name] = [f"node.hostname!={each}" for each in sorted(lacking)]
        decided.nodes[service.name] = nodes
        if self._adds(service, decided):
            decided.notes.append(self.advice.kept_away(service, lacking))
        return None

    def _usable(
        self, members: Sequence[SwarmService], nodes: Sequence[SwarmNode]
    ) -> list[SwarmNode] | VolumeRefusal:
        """Return those of the nodes that have the paths and the images which cannot be pulled."""
        usable = list(nodes)
        for service in members:
            paths = [self.directories.missing_path(service, node) for node in usable]
            if all(paths):
                return self.advice.missing_path(service, paths[0], usable)
            usable = [node for node, path in zip(usable, paths, strict=True) if not path]
            image = self.images.get(service.name) or Image("")
            if all(node.name in image.lacking for node in usable):
                return self.advice.missing_image(service, usable, image.full_disks)
            usable = [node for node in usable if node.name not in image.lacking]
        return usable

    def _adds(self, service: SwarmService, decided: Decisions) -> bool:
        """Whether a service gets a constraint that it does not have yet."""
        present = self.locations.swarm.by_name.get(service.name)
        own = present.template.constraints if present else ()
        return bool(pins.missing(decided.constraints[service.name], own))

    @cached_property
    def _preferences(self) -> dict[str, Preference]:
        return {node.id: preference(node, self.unlisted) for node in self.locations.swarm.nodes}


def _is_unplaced(volume: VolumeFacts, nodes: Sequence[SwarmNode], records: Records) -> bool:
    """Whether a volume is new, and neither a label nor this plan has chosen one of these nodes."""
    is_labelled = any(node in volume.homes for node in nodes)
    return volume.status == "new" and not is_labelled and volume.name not in records


def _on(node: SwarmNode) -> str:
    return f"node.hostname=={node.hostname}"


def _is_spread(service: SwarmService) -> bool:
    return service.replicas > 1 and tasks_per_node(service) > 0


def _allowed(services: Sequence[SwarmService], nodes: Sequence[SwarmNode]) -> list[SwarmNode]:
    return [node for node in nodes if not any(pins.unmet_constraints(s, node) for s in services)]

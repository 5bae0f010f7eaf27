"""Plans what a deployment does for the services' data, and refuses one that could harm it.

The facts come from shared/volumes/judge.py and directories.py. placement.py chooses the nodes,
switches.py compares the mounts with the running ones, and volume_advice.py has the texts. This
module has no side effects.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import field
from functools import cached_property

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.deploy.complete.images import Image
from nodeagent.laptop.deploy.data.directories import Directories, mounted_paths
from nodeagent.laptop.deploy.data.placement import Decisions, Placement, Records
from nodeagent.laptop.deploy.data.switches import Carry, DataComparison, lost_by_removal
from nodeagent.laptop.deploy.data.volume_advice import VolumeAdvice, VolumeRefusal
from nodeagent.laptop.deploy.target import NodeListings
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService, with_constraints
from nodeagent.shared.backups import backup_volumes, holds
from nodeagent.shared.records.volume_records import VolumeRestore, location_constraint
from nodeagent.shared.volumes import pins, problems
from nodeagent.shared.volumes.judge import StackChange, VolumeFacts, judge_volumes
from nodeagent.shared.volumes.locations import Locations
from nodeagent.shared.volumes.mounts import is_concurrent, tasks_per_node, writes_to
from nodeagent.shared.volumes.writers import Conflict, ServiceWriter, partners_of


@frozen_dataclass
class Additions:
    """What `deploy` adds to the spec of one service."""

    pins: Sequence[str]  # constraints
    has_limit: bool  # `max_replicas_per_node: 1`
    partners: Sequence[str]  # for `PARTNERS_LABEL`, including the service itself


@frozen_dataclass
class VolumePlan:
    """Nothing may be changed if there are refusals."""

    refusals: Sequence[VolumeRefusal]
    records: Records
    labelled: Mapping[str, SwarmNode]  # all nodes as they are with those records, by the id
    new_volumes: Collection[str]
    directories: Sequence[tuple[SwarmNode, str]]  # to create
    carries: Sequence[Carry]
    additions: Mapping[str, Additions]  # by the service's name
    nodes: Mapping[str, Sequence[SwarmNode]]  # on which each service may run
    removed: Sequence[SwarmService]  # by --prune
    stopped: Sequence[SwarmService]  # stay in the file, but their tasks have to end first
    taken_over: Collection[str]  # the volumes on which no task starts while another is stopping
    notes: Sequence[str]
    warnings: Sequence[str]

    @property
    def changes_nothing(self) -> bool:
        on_nodes = self.records or self.directories or self.carries or self.taken_over
        return not (on_nodes or self.removed or self.stopped)

    @cached_property
    def stopped_names(self) -> set[str]:
        return {service.name for service in self.stopped}

    def describe(self) -> Iterator[str]:
        carried = [each for each in self.carries if each.destination]
        destinations = {each.destination for each in carried}
        for volume, node in self.records.items():
            kind = "directory" if volume.startswith("/") else "volume"
            if volume in self.new_volumes:
                yield f"The new {kind} {volume} will be on {node.name}."
            elif volume not in destinations:
                yield f"The {kind} {volume} stays on {node.name}."
        for each in carried:
            yield (
                f"The data that {each.volume.service} has at {each.volume.target} is carried over "
                f"into {each.destination} on {each.node.name}."
            )
        for node, path in self.directories:
            if path not in self.new_volumes:
                yield f"The directory {path} is created on {node.name}."
        yield from self.notes
        yield from self.warnings


@frozen_dataclass
class StackVolumePlanner:
    """Plans the deployment of one stack."""

    stack: str
    services: Sequence[SwarmService]  # in the file
    locations: Locations
    directory: ClusterDirectory
    command: Sequence[str]  # as it was typed
    is_pruning: bool = False
    is_rollback: bool = False
    switching: Collection[str] = ()  # the services that may start on other data
    inactive: Collection[str] = ()  # in the file, but their profiles are not selected
    required_paths: Collection[str] = ()  # that must not be created
    unlisted: Collection[SwarmNode] = ()
    listings: Mapping[str, NodeListings] = field(default_factory=dict)  # by the node's name
    images: Mapping[str, Image] = field(default_factory=dict)  # by the service's name

    def plan(self) -> VolumePlan:
        decided, carries = self._decisions, self._comparison.carries
        removed = self.left_over if self.is_pruning else []
        pinned = [self._with_pins(service) for service in self.services]
        change = StackChange(pinned, [service.name for service in removed], decided.records)
        by_name = judge_volumes(self.locations, change)
        facts = list(by_name.values())
        taken_over = list(filter(_has_starting_writer, facts))
        stopped = self._stopped(taken_over)
        stopped_names = {each.name for each in stopped}
        vacated = [each for each in facts if _is_written_by(each, stopped_names)]
        destinations = {each.destination for each in carries}
        new_volumes = [name for name in decided.records if self._facts[name].status == "new"]
        switches = [each for each in self._comparison.switches if self._may_switch(each.service)]
        return VolumePlan(
            refusals=self._refusals(facts, taken_over, [*removed, *stopped]),
            records=decided.records,
            labelled={node.id: change.labelled(node) for node in self.locations.swarm.nodes},
            new_volumes=set(new_volumes) - destinations,
            directories=self._missing_directories(),
            carries=carries,
            additions={each.name: self._additions(each, by_name) for each in self.services},
            nodes=decided.nodes,
            removed=removed,
            stopped=stopped,
            taken_over={each.name for each in (*taken_over, *vacated)},
            notes=[*decided.notes, *map(self.advice.allowed_switch, switches)],
            warnings=[*decided.warnings, *self._warn_of_other_copies()],
        )

    @cached_property
    def left_over(self) -> list[SwarmService]:
        """The stack's services that are no longer in the file."""
        names = {*self.inactive, *(service.name for service in self.services)}
        return [each for each in self._present if each.name not in names and not each.is_one_off]

    @cached_property
    def restores(self) -> list[VolumeRestore]:
        """The restores and moves of the stack's volumes that have yet to put them in place."""
        locations = self.locations
        unfinished = [each for each in locations.restores if each.is_unfinished]
        return [
            restore
            for restore in (*unfinished, *locations.unapplied_restores)
            if any(_takes_part(service, restore) for service in (*self.services, *self._present))
        ]

    @cached_property
    def advice(self) -> VolumeAdvice:
        return VolumeAdvice(self.locations, self.directory, self.command, self.is_rollback)

    @cached_property
    def _present(self) -> list[SwarmService]:
        services = [each for each in self.locations.swarm.services if each.stack == self.stack]
        return sorted(services, key=lambda each: each.name)

    @cached_property
    def _directories(self) -> Directories:
        return Directories(self.services, self.locations, self.listings, self.required_paths)

    @cached_property
    def _facts(self) -> dict[str, VolumeFacts]:
        facts = judge_volumes(self.locations, StackChange(self.services))
        return {name: self._directories.refine(volume) for name, volume in facts.items()}

    @cached_property
    def _placement(self) -> Placement:
        return Placement(
            services=self.services,
            facts=self._facts,
            locations=self.locations,
            directories=self._directories,
            images=self.images,
            unlisted=self.unlisted,
            advice=self.advice,
            removed=[each.name for each in self.left_over if self.is_pruning],
        )

    @cached_property
    def _comparison(self) -> DataComparison:
        return DataComparison(
            services=self.services,
            left_over=self.left_over,
            images=self.images,
            facts=self._facts,
            locations=self.locations,
            listings=self.listings,
            pinned=self._placement.pinned,
            switching=self.switching,
        )

    @cached_property
    def _decisions(self) -> Decisions:
        carried = {}
        for carry in self._comparison.carries:
            is_pinned = carry.destination in self._placement.pinned[carry.volume.service]
            if is_pinned and self._facts[carry.destination].status in ("new", "unrecorded"):
                carried[carry.destination] = carry.node
        return self._placement.decide(carried)

    # -- Changes

    def _missing_pins(self, service: SwarmService) -> list[str]:
        wanted = self._decisions.constraints.get(service.name)
        if wanted is None:  # it is refused
            wanted = list(map(location_constraint, self._placement.pinned[service.name]))
        return pins.missing(wanted, service.template.constraints)

    def _with_pins(self, service: SwarmService) -> SwarmService:
        constraints = [*service.template.constraints, *self._missing_pins(service)]
        return SwarmService.with_spec(with_constraints(service, constraints))

    def _additions(self, service: SwarmService, facts: Mapping[str, VolumeFacts]) -> Additions:
        partners: set[str] = set()
        written = {each.data_name for each in service.template.mounts if not each.is_read_only}
        for name in filter(facts.__contains__, written):  # even if it is scaled to 0 for now
            partners.update(writer.service.name for writer in facts[name].planned_writers)
            partners.update(self._writers[name])
        if partners and (present := self.locations.swarm.by_name.get(service.name)):
            partners.update(set(partners_of(present)).intersection(self.inactive))
        has_limit = bool(self._placement.pinned[service.name]) and pins.lacks_limit(service)
        return Additions(self._missing_pins(service), has_limit, sorted(partners))

    @cached_property
    def _writers(self) -> dict[str, list[str]]:
        """The names of the file's services that write to each source."""
        names: dict[str, list[str]] = {}
        for service in self.services:
            for mount in (each for each in service.template.mounts if not each.is_read_only):
                names.setdefault(mount.data_name, []).append(service.name)
        return names

    def _missing_directories(self) -> list[tuple[SwarmNode, str]]:
        found = {}
        for service in self.services:
            nodes = self._decisions.nodes.get(service.name, ())
            pinned = {
                *self._placement.pinned[service.name],
                *self._placement.own_copies[service.name],
            }
            for node, path in self._directories.to_create(service, nodes, pinned):
                found[node.id, path] = (node, path)
        return list(found.values())

    def _stopped(self, taken_over: Sequence[VolumeFacts]) -> list[SwarmService]:
        carried = {each.volume.service for each in self._comparison.carries if each.destination}
        stopped = [*_previous_writers(taken_over, self.services), *self._spread_writers()]
        stopped += [service for service in self._present if service.name in carried]
        return list({service.name: service for service in stopped}.values())

    def _spread_writers(self) -> Iterator[SwarmService]:
        """Yield the services whose replicas become one task on one of their nodes.

        The Swarm may stop the task on that node, and start another one there at the same time.
        """
        swarm = self.locations.swarm
        for service in self.services:
            present = swarm.by_name.get(service.name)
            slots = {task.slot for task in swarm.assigned_tasks(present)} if present else set()
            is_gathered = service.replicas == 1 and self._placement.pinned[service.name]
            if present and len(slots) > 1 and is_gathered and pins.is_sole_writer(service):
                yield present

    # -- Refusals

    def _refusals(
        self,
        facts: Sequence[VolumeFacts],
        taken_over: Sequence[VolumeFacts],
        ending: Sequence[SwarmService],
    ) -> list[VolumeRefusal]:
        """Return the first kind that has any, since its fix may change the later ones."""
        switches = [e for e in self._comparison.switches if not self._may_switch(e.service)]
        return (
            list(self._refuse_absent_disks())
            or [*self.refuse_unfinished_restores(), *self._refuse_deleted_volumes()]
            or list(map(self.advice.stopped_data, self._comparison.stopped_data))
            or [*self.advice.switches(switches), *self._refuse_removals()]
            or [*self._refuse_stray_copies(), *self._decisions.refusals]
            or [*self._refuse_conflicts(facts), *self._refuse_down(taken_over, ending)]
        )

    def _may_switch(self, service: SwarmService) -> bool:
        return service.name in self.switching

    def refuse_unfinished_restores(self) -> Iterator[VolumeRefusal]:
        """A deployment must not let a service start before its volumes are in place."""
        for restore in self.restores:
            users = [each for each in self.services if _takes_part(each, restore)]
            service = (users or self.services or self._present)[0]
            yield self.advice.unfinished_restore(service, restore)
        for service in self.services:
            present = self.locations.swarm.by_name.get(service.name)
            has_record = any(service.name in each.services for each in self.locations.restores)
            if present and holds.is_held(present) and not has_record:
                yield self.advice.held(service)

    def _refuse_absent_disks(self) -> Iterator[VolumeRefusal]:
        """Yield one refusal for each disk, because the files may be on it."""
        found = {}
        for service in self.services:
            names = [it.data_name for _, it in mounted_paths(service) if not it.is_read_only]
            allowed = self.locations.allowed_ids(service) if names else ()
            for node in (each for each in self.locations.swarm.nodes if each.id in allowed):
                for volume in (self._facts[name] for name in names if name in self._facts):
                    if disk := self._directories.absent_disk(volume, node):
                        refusal = self.advice.absent_disk(service, volume.name, node, disk)
                        found[node.id, disk.mount_point] = refusal
        return iter(found.values())

    def _refuse_deleted_volumes(self) -> Iterator[VolumeRefusal]:
        reported: set[str] = set()
        for service in self.services:
            names = backup_volumes.named_volumes(service, self.locations.shared)
            own = [self._facts[name] for name in names if name not in reported]
            reported.update(names)
            if deleted := [each for each in own if each.status == "deleted"]:
                yield self.advice.deleted(service, deleted)
            for volume in filter(self._directories.is_deleted, own):
                path = self._directories.paths[volume.name]
                yield self.advice.deleted_directory(service, volume, path)

    def _refuse_removals(self) -> Iterator[VolumeRefusal]:
        removed, nodes = self.left_over if self.is_pruning else [], self.locations.swarm.nodes
        for service, path, stopped in lost_by_removal(removed, nodes, self.listings):
            message, *advice = self.advice.lost_by_removal(service, path, stopped)
            yield VolumeRefusal(service, str(message), advice)

    def _refuse_stray_copies(self) -> Iterator[VolumeRefusal]:
        """Pinning a service to the live copy would abandon what it has written to another one."""
        locations = self.locations
        for service in self.services:
            present = locations.swarm.by_name.get(service.name)
            wrong = locations.wrong_nodes(present) if present else {}
            is_writing = present and any(writes_to(present, volume) for volume in wrong)
            if not (is_writing and self._missing_pins(service)):
                continue
            for problem in problems.find_problems(locations, str(self.directory.path)):
                if problem.service == service.name and problem.kind in ("wrong-copy", "lost"):
                    yield self.advice.stray_copy(service, problem.message)

    def _refuse_conflicts(self, facts: Sequence[VolumeFacts]) -> Iterator[VolumeRefusal]:
        """Yield one refusal for each writer that is in the way."""
        conflicts: dict[str, tuple[Conflict, str]] = {}
        for volume in facts:
            for conflict in volume.added_conflicts:
                conflicts.setdefault(str(conflict.other), (conflict, volume.name))
        for conflict, name in conflicts.values():
            other = conflict.other
            is_left_over = isinstance(other, ServiceWriter) and other.service in self.left_over
            yield self.advice.conflict(conflict, name, is_left_over=is_left_over)

    def _refuse_down(
        self, volumes: Sequence[VolumeFacts], ending: Sequence[SwarmService]
    ) -> Iterator[VolumeRefusal]:
        """A node that is only cut off keeps its tasks, and would start the new one beside them."""
        names = {service.name for service in ending}
        for volume in volumes:
            if volume.status == "down" and _is_written_by(volume, names):
                yield self.advice.writer_is_down(volume.planned_writers[0], volume)

    # -- Warnings

    def _warn_of_other_copies(self) -> Iterator[str]:
        reported: set[str] = set()
        for service in self.services:
            names = backup_volumes.named_volumes(service, self.locations.shared)
            for name in (each for each in names if each not in reported):
                reported.add(name)
                yield from self._other_copies(service, self._facts[name])

    def _other_copies(self, service: SwarmService, volume: VolumeFacts) -> Iterator[str]:
        if volume.name not in self._placement.pinned[service.name]:
            has_own_copy = volume.name in self._placement.own_copies[service.name]
            wants_copies = service.is_global or tasks_per_node(service) > 0 or has_own_copy
            if len(volume.homes) > 1 and not wants_copies:
                yield self.advice.split_volume(service, volume.name, volume.homes)
            return
        # The agents record the node on which a service runs, whatever the others have there.
        present = self.locations.swarm.by_name.get(service.name)
        pin = location_constraint(volume.name)
        if volume.status != "recorded" or not present or pin in present.template.constraints:
            return
        with_files = self._directories.with_files(self._directories.paths.get(volume.name, ""))
        if others := [node for node in with_files if node not in volume.homes]:
            yield self.advice.unused_files(volume.name, volume.homes[0], others)


def _takes_part(service: SwarmService, restore: VolumeRestore) -> bool:
    names = (*restore.names, *restore.forgets)
    return service.name in restore.services or any(backup_volumes.mounts(service, n) for n in names)


def _has_starting_writer(volume: VolumeFacts) -> bool:
    """Whether the deployment starts a service on a volume to which it does not write now."""
    running = {each.service.name for each in _service_writers(volume) if each.tasks}
    services = [writer.service for writer in volume.planned_writers]
    return any(each.name not in running and not is_concurrent(each) for each in services)


def _previous_writers(
    volumes: Sequence[VolumeFacts], services: Sequence[SwarmService]
) -> Iterator[SwarmService]:
    """Yield the services that stay in the file, but leave one of these volumes to another."""
    in_file = {service.name for service in services}
    for volume in volumes:
        staying = {writer.service.name for writer in volume.planned_writers}
        for service in (writer.service for writer in _service_writers(volume)):
            is_leaving = service.name in in_file and service.name not in staying
            if is_leaving and not is_concurrent(service):
                yield service


def _is_written_by(volume: VolumeFacts, names: Collection[str]) -> bool:
    return any(writer.service.name in names for writer in _service_writers(volume))


def _service_writers(volume: VolumeFacts) -> list[ServiceWriter]:
    return [writer for writer in volume.writers if isinstance(writer, ServiceWriter)]

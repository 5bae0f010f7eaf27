"""Decides on which node `exec --new` may run, and whether it may write to the service's data.

This module has no side effects. Its refusals are RefusedErrors.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import field, replace
from functools import cached_property, partial

from nodeagent.core.advice import Fix, Line, printable
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import RefusedError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.applications import one_off_spec
from nodeagent.laptop.applications.one_off_spec import STOP_CONSTRAINT
from nodeagent.laptop.deploy.data.directories import Directories
from nodeagent.laptop.deploy.data.volume_advice import VolumeAdvice, VolumeRefusal
from nodeagent.laptop.deploy.target import NodeListings
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.machine.docker.one_off_on_node import NodeOffer
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.nodes import SwarmNode, meets_constraints
from nodeagent.machine.swarm.services import (
    ONE_OFF_LABEL,
    SwarmService,
    SwarmTask,
    with_constraints,
)
from nodeagent.shared.backups import backup_volumes, holds
from nodeagent.shared.volumes import problems, writers
from nodeagent.shared.volumes.judge import StackChange, VolumeFacts, judge_volumes
from nodeagent.shared.volumes.locations import Locations
from nodeagent.shared.volumes.mounts import CONCURRENT_LABEL, is_concurrent, local_mounts
from nodeagent.shared.volumes.writers import ContainerWriter, ServiceWriter, Writer


@frozen_dataclass
class OneOffPlan:
    spec: JsonObject  # of the temporary service
    stopping: Sequence[SwarmTask]  # that write to its data, and have to end first


@frozen_dataclass
class OneOffPlanner:
    """Plans one command for a service."""

    service: SwarmService
    locations: Locations
    directory: ClusterDirectory
    listings: Mapping[str, NodeListings] = field(default_factory=dict)  # by the node's name

    def refuse_missing_data(self) -> None:
        """Refuse while the service's data is being restored or moved, or is lost."""
        refusal = next(self._data_refusals(), None)
        if refusal:
            raise self._error(refusal.message, refusal.advice)

    def choose_node(
        self, nodes: Sequence[SwarmNode], offers: Mapping[str, NodeOffer | str]
    ) -> SwarmNode:
        """Return the best of these nodes. `offers` has each node's answer or error, by its id."""
        obstacles = {
            node.id: self.obstacle(node) or _obstacle_in(offers[node.id]) for node in nodes
        }
        usable = [node for node in nodes if not obstacles[node.id]]
        if not usable:
            reasons = [f"{node.name}: {obstacles[node.id]}." for node in nodes]
            raise self._error("no node can run it", reasons)
        for name, homes in self._homes(usable[0]):
            if len([node for node in usable if node in homes]) > 1:
                message = f"{' and '.join(node.name for node in usable)} each have their own {name}"
                raise self._error(message, ["Choose the node with --node NAME."])

        def rank(node: SwarmNode) -> tuple[bool, float]:
            offer = offers[node.id]
            tasks = self.locations.swarm.all_tasks_of(self.service)
            times = [task.created_at for task in tasks if task.node_id == node.id]
            return isinstance(offer, NodeOffer) and offer.has_image, max(times, default=0.0)

        return max(usable, key=rank)

    def obstacle(self, node: SwarmNode) -> str:
        """Return why a node cannot run the command, as far as that is known without asking it."""
        if node.state != "ready":
            return f"it is {node.state}"
        if node.availability != "active":
            return f"its availability is {node.availability}"
        for name, homes in self._homes(node):
            if homes and node.id not in {each.id for each in homes}:
                return f"{name} is on {' and '.join(each.name for each in homes)}"
        if not may_run_on(self.service, node):
            return f"it does not meet the constraints of {self.service.name}"
        if path := self._directories.missing_path(self.service, node):
            return f"it lacks {path}"
        return ""

    def plan(self, name: str, node: SwarmNode, offer: NodeOffer) -> OneOffPlan:
        """Plan the temporary service; refuse if it would be a second writer on its node."""
        is_per_node = any(map(self._is_per_node, self._volumes))
        make_spec = partial(
            one_off_spec.one_off_spec, self.service, name, node, offer, is_per_node=is_per_node
        )
        planned = SwarmService.with_spec(make_spec())
        self._refuse_own_tasks(node)
        partners, stopping = set(), []
        for volume in judge_volumes(self.locations, StackChange([planned])).values():
            for conflict in volume.added_conflicts:
                other = conflict.other
                if isinstance(other, ServiceWriter) and self._is_partner(other):
                    partners.add(other.service.name)
                else:
                    raise self._conflict_error(other, volume.name, node)
            if volume.planned_writers and not is_concurrent(self.service):
                stopping += [task for task in volume.stopping if task.node_id == node.id]
        partners.update(set(writers.partners_of(self.service)) - {self.service.name, ""})
        return OneOffPlan(
            make_spec(partners=partners), [*stopping, *self._own_stopping_tasks(node)]
        )

    # -- Data

    @cached_property
    def _directories(self) -> Directories:
        return Directories([self.service], self.locations, self.listings)

    @cached_property
    def _volumes(self) -> list[VolumeFacts]:
        facts = judge_volumes(self.locations, StackChange([self.service]))
        names = backup_volumes.named_volumes(self.service, self.locations.shared)
        return [self._directories.refine(facts[name]) for name in names]

    def _is_per_node(self, volume: VolumeFacts) -> bool:
        is_split = volume.status == "per-node"
        return is_split or volume.name not in self.locations.volumes_of(self.service)

    def _homes(self, node: SwarmNode) -> Iterator[tuple[str, Sequence[SwarmNode]]]:
        """Yield each volume that the container would get on a node, and the nodes that have it."""
        for volume in self._volumes:
            if not self._is_per_node(volume):
                yield volume.name, volume.homes
            elif not self.locations.has_own_copy(self.service, volume.name):
                copies = self.locations.nodes_with_copy(volume.name)
                in_use = self.locations.swarm.nodes_of(self.service)
                homes = {each.id: each for each in (*volume.homes, *copies, *in_use)}
                yield volume.name, list(homes.values())
        fields = one_off_spec.task_fields(self.service, node)
        for mount in local_mounts(self.service, self.locations.shared):
            if "{{" in mount.source:
                name = one_off_spec.expand(mount.source, self.service, fields)
                yield name, self.locations.nodes_with_copy(name)

    def _data_refusals(self) -> Iterator[VolumeRefusal]:
        service, locations = self.service, self.locations
        advice = VolumeAdvice(locations, self.directory, ())
        unfinished = [each for each in locations.restores if each.is_unfinished]
        for restore in (*unfinished, *locations.unapplied_restores):
            is_mounted = any(backup_volumes.mounts(service, name) for name in restore.names)
            if is_mounted or service.name in restore.services:
                yield advice.unfinished_restore(service, restore)
        if holds.is_held(service):
            yield advice.held(service)
        if deleted := [volume for volume in self._volumes if volume.status == "deleted"]:
            yield advice.deleted(service, deleted)
        for volume in self._volumes:
            if self._directories.is_deleted(volume):
                path = self._directories.paths[volume.name]
                yield advice.deleted_directory(service, volume, path)
            if volume.status == "lost":
                diagnose = shell_command("nodeagent", "diagnose", self.directory.path, service.name)
                message = f"{volume.name} was lost with its node"
                yield VolumeRefusal(service, message, ["To see the fix:", Fix(diagnose)])

    # -- Writers

    @cached_property
    def _own_services(self) -> list[SwarmService]:
        """The service, and the temporary services of its other commands."""
        services = self.locations.swarm.services
        return [each for each in services if self._origin(each).name == self.service.name]

    def _origin(self, service: SwarmService) -> SwarmService:
        """Return the service from which a temporary one was made; any other service itself."""
        return self.locations.swarm.by_name.get(service.labels.get(ONE_OFF_LABEL, ""), service)

    def _refuse_own_tasks(self, node: SwarmNode) -> None:
        """This also covers what `judge_volumes` leaves out, since no other service can reach it."""
        if is_concurrent(self.service):
            return
        swarm, shared = self.locations.swarm, self.locations.shared
        has_several_tasks = self.service.is_global or self.service.replicas > 1
        services = [each for each in self._own_services if not _is_stopped(each)]
        for writer in writers.service_writers(services, swarm, shared):
            if writer.is_on_shared_storage:
                is_in_the_way = bool(writer.node_ids) and not has_several_tasks
            else:
                is_in_the_way = node.id in writer.node_ids
            if is_in_the_way:
                raise self._conflict_error(writer, writer.mount.source, node)

    def _own_stopping_tasks(self, node: SwarmNode) -> Iterator[SwarmTask]:
        """Yield the tasks of a service that was just stopped, which the Swarm may not yet know."""
        swarm, shared = self.locations.swarm, self.locations.shared
        if is_concurrent(self.service):
            return
        for service in self._own_services:
            is_stopped = _is_stopped(service)
            for _, is_shared in writers.written_mounts(service, shared):
                for task in swarm.all_tasks_of(service):
                    is_near = task.node_id in (swarm.ready_ids if is_shared else {node.id})
                    if is_near and task.has_container and (is_stopped or not task.is_wanted):
                        yield task

    def _is_partner(self, other: ServiceWriter) -> bool:
        """Whether the service itself may write beside this one. `_refuse_own_tasks` comes first."""
        origin = self._origin(other.service)
        if origin.name == self.service.name or origin.name in writers.partners_of(self.service):
            return True
        # Docker's client sets no label, so ask whether the two would be reported.
        pair = [replace(other, service=self.service), replace(other, service=origin)]
        conflicts = [e for e in writers.running_conflicts(pair) if e.writer is not e.other]
        return bool(other.tasks) and not conflicts

    def _conflict_error(self, other: Writer, volume: str, node: SwarmNode) -> RefusedError:
        message = f"it would write to {volume} on {node.name} at the same time as {other}"
        advice = list(self._how_to_stop(other))
        is_own = isinstance(other, ServiceWriter) and other.service.name == self.service.name
        if is_own and self.locations.swarm.running_tasks(self.service):
            advice.insert(0, "To run the command in its present container, leave out --new.")
        advice.append(
            f"If both can safely write to it, give the service the label {CONCURRENT_LABEL}=true."
        )
        return self._error(message, advice)

    def _how_to_stop(self, other: Writer) -> Iterator[Line]:
        if isinstance(other, ContainerWriter):
            ssh = shell_command("nodeagent", "ssh", self.directory.path, other.node.name)
            yield "To stop that container first:"
            yield from (Fix(f"{ssh} -- {command}") for command in problems.stop_commands(other))
            return
        service = other.service
        if service.is_one_off or service.is_job:
            yield f"Wait until that {'job' if service.is_job else 'command'} has ended."
            return
        stop = ["scale", "--detach", f"{service.name}=0"]
        start = ["scale", "--detach", f"{service.name}={service.replicas}"]
        if service.is_global:
            stop = ["update", "--detach", "--constraint-add", STOP_CONSTRAINT, service.name]
            start = ["update", "--detach", "--constraint-rm", STOP_CONSTRAINT, service.name]
        yield f"To stop {service.name} first:"
        docker = ("nodeagent", "ssh", self.directory.path, "--", "docker")
        yield Fix(shell_command(*docker, "service", *stop))
        yield "To start it again afterwards:"
        yield Fix(shell_command(*docker, "service", *start))

    def _error(self, message: str, advice: Sequence[Line]) -> RefusedError:
        lines = [f"no container of {self.service.name} was started: {message}.", *advice]
        return RefusedError([*map(printable, lines)])


def may_run_on(service: SwarmService, node: SwarmNode) -> bool:
    """Whether a node meets the service's constraints, even if the service has been stopped."""
    spec = with_constraints(service, one_off_spec.own_constraints(service))
    return meets_constraints(SwarmService.with_spec(spec).template, node)


def _is_stopped(service: SwarmService) -> bool:
    has_tasks = service.is_global or service.replicas > 0
    return not has_tasks or STOP_CONSTRAINT in service.template.constraints


def _obstacle_in(offer: NodeOffer | str) -> str:
    if isinstance(offer, str):
        return offer
    return "" if offer.files else "it lacks the programs flock and ldd"

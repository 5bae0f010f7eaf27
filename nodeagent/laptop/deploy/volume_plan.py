"""Plans what a deployment does for the services' data, and refuses one that could harm it.

The facts come from shared/volumes/judge.py, and placement.py chooses the nodes. This module has no
side effects.
"""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import cached_property

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.deploy.placement import Placement, Records, VolumeRefusal
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService, with_constraints
from nodeagent.shared.backups import backup_volumes, holds, restore_advice
from nodeagent.shared.records.volume_records import VolumeRestore, location_constraint
from nodeagent.shared.volumes import pins, problems
from nodeagent.shared.volumes.judge import StackChange, VolumeFacts, judge_volumes
from nodeagent.shared.volumes.locations import Locations
from nodeagent.shared.volumes.mounts import CONCURRENT_LABEL, is_concurrent, writes_to
from nodeagent.shared.volumes.writers import (
    Conflict,
    ContainerWriter,
    ServiceWriter,
)

_IF_CONCURRENT = (
    f"If both can safely write to it, give the service the label {CONCURRENT_LABEL}=true."
)


@frozen_dataclass
class Additions:
    """What `deploy` adds to the spec of one service."""

    pins: Sequence[str]
    has_limit: bool  # `max_replicas_per_node: 1`
    partners: Sequence[str]  # for `PARTNERS_LABEL`, including the service itself


@frozen_dataclass
class VolumePlan:
    """Nothing may be changed if there are refusals."""

    refusals: Sequence[VolumeRefusal]
    records: Records
    new_volumes: Collection[str]
    additions: Mapping[str, Additions]  # by the service's name
    removed: Sequence[SwarmService]  # by --prune
    stopped: Sequence[SwarmService]  # stay in the file, but their tasks have to end first
    taken_over: Collection[str]  # the volumes on which no task starts while another is stopping
    warnings: Sequence[str]

    def describe(self) -> Iterator[str]:
        for volume, node in self.records.items():
            if volume in self.new_volumes:
                yield f"The new volume {volume} will be on {node.name}."
            else:
                yield f"The volume {volume} stays on {node.name}."
        yield from self.warnings


@frozen_dataclass
class VolumePlanner:
    """Plans the deployment of one stack."""

    stack: str
    services: Sequence[SwarmService]  # in the file
    locations: Locations
    directory: ClusterDirectory
    command: Sequence[str]  # as it was typed
    is_pruning: bool = False
    unlisted: Collection[SwarmNode] = ()
    inactive: Collection[str] = ()  # in the file, but their profiles are not selected

    def plan(self) -> VolumePlan:
        records, placement_refusals = self._placement.decide()
        removed = self.left_over if self.is_pruning else []
        pinned = [self._with_pins(service) for service in self.services]
        change = StackChange(pinned, [service.name for service in removed], records)
        facts = list(judge_volumes(self.locations, change).values())
        taken_over = list(filter(_has_starting_writer, facts))
        stopped = [*_previous_writers(taken_over, self.services), *self._spread_writers()]
        stopped = list({service.name: service for service in stopped}.values())
        refusals = (
            [*self.refuse_unfinished_restores(), *self._refuse_deleted_volumes()]
            or [*self._refuse_stray_copies(), *placement_refusals]
            or [*self._refuse_conflicts(facts), *_refuse_down(taken_over, [*removed, *stopped])]
        )
        new_volumes = [name for name in records if self._facts[name].status == "new"]
        return VolumePlan(
            refusals,
            records,
            new_volumes,
            {service.name: self._additions(service, facts) for service in self.services},
            removed,
            stopped,
            [each.name for each in facts if each in taken_over or _is_written_by(each, stopped)],
            list(self._warn_of_abandoned_volumes(new_volumes)),
        )

    @cached_property
    def left_over(self) -> list[SwarmService]:
        """The stack's services that are no longer in the file."""
        names = {*self.inactive, *(service.name for service in self.services)}
        return [service for service in self._present if service.name not in names]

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
    def _present(self) -> list[SwarmService]:
        services = [each for each in self.locations.swarm.services if each.stack == self.stack]
        return sorted(services, key=lambda each: each.name)

    @cached_property
    def _facts(self) -> dict[str, VolumeFacts]:
        return judge_volumes(self.locations, StackChange(self.services))

    @cached_property
    def _placement(self) -> Placement:
        return Placement(self.services, self._facts, self.locations, self.directory, self.unlisted)

    # -- Additions to the specs

    def _missing_pins(self, service: SwarmService) -> list[str]:
        wanted = map(location_constraint, self._placement.pinned_volumes(service))
        return [pin for pin in wanted if not pins.is_among(pin, service.template.constraints)]

    def _with_pins(self, service: SwarmService) -> SwarmService:
        constraints = [*service.template.constraints, *self._missing_pins(service)]
        return SwarmService.with_spec(with_constraints(service, constraints))

    def _additions(self, service: SwarmService, facts: Sequence[VolumeFacts]) -> Additions:
        partners: set[str] = set()
        for volume in facts:
            if writes_to(service, volume.name):  # even if it is scaled to 0 for now
                partners.update(writer.service.name for writer in volume.planned_writers)
                partners.update(each.name for each in self.services if writes_to(each, volume.name))
        has_limit = bool(self._placement.pinned_volumes(service)) and pins.lacks_limit(service)
        return Additions(self._missing_pins(service), has_limit, sorted(partners))

    def _spread_writers(self) -> Iterator[SwarmService]:
        """Yield the services whose replicas become one task on one of their nodes.

        The Swarm may stop the task on that node, and start another one there at the same time.
        """
        swarm = self.locations.swarm
        for service in self.services:
            present = swarm.by_name.get(service.name)
            slots = {task.slot for task in swarm.assigned_tasks(present)} if present else set()
            is_gathered = service.replicas == 1 and self._placement.pinned_volumes(service)
            if present and len(slots) > 1 and is_gathered and pins.is_sole_writer(service):
                yield present

    # -- Refusals

    def refuse_unfinished_restores(self) -> Iterator[VolumeRefusal]:
        """A deployment must not let a service start before its volumes are in place."""
        swarm, restores, path = self.locations.swarm, self.locations.restores, self._path
        for restore in self.restores:
            users = [each for each in self.services if _takes_part(each, restore)]
            work = (
                f"the {'move' if restore.is_move else 'restore'} of {' and '.join(restore.names)}"
            )
            fix = restore_advice.fix(restore, swarm.services, swarm.nodes, restores, path)
            advice = ["To finish it:", f"  {fix}"]
            if restore.state == "waiting" and restore.services:
                empty = restore_advice.command(path, restore.services[0], "--empty")
                advice += ["Or, to continue without that data:", f"  {empty}"]
            elif restore.command:
                advice = ["To follow it:", f"  {shlex.join(restore.command)}"]
                advice += restore_advice.how_to_cancel(restore, path)
            yield VolumeRefusal(
                (users or self.services or self._present)[0], f"{work} has not finished", advice
            )
        for service in self.services:
            present = swarm.by_name.get(service.name)
            has_record = any(service.name in each.services for each in restores)
            if present and holds.is_held(present) and not has_record:
                restore_command = restore_advice.command(path, service.name)
                advice = ["To restore them:", f"  {restore_command}"]
                advice += ["Or, to continue without that data:", f"  {restore_command} --empty"]
                yield VolumeRefusal(service, "the restore of its volumes has not finished", advice)

    def _refuse_deleted_volumes(self) -> Iterator[VolumeRefusal]:
        reported: set[str] = set()
        for service in self.services:
            names = backup_volumes.named_volumes(service, self.locations.shared)
            own = [self._facts[name] for name in names if name not in reported]
            deleted = [each for each in own if each.status == "deleted"]
            if not deleted:
                continue
            reported.update(each.name for each in deleted)
            users = deleted[0].users
            subject = users[0].name if users else f"volume/{deleted[0].name}"
            problem = problems.describe_deleted(self.locations, deleted, subject, self._path)
            advice = ["It has no backup."]
            if problem.fix:
                advice = ["To restore its last backup:", f"  {problem.fix[0].command}"]
            empty = restore_advice.command(self._path, subject, "--empty")
            advice += ["To continue without that data:", f"  {empty}"]
            yield VolumeRefusal(service, f"its data is lost: {problem.message}", advice)

    def _refuse_stray_copies(self) -> Iterator[VolumeRefusal]:
        """Pinning a service to the live copy would abandon what it has written to another one."""
        locations = self.locations
        for service in self.services:
            present = locations.swarm.by_name.get(service.name)
            wrong = locations.wrong_nodes(present) if present else {}
            is_writing = present and any(writes_to(present, volume) for volume in wrong)
            if not (is_writing and self._missing_pins(service)):
                continue
            diagnose = self.directory.command("diagnose", service.name)
            for problem in problems.find_problems(locations, self._path):
                if problem.service == service.name and problem.kind in ("wrong-copy", "lost"):
                    advice = ["To see how to choose the copy to keep:", f"  {diagnose}"]
                    yield VolumeRefusal(service, problem.message, advice)

    def _refuse_conflicts(self, facts: Sequence[VolumeFacts]) -> Iterator[VolumeRefusal]:
        """Yield one refusal for each writer that is in the way."""
        conflicts: dict[str, tuple[Conflict, str]] = {}
        for volume in facts:
            for conflict in volume.added_conflicts:
                conflicts.setdefault(str(conflict.other), (conflict, volume.name))
        for conflict, name in conflicts.values():
            nodes = [node for node in self.locations.swarm.nodes if node.id in conflict.node_ids]
            place = f"{name} on {min(node.name for node in nodes)}"
            message = f"it would write to {place} at the same time as {conflict.other}"
            advice = [*self._advice_for(conflict, name), _IF_CONCURRENT]
            yield VolumeRefusal(conflict.writer.service, message, advice)

    def _advice_for(self, conflict: Conflict, volume: str) -> Iterator[str]:
        other, ssh = conflict.other, self.directory.command("ssh")
        if isinstance(other, ServiceWriter) and other.service in self.left_over:
            yield "That service is no longer in the file. To remove it first:"
            yield f"  {shlex.join([*self.command, '--prune'])}"
            return
        what = "another path" if volume.startswith("/") else "a volume with another name"
        yield f"If this stack is meant to have its own data, give it {what}."
        if isinstance(other, ContainerWriter):
            ssh = self.directory.command("ssh", other.node.name)
        yield f"If it is meant to take over that data, first stop {other}:"
        yield from (f"  {ssh} -- {command}" for command in problems.stop_commands(other))

    # -- Warnings

    def _warn_of_abandoned_volumes(self, new_volumes: Collection[str]) -> Iterator[str]:
        """Notice a volume that was renamed in the file: a new one takes its mount target."""
        kept = {name for each in self.services for name in backup_volumes.named_volumes(each)}
        for service in self.services:
            present = self.locations.swarm.by_name.get(service.name)
            predecessors = [present] if present else self.left_over
            before = {m.target: m.source for each in predecessors for m in each.template.mounts}
            for mount in service.template.mounts:
                old = self._facts.get(before.get(mount.target, ""))
                is_replaced = old and old.homes and old.name not in kept and old.status != "new"
                if old and is_replaced and mount.source in new_volumes:
                    yield (
                        f"Warning: {service.name} starts with the empty volume {mount.source} at "
                        f"{mount.target}. Its data stays in {old.name} on {old.homes[0].name}. To "
                        f"use that data, write `name: {old.name}` in the volume's definition."
                    )

    @property
    def _path(self) -> str:
        return str(self.directory.path)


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
        leaving = in_file - {writer.service.name for writer in volume.planned_writers}
        for writer in _service_writers(volume):
            if writer.service.name in leaving and not is_concurrent(writer.service):
                yield writer.service


def _refuse_down(
    volumes: Sequence[VolumeFacts], ending: Sequence[SwarmService]
) -> Iterator[VolumeRefusal]:
    """A node that is only cut off keeps running its tasks, and would start the new one beside."""
    for volume in volumes:
        if volume.status == "down" and _is_written_by(volume, ending):
            node = volume.homes[0].name
            message = (
                f"the service that has {volume.name} cannot be stopped, because {node} is down"
            )
            advice = [f"Start {node}, or remove it if it is destroyed, and deploy again."]
            yield VolumeRefusal(volume.planned_writers[0].service, message, advice)


def _is_written_by(volume: VolumeFacts, services: Sequence[SwarmService]) -> bool:
    return any(writer.service in services for writer in _service_writers(volume))


def _service_writers(volume: VolumeFacts) -> list[ServiceWriter]:
    return [writer for writer in volume.writers if isinstance(writer, ServiceWriter)]

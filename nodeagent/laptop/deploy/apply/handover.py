"""Prepares a deployment's data: records its nodes, and stops the tasks that are in the way."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial

from nodeagent.core.advice import Fix, Say
from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.core.errors import Exit, HostError, RefusedError
from nodeagent.laptop.deploy.apply.locked_changes import LockedChanges
from nodeagent.laptop.deploy.on_node import LabelUpdate
from nodeagent.laptop.deploy.plan.plan import Plan
from nodeagent.laptop.deploy.plan.service_plan import ServiceChange
from nodeagent.laptop.deploy.target import DeployTarget
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.machine import polling
from nodeagent.machine.protocols import Clock
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmTask
from nodeagent.shared.records.volume_records import location_label
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes.judge import StackChange, judge_volumes

RETRY_S = 10.0  # for a change that the Swarm refuses for the moment
OUT_OF_SEQUENCE = "out of sequence"  # the object's version has changed since it was read

ReadSwarm = Callable[[], tuple[SwarmListing, float]]


class TimedOut(RefusedError):
    exit_code = Exit.WAITING


@dataclass
class Handover:
    """The changes of one plan that come before a service is sent."""

    plan: Plan
    target: DeployTarget
    changes: LockedChanges
    directory: ClusterDirectory
    clock: Clock
    say: Say
    timeout_s: float  # for tasks to stop
    has_made_room: bool = False

    def prepare_nodes(self) -> None:
        """Create the directories, and record the volumes' nodes. No running task is affected."""
        volumes = self.plan.volumes
        missing: dict[str, tuple[SwarmNode, list[str]]] = {}
        for node, path in volumes.directories:
            missing.setdefault(node.id, (node, []))[1].append(path)
        for node, paths in missing.values():
            self.changes.make_directories(node, paths)
        if updates := self._label_updates():
            self._label_nodes(updates)

    def needs_room(self, change: ServiceChange) -> bool:
        """Whether a service may need a volume or a port of one that has to stop."""
        volumes, service = self.plan.volumes, change.service
        sources = {mount.data_name for mount in service.template.mounts}
        released = {port.published for each in volumes.removed for port in each.allocated_ports}
        return (
            change.name in volumes.stopped_names
            or any(source in volumes.taken_over for source in sources)
            or not released.isdisjoint(port.published for port in service.ports)
        )

    def make_room(self) -> None:
        """Stop and remove services, once. A stopped one is started again when it is sent."""
        if self.has_made_room:
            return
        volumes = self.plan.volumes
        for carry in (each for each in volumes.carries if each.destination):
            self.changes.hold_volume(carry.node, carry.volume)
        self.has_made_room = True
        for service in volumes.stopped:
            if service.is_replicated:
                self.changes.scale_to_zero(service.name)
            else:
                self.changes.remove_services([service])
        self.changes.remove_services(volumes.removed)
        if volumes.taken_over or volumes.carries:
            # Only the whole listing has the tasks of another stack's removed services.
            self._wait_until_stopped(self._earlier_writers, self.target.read_swarm)
        for carry in volumes.carries:
            self.changes.carry_volume(carry.node, carry.volume, carry.destination, carry.labels)

    def remove_replaced(self, changes: Sequence[ServiceChange]) -> None:
        """Remove the services that change their mode, and wait for their tasks."""
        ids = {each.present.id for each in changes if each.present and each.action == "replace"}
        if not ids:
            return
        read = partial(self.target.read_swarm, self.plan.stack.name)
        self.changes.remove_services([each for each in read()[0].services if each.id in ids])
        self._wait_until_stopped(
            lambda swarm: [task for task in live_tasks(swarm) if task.service_id in ids], read
        )

    def _label_updates(self) -> list[LabelUpdate]:
        """Return one for each node. A former record goes first, and only if it has no data."""
        removed: dict[str, dict[str, str | None]] = {}
        added: dict[str, dict[str, str | None]] = {}
        for volume, node in self.plan.volumes.records.items():
            label = location_label(volume)
            for former in self.plan.seen.locations.nodes_of(volume):
                if former.id != node.id:
                    removed.setdefault(former.id, {})[label] = None
            added.setdefault(node.id, {})[label] = "true"
        return [LabelUpdate(*each) for each in (*removed.items(), *added.items())]

    def _label_nodes(self, updates: Sequence[LabelUpdate]) -> None:
        """The Swarm refuses an update if an agent has changed the node at the same moment."""
        for _ in polling.attempts(self.clock, interval_s=polling.backoff_s, timeout_s=RETRY_S):
            result = self.changes.label_nodes(updates)
            updates = updates[result.count :]
            if not updates:
                return
            if OUT_OF_SEQUENCE not in result.error:
                break
        node = self.plan.seen.swarm.node(updates[0].node_id)
        raise HostError("record the volumes of", node.name, one_line(result.error))

    def _earlier_writers(self, swarm: SwarmListing) -> list[SwarmTask]:
        """These may also be from `docker stack rm`, which does not wait for its tasks."""
        plan = self.plan
        change = StackChange([each.wanted.service for each in plan.services])
        facts = judge_volumes(replace(plan.seen.locations, swarm=swarm), change)
        volumes = [facts[name] for name in sorted(plan.volumes.taken_over) if name in facts]
        carried = {each.volume.service for each in plan.volumes.carries if each.destination}
        ids = {each.id for each in plan.volumes.stopped if each.name in carried}
        tasks = [task for task in live_tasks(swarm) if task.service_id in ids]
        return tasks + [task for volume in volumes for task in volume.stopping]

    def _wait_until_stopped(
        self, find: Callable[[SwarmListing], Sequence[SwarmTask]], read: ReadSwarm
    ) -> None:
        wait_until_stopped(find, read, self.directory, self.clock, self.say, self.timeout_s)


def live_tasks(swarm: SwarmListing) -> list[SwarmTask]:
    """Return the tasks that have a container or may get one, on the nodes that still report."""
    tasks = [task for task in swarm.tasks if task.is_active or task.has_container]
    return [task for task in tasks if swarm.node_of(task).state == "ready"]


def wait_until_stopped(
    find: Callable[[SwarmListing], Sequence[SwarmTask]],
    read: ReadSwarm,
    directory: ClusterDirectory,
    clock: Clock,
    say: Say,
    timeout_s: float,
) -> None:
    """Return when `find` finds no task any more; raises TimedOut."""
    has_waited = False
    for _ in polling.attempts(clock, interval_s=polling.backoff_s, timeout_s=timeout_s):
        swarm = read()[0]
        tasks = find(swarm)
        if not tasks:
            return
        node = swarm.node_of(tasks[0]).name
        if not has_waited:
            say(one_line(f"Waiting for a container on {node} to stop."))
        has_waited = True
    stop = shell_command(
        "nodeagent", "ssh", directory.path, node, "--", "docker", "stop", tasks[0].container_id[:12]
    )
    title = f"a container on {node} has not stopped after {timeout_s:g} s"
    raise TimedOut([f"{one_line(title)}. Stop it, and run this again:", Fix(stop)])

"""Prepares a deployment's data: records its nodes, and stops the tasks that are in the way."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.core.errors import Exit, RefusedError
from nodeagent.laptop.deploy.locked_changes import LockedChanges
from nodeagent.laptop.deploy.plan import Plan
from nodeagent.laptop.deploy.service_plan import ServiceChange
from nodeagent.laptop.deploy.target import DeployTarget
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.machine import polling
from nodeagent.machine.protocols import Clock
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmTask
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes import problems
from nodeagent.shared.volumes.judge import StackChange, judge_volumes

POLL_S = 1.0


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
    say: Callable[[str], None]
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
        if commands := self._label_commands():
            self.changes.run(" && ".join(commands))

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
                self.changes.run_docker("service", "scale", "--detach", f"{service.name}=0")
            else:
                self.changes.run_docker("service", "rm", service.id)
        if volumes.removed:
            self.changes.run_docker("service", "rm", *(service.id for service in volumes.removed))
        if volumes.taken_over or volumes.carries:
            self._wait_until_stopped(self._earlier_writers)
        for carry in volumes.carries:
            self.changes.carry_volume(carry.node, carry.volume, carry.destination, carry.labels)

    def remove_replaced(self, changes: Sequence[ServiceChange]) -> None:
        """Remove the services that change their mode, and wait for their tasks."""
        ids = {each.present.id for each in changes if each.present and each.action == "replace"}
        if not ids:
            return
        if present := ids & {each.id for each in self.target.read_swarm()[0].services}:
            self.changes.run_docker("service", "rm", *sorted(present))
        self._wait_until_stopped(
            lambda swarm: [task for task in live_tasks(swarm) if task.service_id in ids]
        )

    def _label_commands(self) -> list[str]:
        """Return one for each node. A former record goes first, and only if it has no data."""
        added: dict[str, list[str]] = {}
        commands = []
        for volume, node in self.plan.volumes.records.items():
            former = [each for each in self.plan.seen.locations.nodes_of(volume) if each != node]
            commands += [problems.label_command("rm", [volume], each) for each in former]
            added.setdefault(node.id, []).append(volume)
        for node_id, volumes in added.items():
            commands.append(
                problems.label_command("add", volumes, self.plan.seen.swarm.node(node_id))
            )
        return commands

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

    def _wait_until_stopped(self, find: Callable[[SwarmListing], Sequence[SwarmTask]]) -> None:
        wait_until_stopped(find, self.target, self.directory, self.clock, self.say, self.timeout_s)


def live_tasks(swarm: SwarmListing) -> list[SwarmTask]:
    """Return the tasks that have a container or may get one, on the nodes that still report."""
    tasks = [task for task in swarm.tasks if task.is_active or task.has_container]
    return [task for task in tasks if swarm.node_of(task).state == "ready"]


def wait_until_stopped(
    find: Callable[[SwarmListing], Sequence[SwarmTask]],
    target: DeployTarget,
    directory: ClusterDirectory,
    clock: Clock,
    say: Callable[[str], None],
    timeout_s: float,
) -> None:
    """Return when `find` finds no task any more; raises TimedOut."""
    has_waited = False
    for _ in polling.attempts(clock, interval_s=POLL_S, timeout_s=timeout_s):
        swarm = target.read_swarm()[0]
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
    raise TimedOut(f"{one_line(title)}. Stop it, and run this again:\n  {stop}")

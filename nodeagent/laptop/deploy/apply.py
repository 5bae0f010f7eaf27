"""The fifth stage of `deploy`: sends a plan's changes in their order, and waits for the result.

A service is sent when those that it depends on are ready, together with all others that are.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property

from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import Exit, HostError, RefusedError
from nodeagent.core.redaction import redact
from nodeagent.laptop.deploy import fields
from nodeagent.laptop.deploy.object_plan import FileId, used_files
from nodeagent.laptop.deploy.plan import Plan
from nodeagent.laptop.deploy.rollout import ServiceOutcome, StackRollout
from nodeagent.laptop.deploy.service_plan import ServiceChange
from nodeagent.laptop.deploy.target import DeployTarget, ObjectRequest, ServiceRequest
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.machine import polling
from nodeagent.machine.protocols import Clock
from nodeagent.machine.swarm.services import SwarmTask
from nodeagent.shared import service_state
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes import problems
from nodeagent.shared.volumes.judge import StackChange, judge_volumes

POLL_S = 1.0
RETRY_S = 10.0
#: The Swarm has changed the service's version meanwhile, or has yet to release a port.
_TRANSIENT_REFUSALS = ("out of sequence", "is already in use")


class TimedOut(RefusedError):
    exit_code = Exit.WAITING


@dataclass
class Applier:
    """Applies one plan, while the lock is held."""

    plan: Plan
    target: DeployTarget
    directory: ClusterDirectory
    clock: Clock
    say: Callable[[str], None]
    confirm_lock: Callable[[], None]
    timeout_s: float  # applies separately to tasks that stop, and to each group of services
    explain: Callable[[str], None]  # prints what `diagnose` says about a service or a stack
    kept_files: Collection[FileId] = ()  # the configs and secrets of stored releases
    _unsent: list[ServiceChange] = field(default_factory=list)
    _has_made_room: bool = False

    def run(self) -> SwarmListing:
        """Return the listing in which all services are up; raises RefusedError and HostError."""
        plan = self.plan
        self._unsent = [each for each in plan.services if each.action != "unchanged"]
        ended = {task.id for task in plan.seen.swarm.tasks if task.has_ended}
        rollout = StackRollout(list(self._unchanged), ended, self.say)
        if self._unsent or plan.objects.requests or plan.volumes.removed:
            self.say(f"Deploying stack {plan.stack.name} through {self.target.server.name}.")
        self.confirm_lock()
        self._send(plan.objects.requests, [])
        self._record_volumes()
        while True:
            ready = self._ready(rollout)
            # Until a migration has succeeded, the old release keeps all the services that it can.
            if any(map(self._needs_room, ready)) or not self._awaits_job(rollout):
                self._make_room()
            if ready:
                self._send_services(ready)
                rollout.names.extend(change.name for change in ready)
                continue
            listing = self._follow(rollout)
            if not (self._unsent or rollout.unfinished):
                self._check_stored_specs(listing)
                self._remove_unused_files(listing)
                return listing

    @cached_property
    def _unchanged(self) -> list[str]:
        return [each.name for each in self.plan.services if each.action == "unchanged"]

    # -- The order

    def _ready(self, rollout: StackRollout) -> list[ServiceChange]:
        """Return the unsent services that have nothing left to wait for."""

        def is_ready(change: ServiceChange) -> bool:
            for name, condition in change.wanted.depends_on.items():
                has_started_earlier = condition == "service_started" and name in self._unchanged
                if not (has_started_earlier or rollout.meets(name, condition)):
                    return False
            return all(name in rollout.names for name in self.plan.port_holders[change.name])

        return list(filter(is_ready, self._unsent))

    def _can_continue(self, rollout: StackRollout) -> bool:
        """Whether an unsent service is left that does not depend on one that has failed."""
        blocked = {each.name for each in rollout.failed}
        for change in self._unsent:  # each comes after those that it waits for
            if blocked.isdisjoint(
                [*change.wanted.depends_on, *self.plan.port_holders[change.name]]
            ):
                return True
            blocked.add(change.name)
        return False

    def _awaits_job(self, rollout: StackRollout) -> bool:
        """Whether a job that another service awaits has yet to succeed."""
        return any(
            condition == "service_completed_successfully" and not rollout.meets(name, condition)
            for change in self._unsent
            for name, condition in change.wanted.depends_on.items()
        )

    # -- Sending

    def _record_volumes(self) -> None:
        """Record the volumes' nodes. A record is removed only if no node has its volume."""
        commands = []
        for volume, node in self.plan.volumes.records.items():
            former = [each for each in self.plan.seen.locations.nodes_of(volume) if each != node]
            commands += [problems.label_command("rm", [volume], each) for each in former]
            commands.append(problems.label_command("add", [volume], node))
        if commands:
            self.target.run(" && ".join(commands))

    def _send_services(self, changes: Sequence[ServiceChange]) -> None:
        self._remove_replaced([each for each in changes if each.action == "replace"])
        self.confirm_lock()
        self._send([], list(map(self._request, changes)))

    def _request(self, change: ServiceChange) -> ServiceRequest:
        request, present = (
            ServiceRequest(change.name, change.spec, login=change.login),
            change.present,
        )
        if present is None or change.action == "replace":
            return request
        if present in self.plan.volumes.stopped:  # by now, it is scaled to 0 or removed
            return replace(request, id=present.id) if present.is_replicated else request
        return replace(request, id=present.id, expected=present.spec)

    def _send(self, objects: Sequence[ObjectRequest], services: Sequence[ServiceRequest]) -> None:
        """Retry only what the Swarm has refused, since a job runs each time that it is accepted."""
        if not (objects or services):
            return
        for _ in polling.attempts(self.clock, interval_s=POLL_S, timeout_s=RETRY_S):
            result = self.target.send(objects, services)
            sent_services = services[: max(result.count - len(objects), 0)]
            objects, services = objects[result.count :], services[len(sent_services) :]
            names = {request.name for request in sent_services}
            self._unsent = [each for each in self._unsent if each.name not in names]
            if not result.error:
                return
            if not any(words in result.error for words in _TRANSIENT_REFUSALS):
                break
        cause = redact(result.error)
        if "only updates to Labels are allowed" in cause:
            cause = "a Swarm cannot change its content; give it a new `name`, or remove `name`"
        title = one_line(f"{(objects or services)[0].name} was not deployed: {cause}.")
        raise RefusedError("\n".join([title, *self._describe_unsent()]))

    # -- Stopping what is in the way

    def _needs_room(self, change: ServiceChange) -> bool:
        """Whether a service may need a volume or a port of one that has to stop."""
        volumes, service = self.plan.volumes, change.service
        sources = {mount.data_name for mount in service.template.mounts}
        released = {port.published for each in volumes.removed for port in each.allocated_ports}
        return (
            change.present in volumes.stopped
            or not sources.isdisjoint(volumes.taken_over)
            or not released.isdisjoint(port.published for port in service.ports)
        )

    def _make_room(self) -> None:
        """Stop and remove services, once. A stopped one is started again when it is sent."""
        if self._has_made_room:
            return
        self._has_made_room, volumes = True, self.plan.volumes
        if volumes.stopped or volumes.removed:
            self.confirm_lock()
        for service in volumes.stopped:
            if service.is_replicated:
                self.target.run_docker("service", "scale", "--detach", f"{service.name}=0")
            else:
                self.target.run_docker("service", "rm", service.id)
        if volumes.removed:
            self.target.run_docker("service", "rm", *(service.id for service in volumes.removed))
        if volumes.taken_over:
            self._wait_until_stopped(self._earlier_writers)

    def _earlier_writers(self, swarm: SwarmListing) -> list[SwarmTask]:
        """These may also be from `docker stack rm`, which does not wait for its tasks."""
        change = StackChange([each.wanted.service for each in self.plan.services])
        facts = judge_volumes(replace(self.plan.seen.locations, swarm=swarm), change)
        volumes = [facts[name] for name in self.plan.volumes.taken_over if name in facts]
        return [task for volume in volumes for task in volume.stopping]

    def _remove_replaced(self, changes: Sequence[ServiceChange]) -> None:
        ids = {change.present.id for change in changes if change.present}
        if not ids:
            return
        self.confirm_lock()
        if present := ids & {each.id for each in self.target.read_swarm()[0].services}:
            self.target.run_docker("service", "rm", *sorted(present))
        self._wait_until_stopped(
            lambda swarm: [t for t in live_tasks(swarm) if t.service_id in ids]
        )

    def _wait_until_stopped(self, find: Callable[[SwarmListing], Sequence[SwarmTask]]) -> None:
        wait_until_stopped(find, self.target, self.directory, self.clock, self.say, self.timeout_s)

    # -- Waiting for the result

    def _follow(self, rollout: StackRollout) -> SwarmListing:
        """Return the first listing in which all services are up, or another one can be sent."""
        stack, timeout_s = self.plan.stack.name, self.timeout_s
        for listing, states, _ in service_state.watch(
            self.target.read_swarm, self.clock, timeout_s
        ):
            rollout.update(listing, states, self.clock.monotonic())
            if self._ready(rollout) or not (self._unsent or rollout.unfinished):
                return listing
            if rollout.failed and not self._can_continue(rollout):
                raise RefusedError(self._report(rollout, f"the deployment of {stack} has failed:"))
        title = f"stack {stack} is not up after {timeout_s:g} s; the Swarm keeps trying:"
        advice = "To wait longer, deploy again with --timeout S."
        raise TimedOut(f"{self._report(rollout, title)}\n{advice}")

    def _report(self, rollout: StackRollout, title: str) -> str:
        """Print the diagnosis and the logs, and return the message that ends the command."""
        failing = [each for each in rollout.unfinished if each.state != "starting" or each.task]
        self._explain(failing if rollout.failed else rollout.unfinished)
        lines = [one_line(f"  {each.name}: {each.text}") for each in rollout.unfinished]
        return "\n".join([title, *lines, *self._describe_unsent()])

    def _describe_unsent(self) -> Iterator[str]:
        stopped = self.plan.volumes.stopped if self._has_made_room else ()
        groups: dict[str, list[str]] = {}
        for change in self._unsent:
            state = "Not updated" if change.present else "Not created"
            if change.present in stopped:
                state = "Stopped until the next deployment"
            groups.setdefault(state, []).append(change.name)
        if not self._has_made_room and self.plan.volumes.removed:
            groups["Not removed"] = [service.name for service in self.plan.volumes.removed]
        yield from (one_line(f"{state}: {', '.join(groups[state])}.") for state in groups)

    def _explain(self, culprits: Sequence[ServiceOutcome]) -> None:
        # The logs are read first, because the Swarm keeps only the last few tasks of a crash loop.
        tasks = {each.name: each.task for each in culprits if each.task and each.task.container_id}
        logs = {name: self.target.read_log(task.id) for name, task in tasks.items()}
        with contextlib.suppress(HostError):
            self.explain(culprits[0].name if len(culprits) == 1 else self.plan.stack.name)
        for name in (name for name in logs if logs[name]):
            self.say(f"The last lines in the log of {name}:")
            self.say("\n".join(f"  {one_line(line[:500])}" for line in logs[name]))

    # -- Afterwards

    def _check_stored_specs(self, listing: SwarmListing) -> None:
        """A manager with an older Engine drops a field that it does not know, without an error."""
        for change in self.plan.services:
            found = fields.differences(listing.by_name[change.name].spec, change.spec)
            lost = [each.name for each in found if each.part == "task"]
            # The Swarm stores the networks' ids in place of their names.
            if lost := [name for name in lost if not name.startswith("networks ")]:
                self.say(
                    one_line(f"Warning: {change.name}: Docker did not store {', '.join(lost)}.")
                )

    def _remove_unused_files(self, listing: SwarmListing) -> None:
        """Remove old configs and secrets. The Swarm refuses if one is now in use again."""
        used = used_files(listing.services).union(self.kept_files)
        for kind, name in (each for each in self.plan.objects.other_versions if each not in used):
            try:
                self.target.run_docker(kind, "rm", "--", name)
                self.say(one_line(f"Removed the unused {kind} {name}."))
            except HostError as error:
                self.say(one_line(f"The unused {kind} {name} stays: {error.cause}"))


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
    stop = directory.command("ssh", node, "--", "docker", "stop", tasks[0].container_id[:12])
    title = f"a container on {node} has not stopped after {timeout_s:g} s"
    raise TimedOut(f"{one_line(title)}. Stop it, and run this again:\n  {one_line(stop)}")

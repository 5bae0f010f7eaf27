"""`deploy`: checks a stack, deploys it with Docker's client, and waits for the result.

It keeps no state of its own. Everything that a later run needs is in the Swarm: labels, constraints
and names. It plans under the lock, so that no other command changes what it has checked.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace

from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import Exit, HostError, Problem, RefusedError, SpecError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.progress import Done
from nodeagent.laptop.deploy import versions
from nodeagent.laptop.deploy.placement import Refusal
from nodeagent.laptop.deploy.rollout import ServiceOutcome, StackRollout, stalled_services
from nodeagent.laptop.deploy.stack import Stack
from nodeagent.laptop.deploy.target import DeployTarget
from nodeagent.laptop.deploy.versions import Version
from nodeagent.laptop.deploy.volume_plan import VolumePlan, VolumePlanner
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.laptop.services import find_manager
from nodeagent.laptop.ssh.cluster import RemoteCluster
from nodeagent.machine import polling
from nodeagent.machine.docker.cli import DockerCli, DockerRefuses
from nodeagent.machine.protocols import Clock
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared import service_state
from nodeagent.shared.maintenance_lock import describe_user
from nodeagent.shared.records.kv_keys import KvKeys, keys_of
from nodeagent.shared.records.volume_records import VolumeRestore
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes import problems, writers
from nodeagent.shared.volumes.judge import Change, judge_volumes
from nodeagent.shared.volumes.locations import Locations
from nodeagent.shared.volumes.locks import Claim, DataLock
from nodeagent.shared.volumes.mounts import has_data, is_concurrent, local_mounts

MAX_ATTEMPTS = 3  # the Swarm rejects an update if the service has changed since it was read
POLL_S = 1.0


@frozen_dataclass
class DeployRequest:
    stack: Stack
    command: Sequence[str]  # as it was typed, without --plan and --prune
    is_plan: bool
    is_pruning: bool
    timeout_s: float  # applies separately to the lock, to tasks that stop, and to the services
    explain: Callable[[str], None]  # prints what `diagnose` says about a service or a stack


class _TimedOut(RefusedError):
    exit_code = Exit.WAITING


def run(cluster: RemoteCluster, docker: DockerCli, request: DeployRequest) -> int:
    """Return Exit.OK when all services are up; raises SpecError, RefusedError and HostError."""
    server, listing = find_manager(cluster)
    target = DeployTarget(cluster, server, docker)
    return Deployment(request, target, cluster.directory, cluster.clock, cluster.say).run(listing)


@frozen_dataclass
class Deployment:
    """One run of the command."""

    request: DeployRequest
    target: DeployTarget
    directory: ClusterDirectory
    clock: Clock
    say: Callable[[str], None]

    def run(self, swarm: SwarmListing) -> int:
        if self.request.is_plan:
            self._preview(self._observe(swarm))
            return Exit.OK
        while True:
            with self._locked(swarm) as confirm_lock:
                planner = self._observe(self.target.read_swarm()[0])
                # The agents continue a move or a restore whose command was interrupted.
                running = list(filter(_ends_by_itself, planner.restores))
                if not running:
                    self._deploy(planner, confirm_lock)
                    return Exit.OK
            self._wait_for_restores(planner, running[0])

    @property
    def _stack(self) -> Stack:
        return self.request.stack

    @property
    def _services(self) -> list[SwarmService]:
        return list(self._stack.services.values())

    @property
    def _keys(self) -> KvKeys:
        return keys_of(self.directory.cluster_name())

    # -- Locking and observing

    @contextlib.contextmanager
    def _locked(self, swarm: SwarmListing) -> Iterator[Callable[[], None]]:
        """Hold the lock, and yield the function that confirms it.

        A stack without data can be deployed while Consul is down, since that may be the fix.
        """
        is_needed = self._has_data(swarm)
        consul = self.target.consul(is_patient=is_needed)
        lock = DataLock(consul, self._keys, self.clock, self._claim(swarm))
        confirm: Callable[[], None] = lock.confirm if is_needed else lambda: None
        with contextlib.ExitStack() as held:
            try:
                held.enter_context(lock.held(self.say, self.request.timeout_s))
            except HostError:
                if is_needed:
                    raise
                self.say("Continuing without a lock, because Consul does not answer.")
            yield confirm

    def _claim(self, swarm: SwarmListing) -> Claim:
        """Claim the volumes that may get a writer or a record; others can be shared with stacks."""
        labels = Locations(swarm, self._keys, {})
        volumes = set()
        for service in self._services:
            for mount in local_mounts(service):
                name = mount.source.rstrip("/")
                is_sole_writer = not (mount.is_read_only or is_concurrent(service))
                is_unrecorded = mount.kind == "volume" and not labels.is_recorded(name)
                if writers.is_data(name) and (is_sole_writer or is_unrecorded):
                    volumes |= {name, writers.directory_of(name, mount.driver_options, {})}
        name, owner = self._stack.name, describe_user(self.clock.now())
        return Claim(f"deploy {name}", owner, (name,), tuple(sorted(volumes)))

    def _has_data(self, swarm: SwarmListing) -> bool:
        present = [service for service in swarm.services if service.stack == self._stack.name]
        return any(map(has_data, (*self._services, *present)))

    def _observe(self, swarm: SwarmListing) -> VolumePlanner:
        target, request = self.target, self.request
        locations = Locations(swarm, self._keys, {})
        if self._has_data(swarm):
            locations = target.read_records(locations)
            locations = target.ask_nodes(locations, self._nodes_with_data(locations))
        return VolumePlanner(
            self._stack.name,
            self._services,
            locations,
            self.directory,
            request.command,
            request.is_pruning,
            target.unlisted(swarm.nodes),
        )

    def _nodes_with_data(self, locations: Locations) -> Sequence[SwarmNode]:
        """Return the nodes that have the stack's volumes; all of them if one has no record."""
        mounts = [each for service in self._services for each in local_mounts(service)]
        homes = [locations.nodes_of(mount.source.rstrip("/")) for mount in mounts]
        return [node for nodes in homes for node in nodes] if all(homes) else locations.swarm.nodes

    def _wait_for_restores(self, planner: VolumePlanner, first: VolumeRestore) -> None:
        """Return when none is running any more; raises RefusedError after the timeout."""
        work = f"{'move' if first.is_move else 'restore'} of {' and '.join(first.names)}"
        self.say(one_line(f"Waiting, because the {work} has not finished."))
        timeout_s = self.request.timeout_s
        for _ in polling.attempts(self.clock, interval_s=POLL_S, timeout_s=timeout_s):
            planner = replace(planner, locations=self.target.read_records(planner.locations))
            if not any(map(_ends_by_itself, planner.restores)):
                return
        raise self._refusal_error(planner.plan().refusals)

    # -- Planning

    def _preview(self, planner: VolumePlanner) -> None:
        plan, _, _ = self._plan(planner)
        present = planner.locations.swarm.by_name
        for service in self._services:
            action = "update" if service.name in present else "create"
            self.say(one_line(f"{service.name}: {action}, with the image {service.template.image}"))
        ending = [service.name for service in (*plan.removed, *plan.stopped)]
        self._say_conflicts(planner.locations, ending)
        self.say("Nothing was changed. To deploy, leave out --plan.")

    def _plan(self, planner: VolumePlanner) -> tuple[VolumePlan, list[Version], list[Version]]:
        """Print and return the plan, with the wanted and the existing configs and secrets."""
        stack, plan = self._stack, planner.plan()
        if errors := list(stack.two_writers(planner.locations.shared)):
            raise SpecError((*errors, *map(self._as_problem, plan.refusals)))
        if plan.refusals:
            raise self._refusal_error(plan.refusals)
        stored = self.target.read_stored_files()
        wanted, existing = versions.name_versions(stack, stored), stored.versions_of(stack.name)
        if stack.files.dropped:
            keys = ", ".join(sorted(stack.files.dropped))
            self.say(f"Ignoring keys that have no effect in a Swarm: {keys}.")
        for line in _describe_volumes(plan, planner.locations):
            self.say(one_line(line))
        for kind, name in wanted:
            if (kind, name) not in existing:
                self.say(f"The {kind} {name} is new.")
        if planner.left_over and not plan.removed:
            names = ", ".join(service.name for service in planner.left_over)
            self.say(one_line(f"Not in the file, and not removed without --prune: {names}."))
        return plan, wanted, existing

    def _as_problem(self, refusal: Refusal) -> Problem:
        return self._stack.problem(refusal.service, refusal.message, "")

    def _refusal_error(self, refusals: Sequence[Refusal]) -> RefusedError:
        lines = [f"stack {self._stack.name} was not changed:"]
        for refusal in refusals:
            lines.append(one_line(f"{self._as_problem(refusal)}."))
            lines += map(one_line, refusal.advice)
        return RefusedError("\n".join(lines))

    def _say_conflicts(self, locations: Locations, ending: Sequence[str] = ()) -> None:
        """Report the stack's services that already write to a volume together with another."""
        names = {each.name for each in locations.swarm.services if each.stack == self._stack.name}
        facts = judge_volumes(locations).values()
        for problem in problems.two_writers(locations, facts, str(self.directory.path)):
            involved = {problem.service, problem.other_service}
            if involved & names and involved.isdisjoint(ending):
                self.say(f"Warning: {problem.message}, which can destroy data. To see the fix:")
                self.say(f"  {self.directory.command('diagnose', problem.service)}")

    # -- Deploying

    def _deploy(self, planner: VolumePlanner, confirm_lock: Callable[[], None]) -> None:
        stack, before = self._stack, planner.locations.swarm
        plan, wanted, existing = self._plan(planner)
        confirm_lock()
        self._record_volumes(plan, planner.locations)
        self._stop_services(plan)
        if self._wait_until_stopped(plan, planner.locations):
            confirm_lock()
        for service in self._services:
            stack.add_to_spec(service, plan.additions[service.name])
        self._send_stack()
        self._replace_stalled_tasks(before)
        after = self._wait_until_up(before)
        used = versions.used_versions(after.services)
        self._remove([each for each in existing if each not in used and each not in wanted])
        self._say_conflicts(replace(planner.locations, swarm=after))
        for warning in plan.warnings:  # again, since the progress has filled the screen
            self.say(one_line(warning))
        self.say(Done(f"Stack {stack.name} is up."))

    def _record_volumes(self, plan: VolumePlan, locations: Locations) -> None:
        """Record the volumes' nodes. A record is removed only if no node has its volume."""
        commands = []
        for volume, node in plan.records.items():
            former = [each for each in locations.nodes_of(volume) if each != node]
            commands += [problems.label_command("rm", [volume], each) for each in former]
            commands.append(problems.label_command("add", [volume], node))
        if commands:
            self.target.run(" && ".join(commands))

    def _stop_services(self, plan: VolumePlan) -> None:
        """The deployment scales a stopped service up again, or creates it if it is global."""
        for service in plan.stopped:
            if service.is_replicated:
                self.target.run_docker("service", "scale", "--detach", f"{service.name}=0")
            else:
                self.target.run_docker("service", "rm", service.id)
        if plan.removed:
            self.target.run_docker("service", "rm", *(service.id for service in plan.removed))

    def _wait_until_stopped(self, plan: VolumePlan, locations: Locations) -> bool:
        """Wait until no earlier task writes to a volume that gets a new writer.

        Return whether there was one. It may also be from `docker stack rm`, which does not wait.
        """
        change, timeout_s, has_waited = Change(self._services), self.request.timeout_s, False
        for _ in polling.attempts(self.clock, interval_s=POLL_S, timeout_s=timeout_s):
            if plan.removed or plan.stopped or has_waited:
                locations = replace(locations, swarm=self.target.read_swarm()[0])
            facts = judge_volumes(locations, change)
            volumes = [facts[name] for name in plan.taken_over if name in facts]
            left = [(each, task) for each in volumes for task in each.stopping]
            if not left:
                return has_waited
            volume, task = left[0]
            if not has_waited:
                self.say(
                    one_line(f"Waiting for the container that writes to {volume.name} to stop.")
                )
            has_waited = True
        node = next(each.name for each in locations.swarm.nodes if each.id == task.node_id)
        stop = self.directory.command("ssh", node, "--", "docker", "stop", task.container_id[:12])
        title = f"a container on {node} still writes to {volume.name} after {timeout_s:g} s"
        raise _TimedOut(f"{one_line(title)}. Stop it, and deploy again:\n  {one_line(stop)}")

    def _send_stack(self) -> None:
        self.say(f"Deploying stack {self._stack.name} through {self.target.server.name}.")
        for attempt in range(1, MAX_ATTEMPTS + 1):
            try:
                warnings = self.target.deploy_stack(self._stack)
                break
            except DockerRefuses as error:
                if "out of sequence" in error.cause and attempt < MAX_ATTEMPTS:
                    continue
                advice = "Some services may have been updated. Fix the cause, and deploy again."
                if "only updates to Labels are allowed" in error.cause:
                    advice = "It has its own `name`, so it cannot change: remove that key."
                raise RefusedError(f"{one_line(str(error))}\n{advice}") from error
        # The client wraps its warnings, and repeats them for each service.
        for warning in dict.fromkeys(" ".join(each.split()) for each in warnings.split("\n\n")):
            if warning:
                self.say(one_line(f"Docker: {warning}"))

    def _replace_stalled_tasks(self, before: SwarmListing) -> None:
        if not any(task.state == "pending" for task in before.tasks):
            return
        after, _ = self.target.read_swarm()
        own = {service.name for service in self._services}
        for name in own.intersection(stalled_services(before, after)):
            self.target.run_docker("service", "update", "--detach", "--force", "--", name)

    def _remove(self, unused: Sequence[Version]) -> None:
        """Remove unused configs and secrets. The Swarm refuses if one is now in use again."""
        for kind, name in unused:
            try:
                self.target.run_docker(kind, "rm", "--", name)
                self.say(one_line(f"Removed the unused {kind} {name}."))
            except HostError as error:
                self.say(one_line(f"The unused {kind} {name} stays: {error.cause}"))

    # -- Waiting for the result

    def _wait_until_up(self, before: SwarmListing) -> SwarmListing:
        """Return the listing in which all services are up."""
        name, timeout_s = self._stack.name, self.request.timeout_s
        ended = {task.id for task in before.tasks if task.has_ended}
        rollout = StackRollout([service.name for service in self._services], ended, self.say)
        read = self.target.read_swarm
        for listing, states, waited_s in service_state.watch(read, self.clock, timeout_s):
            rollout.update(listing, states, waited_s)
            if not rollout.unfinished:
                return listing
            if rollout.failed:
                break
        self._explain(rollout.failed or rollout.unfinished)
        lines = [one_line(f"  {each.name}: {each.text}") for each in rollout.unfinished]
        if rollout.failed:
            raise RefusedError("\n".join([f"the deployment of {name} has failed:", *lines]))
        title = f"stack {name} is not up after {timeout_s:g} s; the Swarm keeps trying:"
        raise _TimedOut(
            "\n".join([title, *lines, "To wait longer, deploy again with --timeout S."])
        )

    def _explain(self, culprits: Sequence[ServiceOutcome]) -> None:
        with contextlib.suppress(HostError):
            self.request.explain(self._stack.name if culprits[1:] else culprits[0].name)
        for culprit in culprits:
            if culprit.task is None or not culprit.task.container_id:
                continue
            if lines := self.target.read_log(culprit.task.id):
                self.say(f"The last lines in the log of {culprit.name}:")
                self.say("\n".join(f"  {one_line(line[:500])}" for line in lines))


def _ends_by_itself(restore: VolumeRestore) -> bool:
    """Whether a restore needs nobody's decision. One that keeps failing does."""
    is_retried = restore.is_automatic and bool(restore.error)
    return restore.state != "waiting" and not is_retried


def _describe_volumes(plan: VolumePlan, locations: Locations) -> Iterator[str]:
    for volume, node in plan.records.items():
        if volume in plan.new_volumes:
            yield f"The new volume {volume} will be on {node.name}."
        else:
            yield f"The volume {volume} stays on {node.name}."
    for node in locations.swarm.nodes if plan.new_volumes else ():
        if node.state == "ready" and locations.reported_volumes(node) is None:
            yield f"Warning: it is not known which volumes {node.name} has."
    yield from plan.warnings
    for service in plan.stopped:
        yield f"{service.name}: stop first, so that its volume never has two writers"
    for service in plan.removed:
        yield f"{service.name}: remove, because it is not in the file"

"""`restart`: replaces the tasks of running services, and waits until the services are up.

Only the counter `ForceUpdate` and the order change, which `deploy` neither compares nor stores.
Unlike `deploy`, it cannot pin a service or name its volumes, so it refuses where that is needed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager

from nodeagent.core.advice import Fix, Line, Say, printable
from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.core.errors import HostError, RefusedError, UsageError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.progress import Done
from nodeagent.laptop.applications.selection import select
from nodeagent.laptop.deploy.apply.apply import explain_failures
from nodeagent.laptop.deploy.apply.handover import TimedOut
from nodeagent.laptop.deploy.apply.locked_changes import LockedChanges, locked
from nodeagent.laptop.deploy.apply.rollout import StackRollout
from nodeagent.laptop.deploy.complete.images import declared_volumes
from nodeagent.laptop.deploy.data.switches import lost_by_removal
from nodeagent.laptop.deploy.data.volume_plan import StackVolumePlanner
from nodeagent.laptop.deploy.on_node import ServiceRequest
from nodeagent.laptop.deploy.plan.update_order import Update, choose_orders
from nodeagent.laptop.deploy.target import DeployTarget
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.machine.docker.data_on_node import ImageRequest
from nodeagent.machine.docker.image_names import registry_of
from nodeagent.machine.docker.logins import read_logins
from nodeagent.machine.protocols import Clock
from nodeagent.machine.swarm.services import SwarmService, with_force_update
from nodeagent.shared import disruption, jobs, service_state
from nodeagent.shared.backups import holds
from nodeagent.shared.maintenance_lock import describe_user
from nodeagent.shared.records.kv_keys import KvKeys, keys_of
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes import data_risks, problems
from nodeagent.shared.volumes.judge import StackChange, judge_volumes, sharing_data
from nodeagent.shared.volumes.locations import Locations
from nodeagent.shared.volumes.locks import Claim
from nodeagent.shared.volumes.mounts import anonymous_mounts, has_data, is_disposable, local_mounts

_Refusal = Sequence[Line]  # the reason, and then the advice


def named_services(swarm: SwarmListing, words: Sequence[str]) -> list[SwarmService]:
    """Return the services of these names; raises UsageError.

    Names must not overlap: in `restart shop web`, the user may mean the cluster shop, or only the
    service web of the stack shop.
    """
    named_by: dict[str, str] = {}
    for word in dict.fromkeys(words):
        selection = select(swarm, word)
        for name in (each.name for each in selection.services if not each.is_one_off):
            if selection.task_prefix:
                raise UsageError(one_line(f"{word} is a task; restart takes its service, {name}"))
            if named_by.setdefault(name, word) != word:
                both = f"{named_by[name]} and {word} both mean {name}"
                raise UsageError(one_line(f"{both}: leave one of them out"))
    return [swarm.by_name[name] for name in named_by]


@frozen_dataclass(kw_only=True)
class Restart:
    """One run of the command. Its methods raise UsageError, RefusedError and HostError."""

    words: Sequence[str]  # the names, as they were typed
    target: DeployTarget
    directory: ClusterDirectory
    clock: Clock
    say: Say
    timeout_s: float  # applies separately to the lock, and to the services
    explain: Callable[[str], str]  # prints and returns the diagnosis of a service or a stack

    def preview(self, swarm: SwarmListing) -> None:
        services = self._plan(swarm)
        self.say(f"This would restart {_listed(services)}.")
        self._with_orders(services, swarm)
        self.say("Nothing was changed. To restart, leave out --plan.")

    def run(self, swarm: SwarmListing) -> None:
        claimed = named_services(swarm, self.words)
        with self._locked(claimed) as changes:
            swarm = self.target.read_swarm(*_stacks_of(claimed))[0]
            services = self._plan(swarm)
            is_claimed = set(_stacks_of(services)) <= set(_stacks_of(claimed))
            if not is_claimed or any(map(has_data, services)) > any(map(has_data, claimed)):
                raise RefusedError("the services have changed meanwhile: run this again")
            self.say(f"Restarting {_listed(services)}.")
            requests = [_request(each, swarm) for each in self._with_orders(services, swarm)]
            result = changes.send([], requests)
            if result.error:
                unsent = _listed(services[result.count :])
                raise HostError("restart", unsent, one_line(result.error))
            self._follow(services, swarm)
            self.say(Done(f"Restarted and up: {_listed(services)}."))

    @property
    def _keys(self) -> KvKeys:
        return keys_of(self.directory.cluster_name())

    def _command(self, name: str, *words: str) -> Fix:
        return Fix(shell_command("nodeagent", name, self.directory.path, *words))

    def _locked(self, services: Sequence[SwarmService]) -> AbstractContextManager[LockedChanges]:
        owner = describe_user(self.clock.now())
        return locked(
            self.target,
            self._keys,
            Claim(f"restart {' '.join(self.words)}", owner, _stacks_of(services)),
            clock=self.clock,
            say=self.say,
            timeout_s=self.timeout_s,
            has_data=any(map(has_data, services)),
        )

    # -- Planning

    def _plan(self, swarm: SwarmListing) -> list[SwarmService]:
        """Return the services to restart, and say which are left out."""
        services = []
        for service in named_services(swarm, self.words):
            if reason := _why_left_out(swarm, service, is_by_stack=service.stack in self.words):
                self.say(one_line(f"{service.name} is left out, because {reason}."))
            else:
                services.append(service)
        if not services:
            raise RefusedError(
                "there is nothing to restart. To start a service or to run a job, deploy its stack"
            )
        for check in (self._refuse_data, self._refuse_anonymous_data, self._refuse_other_image):
            for obstacle, *advice in check(services, swarm):
                lines = [f"nothing was restarted, because {obstacle!s}.", *advice]
                raise RefusedError([*map(printable, lines)])
        return services

    def _with_orders(self, services: Sequence[SwarmService], swarm: SwarmListing) -> list[Update]:
        """Let servers start first, and say which will be unavailable."""
        updates = [Update(each, each.spec, declared_volumes(each) or ()) for each in services]
        updates = choose_orders(updates, swarm, self.target)
        for update in (each for each in updates if each.outage):
            self.say(one_line(f"{update.present.name} is {update.outage}."))
        return updates

    def _refuse_data(
        self, services: Sequence[SwarmService], swarm: SwarmListing
    ) -> Iterator[_Refusal]:
        """Yield why a new task could start without its data, or beside another writer."""
        services = [each for each in services if has_data(each) or holds.is_held(each)]
        if not services:
            return
        locations = self.target.read_records(Locations(swarm, self._keys, {}))
        stacks = _stacks_of(services)
        if others := set(_stacks_of(sharing_data(locations, services))).difference(stacks):
            swarm = self.target.read_swarm(*stacks, *sorted(others))[0]
            locations = Locations(swarm, self._keys, locations.entries)
        for service in services:
            planner = StackVolumePlanner(
                service.stack or service.name, [service], locations, self.directory, ()
            )
            for refusal in planner.refuse_unfinished_restores():
                yield refusal.message, *refusal.advice
        found = problems.find_problems(locations, str(self.directory.path))
        for service in services:
            for reason in _risks_to_data(service, locations, found):
                yield reason, "To see the fix, run:", self._command("diagnose", service.name)

    def _refuse_anonymous_data(
        self, services: Sequence[SwarmService], swarm: SwarmListing
    ) -> Iterator[_Refusal]:
        """A new task gets empty anonymous volumes. `deploy` leaves a service none that is data."""
        services = list(filter(_may_have_anonymous_data, services))
        if not services:
            return
        listings = self.target.list_nodes(swarm.nodes)
        for service, path, _ in lost_by_removal(services, swarm.nodes, listings):
            yield (
                f"{service.name} has data in an anonymous volume at {path}, which it would lose",
                "Deploy its stack with nodeagent, which keeps that data. For other ways, run:",
                self._command("diagnose", service.name),
            )
        for service in services:
            for node in (each for each in swarm.nodes_of(service) if each.name not in listings):
                yield (
                    f"{node.name} cannot be asked whether {service.name} has anonymous volumes",
                    "Check that this node is up, and listed in machines.txt:",
                    self._command("status"),
                )

    def _refuse_other_image(
        self, services: Sequence[SwarmService], swarm: SwarmListing
    ) -> Iterator[_Refusal]:
        """Yield why a new task could run something else than the one that it replaces."""
        for service in (each for each in services if each.is_paused or each.is_updating):
            container = service.template.container
            if any(task.template.container != container for task in swarm.running_tasks(service)):
                yield (
                    f"the last update of {service.name} has not reached all of its tasks",
                    "Deploy its stack again, or roll it back. To see why, run:",
                    self._command("diagnose", service.name),
                )
        tagged = [each for each in services if "@" not in each.template.image]
        for service in self._with_moved_tag(tagged, swarm) if tagged else ():
            force = ("docker", "service", "update", "--force", service.name)
            yield (
                f"the image {service.template.image} of {service.name} has no digest, and a new "
                "task could get another image with that tag",
                "Deploy its stack, which decides on the image. To restart it anyway, run:",
                Fix(shell_command("nodeagent", "ssh", self.directory.path, "--", *force)),
            )

    def _with_moved_tag(
        self, services: Sequence[SwarmService], swarm: SwarmListing
    ) -> Iterator[SwarmService]:
        """A node pulls a tag whenever it starts a task, and otherwise uses its own image of it."""
        tags = {each.template.image for each in services}
        logins = read_logins(set(map(registry_of, tags)), self.say)
        answers = self.target.ask_registries({it: logins.get(registry_of(it), "") for it in tags})
        pulled = {tag for tag, answer in answers.items() if answer.digest}
        yield from (each for each in services if each.template.image in pulled)
        asked = {e.name: ImageRequest(e.template.image, compared_service=e.name) for e in services}
        nodes = list({node.id: node for e in services for node in swarm.nodes_of(e)}.values())
        requests = {node.name: asked for node in nodes}
        for answer in self.target.examine_images(nodes, requests, self.timeout_s).values():
            yield from (swarm.by_name[name] for name, it in answer.found.items() if it.is_retagged)

    # -- Waiting

    def _follow(self, services: Sequence[SwarmService], before: SwarmListing) -> None:
        """Return when all are up with new tasks. Otherwise print the cause, and raise."""
        old = {task.id for each in services for task in before.running_tasks(each)}
        ended = {task.id for task in before.tasks if task.has_ended}
        rollout = StackRollout([each.name for each in services], ended, self.say)
        stacks = _stacks_of(services)
        for listing, states, _ in service_state.watch(
            lambda: self.target.read_swarm(*stacks), self.clock, self.timeout_s
        ):
            rollout.update(listing, states, self.clock.monotonic())
            has_old = any(task.id in old and listing.is_running(task) for task in listing.tasks)
            if not (rollout.unfinished or has_old):
                return
            if rollout.failed:
                break
        culprits = rollout.failed or rollout.unfinished
        subject = stacks[0] if len(stacks) == 1 or not culprits else culprits[0].name
        explain_failures(culprits, subject, self.explain, self.target.read_log, self.say)
        lines = [one_line(f"  {each.name}: {each.text}") for each in rollout.unfinished]
        if rollout.failed:
            raise RefusedError(["the restart has failed:", *lines])
        title = f"the restart has not finished after {self.timeout_s:g} s; the Swarm keeps trying:"
        wait = self._command("diagnose", subject, "--wait")
        raise TimedOut([title, *lines, "To wait longer:", wait])


def _why_left_out(swarm: SwarmListing, service: SwarmService, *, is_by_stack: bool) -> str:
    if jobs.is_left_alone(swarm, service):
        return "it is a job, or has run once"
    if not (service.replicas or service.is_global or holds.is_held(service)):
        return "it has no replicas"
    is_worker = service.template.restart_condition == "on-failure"
    if is_by_stack and service_state.may_complete(service) and not is_worker:
        return "it may be meant to run once or periodically; name it to restart it anyway"
    return ""


def _risks_to_data(
    service: SwarmService, locations: Locations, found: Sequence[problems.DataProblem]
) -> Iterator[str]:
    name = service.name
    for problem in found:
        if name in (problem.service, problem.other_service) and problem.concerns_tasks:
            yield problem.message
    yield from (risk.message for risk in data_risks.find_risks([service], locations.shared))
    for volume in judge_volumes(locations, StackChange([service])).values():
        for conflict in volume.added_conflicts:
            yield f"{name} would write to {volume.name} beside {conflict.other}"
    if local_mounts(service, locations.shared) and _may_move(service, locations.swarm):
        yield f"{name} is not pinned, and could start on a node without its data"


def _may_move(service: SwarmService, swarm: SwarmListing) -> bool:
    """Whether a new task could start on a node on which the service has no container now."""
    if not disruption.may_leave_data(service, swarm.nodes):
        return False
    is_movable = any(e.service == service.name for e in disruption.find_local_data(swarm, {}))
    return is_movable or not swarm.running_tasks(service)


def _may_have_anonymous_data(service: SwarmService) -> bool:
    declared = declared_volumes(service)
    if declared is None:
        return not is_disposable(service)
    return bool(anonymous_mounts(service, declared))


def _request(update: Update, swarm: SwarmListing) -> ServiceRequest:
    """The counter has to differ from that of every task, even after a rollback by the Swarm."""
    service = update.present
    templates = [service.template, *(task.template for task in swarm.all_tasks_of(service))]
    spec = with_force_update(update.spec, max(each.force_update for each in templates) + 1)
    return ServiceRequest(service.name, spec, id=service.id, expected=service.spec)


def _stacks_of(services: Sequence[SwarmService]) -> tuple[str, ...]:
    return tuple(sorted({each.stack or each.name for each in services}))


def _listed(services: Sequence[SwarmService]) -> str:
    return one_line(", ".join(each.name for each in services))

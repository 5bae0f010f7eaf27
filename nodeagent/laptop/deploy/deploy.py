"""`deploy`: takes a stack's specs through the stages from complete to follow.

Everything that a later run needs is in the Swarm: labels, constraints, names and stored releases.
It plans under the lock, so that no other command changes what it has checked.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import field, replace
from functools import cached_property, partial
from pathlib import Path

from nodeagent.core.advice import Fix, Line, Say
from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.core.errors import RefusedError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.progress import Done
from nodeagent.laptop.deploy.apply.apply import Applier
from nodeagent.laptop.deploy.apply.failure import Failure
from nodeagent.laptop.deploy.apply.locked_changes import LockedChanges, locked
from nodeagent.laptop.deploy.apply.retirement import Retirement
from nodeagent.laptop.deploy.complete.completion import complete
from nodeagent.laptop.deploy.complete.image_lookup import ImageLookup
from nodeagent.laptop.deploy.data.directories import mounted_paths
from nodeagent.laptop.deploy.data.volume_plan import StackVolumePlanner
from nodeagent.laptop.deploy.observe import Observation, involves_data, may_be_unchanged, observe
from nodeagent.laptop.deploy.on_node import RegistryAnswer
from nodeagent.laptop.deploy.plan.plan import Plan, make_plan, volume_refusals
from nodeagent.laptop.deploy.plan.plan_output import address_lines, decisions, plan_lines
from nodeagent.laptop.deploy.plan.task_replacement import with_added_settings
from nodeagent.laptop.deploy.refusal import refusal_error
from nodeagent.laptop.deploy.releases import rollback
from nodeagent.laptop.deploy.releases.newer_commit import warn_of_newer_commit
from nodeagent.laptop.deploy.releases.origin import Origin
from nodeagent.laptop.deploy.releases.release_recorder import ReleaseRecorder, outcome_of
from nodeagent.laptop.deploy.releases.releases import UP, History, Release
from nodeagent.laptop.deploy.releases.take_back import TakeBack
from nodeagent.laptop.deploy.specs import StackSpecs
from nodeagent.laptop.deploy.target import DeployTarget
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.machine import polling
from nodeagent.machine.protocols import Clock
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.maintenance_lock import describe_user, user_and_host
from nodeagent.shared.records.kv_keys import KvKeys, keys_of
from nodeagent.shared.records.volume_records import VolumeRestore
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes import problems, writers
from nodeagent.shared.volumes.judge import judge_volumes
from nodeagent.shared.volumes.locations import Locations
from nodeagent.shared.volumes.locks import ANY_NEW_PATH, Claim
from nodeagent.shared.volumes.mounts import has_data, is_concurrent, local_mounts

POLL_S = 1.0


@frozen_dataclass
class DeployRequest:
    stack: StackSpecs
    command: Sequence[str]  # as it was typed, without --plan
    is_pruning: bool
    timeout_s: float  # applies separately to the lock, to tasks that stop, and to the services
    explain: Callable[[str], str]  # prints and returns the diagnosis of a service or a stack
    logins: Mapping[str, str] = field(default_factory=dict, repr=False)  # by the registry
    former_name: str = ""  # that the stack has if COMPOSE_PROJECT_NAME is ignored, as in 0.5.0
    switching: Collection[
        str
    ] = ()  # the services that may start on other data, by their full names
    rollback_to: Release | None = None  # the release that the stack's specs are from
    origin: Origin = field(default_factory=Origin)  # of the files; a rollback has its release's
    checkout: Path | None = None  # in which git is asked about commits
    answers: Mapping[str, RegistryAnswer] = field(default_factory=dict)  # known already, by image


@frozen_dataclass
class Deployment:
    """One run of the command. Its methods raise SpecError, RefusedError and HostError."""

    request: DeployRequest
    target: DeployTarget
    directory: ClusterDirectory
    clock: Clock
    say: Say

    def plan(self, swarm: SwarmListing) -> Plan:
        """Return the plan, without the lock and without changing anything."""
        stack = self._complete(swarm)
        return self._plan(stack, self._observe(stack, swarm))

    def preview(self, swarm: SwarmListing) -> None:
        plan = self.plan(swarm)
        self._print(plan)
        self.warn_of_conflicts(plan)
        self.say(f"Nothing was changed. To {self._verb}, leave out --plan.")

    def warn_of_conflicts(self, plan: Plan) -> None:
        ending = [service.name for service in (*plan.volumes.removed, *plan.volumes.stopped)]
        self._say_conflicts(plan.seen.locations, ending)

    def report_if_up(self, swarm: SwarmListing, listed_at: float) -> bool:
        """Report success if `run` would neither change anything nor wait; else return False.

        That needs no lock. If another command has it, then the Swarm, the stored release or the
        record of a restore shows its work, or else this command has come before it.
        """
        stack = self._complete(swarm)
        if not may_be_unchanged(stack, swarm, self._images.find(swarm)):
            return False
        try:
            plan = self._plan(stack, self._observe(stack, swarm))
        except RefusedError:  # the other command may be the cause
            return False
        changes = LockedChanges(self.target, self._keys, _refuse_change)
        recorder = self._recorder(changes)
        history, progress = recorder.read(), list[Line]()
        applier = replace(self._applier(plan, history, changes), say=progress.append)
        if not (recorder.has_nothing_to_store(plan, history) and applier.is_done(swarm, listed_at)):
            return False
        self._print(plan, history)
        for line in progress:
            self.say(line)
        self._say_success(plan, plan.seen.swarm)
        return True

    def run(self, swarm: SwarmListing, confirm: Callable[[str], None] | None = None) -> None:
        """Return when all services are up. With `confirm`, only the confirmed plan is applied."""
        confirmed = None
        if confirm:
            confirmed = self.plan(swarm)
            self._print(confirmed)
            confirm(f"{self._verb.capitalize()} stack {self._stack.name}?")
        while True:
            claimed = self._complete(swarm)  # before the lock, since a node may have to pull
            with self._locked(claimed, swarm) as changes:
                swarm = self.target.read_swarm(self._stack.name)[0]
                stack = self._complete(swarm)
                if not _volume_names(stack) <= _volume_names(claimed):
                    continue
                seen = self._observe(stack, swarm)
                planner = self._planner(stack, seen)
                # The agents continue a move or a restore whose command was interrupted.
                running = list(filter(_ends_by_itself, planner.restores))
                if not running:
                    self._deploy(self._plan(stack, seen), confirmed, changes)
                    return
            self._wait_for_restores(stack, planner, running[0])

    @property
    def _verb(self) -> str:
        return "roll back" if self.request.rollback_to else "deploy"

    @property
    def _stack(self) -> StackSpecs:
        return self.request.stack

    @cached_property
    def _images(self) -> ImageLookup:
        request = self.request
        return ImageLookup(
            stack=request.stack,
            logins=request.logins,
            target=self.target,
            keys=self._keys,
            say=self.say,
            timeout_s=request.timeout_s,
            answers=dict(request.answers),
            is_rollback=request.rollback_to is not None,
        )

    @property
    def _keys(self) -> KvKeys:
        return keys_of(self.directory.cluster_name())

    # -- Completing, locking and observing

    def _complete(self, swarm: SwarmListing) -> StackSpecs:
        self._refuse_other_name(swarm)
        is_rollback = self.request.rollback_to is not None
        chosen, command = self._images.find(swarm), self.request.command
        return complete(self._stack, chosen, swarm, command, is_rollback=is_rollback)

    def _locked(
        self, stack: StackSpecs, swarm: SwarmListing
    ) -> contextlib.AbstractContextManager[LockedChanges]:
        return locked(
            self.target,
            self._keys,
            self._claim(stack, swarm),
            clock=self.clock,
            say=self.say,
            timeout_s=self.request.timeout_s,
            has_data=involves_data(stack, swarm),
        )

    def _claim(self, stack: StackSpecs, swarm: SwarmListing) -> Claim:
        """Claim the volumes that may get a writer or a record; others can be shared with stacks."""
        labels = Locations(swarm, self._keys, {})
        volumes = set()
        # If the release is taken back, a pruned service writes to its volumes again.
        present_services = [each for each in swarm.services if each.stack == stack.name]
        pruned = [each for each in present_services if each.name not in stack.by_name]
        for service in (*(e.service for e in stack.services), *pruned * self.request.is_pruning):
            for mount in local_mounts(service):
                name = mount.data_name
                is_sole_writer = not (mount.is_read_only or is_concurrent(service))
                is_unrecorded = not labels.is_recorded(name)
                if writers.is_data(name) and (is_sole_writer or is_unrecorded):
                    volumes |= {name, writers.directory_of(name, mount.driver_options, {})}
            present = swarm.by_name.get(service.name)
            if _written_paths(service) - (_written_paths(present) if present else set()):
                volumes.add(ANY_NEW_PATH)
        name, owner = self._stack.name, describe_user(self.clock.now())
        command = "rollback" if self.request.rollback_to else "deploy"
        return Claim(f"{command} {name}", owner, (name,), tuple(sorted(volumes)))

    def _observe(self, stack: StackSpecs, swarm: SwarmListing) -> Observation:
        chosen = self._images.find(swarm)
        return observe(stack, swarm, self.target, self._keys, chosen, self.request.logins)

    def _wait_for_restores(
        self, stack: StackSpecs, planner: StackVolumePlanner, first: VolumeRestore
    ) -> None:
        """Return when none is running any more; raises RefusedError after the timeout."""
        work = f"{'move' if first.is_move else 'restore'} of {' and '.join(first.names)}"
        self.say(one_line(f"Waiting, because the {work} has not finished."))
        timeout_s = self.request.timeout_s
        for _ in polling.attempts(self.clock, interval_s=POLL_S, timeout_s=timeout_s):
            planner = replace(planner, locations=self.target.read_records(planner.locations))
            if not any(map(_ends_by_itself, planner.restores)):
                return
        raise refusal_error(stack.name, volume_refusals(stack, planner.plan()))

    # -- Planning

    def _planner(self, stack: StackSpecs, seen: Observation) -> StackVolumePlanner:
        return StackVolumePlanner(
            stack=stack.name,
            services=[each.service for each in stack.services],
            locations=seen.locations,
            directory=self.directory,
            command=self.request.command,
            is_pruning=self.request.is_pruning,
            is_rollback=self.request.rollback_to is not None,
            switching=self.request.switching,
            inactive=stack.inactive_services,
            required_paths={path for each in stack.services for path in each.required_paths},
            unlisted=seen.unlisted,
            listings=seen.listings,
            images=seen.images,
        )

    def _plan(self, stack: StackSpecs, seen: Observation) -> Plan:
        plan = make_plan(stack, seen, self._planner(stack, seen))
        release = self.request.rollback_to
        refusals = (
            [*rollback.refuse_empty_volumes(release, plan, self.directory)] if release else []
        )
        if refusals:
            raise refusal_error(stack.name, refusals)
        plan = with_added_settings(plan, self._images, self.target)
        if release is None:
            newer = warn_of_newer_commit(plan, self.request.origin, self.request.checkout)
            plan = replace(plan, warnings=[*plan.warnings, *newer])
        return plan

    def _refuse_other_name(self, swarm: SwarmListing) -> None:
        """Under another name, the stack would start with empty volumes, or replace another."""
        name, former = self._stack.name, self.request.former_name
        stacks = {service.stack for service in swarm.services}
        if former and former in stacks:
            command = shell_command(*self.request.command)
            raise RefusedError(
                [
                    f"COMPOSE_PROJECT_NAME names the stack {name}, but these files may be those of "
                    f"the running stack {former}.\nTo update that stack:",
                    Fix(f"{command} --name {former}"),
                    f"To deploy the stack {name} instead:",
                    Fix(f"{command} --name {name}"),
                ]
            )

    def _print(self, plan: Plan, history: History | None = None) -> None:
        """With the history, leave out the unchanged services and the known notices."""
        for line in plan_lines(plan, history.has_printed if history else None):
            self.say(line)
        if history and plan.changes_nothing:
            self.say("No service changes.")

    def _say_conflicts(self, locations: Locations, ending: Sequence[str] = ()) -> None:
        """Report the stack's services that already write to a volume together with another."""
        names = {each.name for each in locations.swarm.services if each.stack == self._stack.name}
        facts = judge_volumes(locations).values()
        for problem in problems.two_writers(locations, facts, str(self.directory.path)):
            involved = {problem.service, problem.other_service}
            if involved & names and involved.isdisjoint(ending):
                self.say(f"Warning: {problem.message}, which can destroy data. To see the fix:")
                diagnose = shell_command(
                    "nodeagent", "diagnose", self.directory.path, problem.service
                )
                self.say(Fix(diagnose))

    # -- Deploying

    def _deploy(self, plan: Plan, confirmed: Plan | None, changes: LockedChanges) -> None:
        recorder = self._recorder(changes)
        history = recorder.read()
        if confirmed is None:
            self._print(plan, history)
        elif decisions(plan) != decisions(confirmed):
            raise RefusedError(
                "the stack has changed meanwhile, so nothing was done: run this again"
            )
        history = recorder.store(plan, history, self.request.rollback_to)
        applier = self._applier(plan, history, changes)
        try:
            after = self._apply(applier, history)
        except RefusedError as error:
            is_rollback = self.request.rollback_to is not None
            failure = Failure(error, applier, recorder, history, is_rollback)
            raise failure.end(partial(self._take_back, changes=changes)) from None
        changes.confirm_lock()  # otherwise another command may be replacing this release
        recorder.set_result(history, UP, outcome_of(plan, history, after))
        self._say_success(plan, after)

    def _recorder(self, changes: LockedChanges) -> ReleaseRecorder:
        release = self.request.rollback_to
        origin = release.origin if release else self.request.origin
        origin = replace(origin, deployer=user_and_host())
        return ReleaseRecorder(self._stack.name, self.target, changes, self.say, origin)

    def _say_success(self, plan: Plan, after: SwarmListing) -> None:
        self._say_conflicts(replace(plan.seen.locations, swarm=after))
        for warning in plan.volumes.warnings:  # again, since the progress has filled the screen
            self.say(one_line(warning))
        for line in address_lines(plan, after, self.target.address_of):
            self.say(line)
        self.say(Done(f"Stack {self._stack.name} is up."))

    def _apply(self, applier: Applier, history: History) -> SwarmListing:
        if self.request.rollback_to:
            # The others are sent or removed, which a changed spec or id would prevent.
            plan = applier.plan
            left_alone = history.service_names.intersection(plan.stack.inactive_services)
            replace(applier.retirement, names=left_alone).retire_idle(plan.seen.swarm)
        return applier.run()

    def _applier(self, plan: Plan, history: History, changes: LockedChanges) -> Applier:
        names = {*history.service_names, *plan.stack.by_name}
        return Applier(
            plan=plan,
            target=self.target,
            changes=changes,
            directory=self.directory,
            clock=self.clock,
            say=self.say,
            timeout_s=self.request.timeout_s,
            explain=self.request.explain,
            retirement=Retirement(names, self.target, changes),
            kept_files=history.files,
            is_taken_back=history.fallback is not None and not self.request.rollback_to,
        )

    def _take_back(self, take_back: TakeBack, changes: LockedChanges) -> None:
        """Deploy the earlier release under the same lock, so that no colleague's is undone."""
        swarm, release = self.target.read_swarm(self._stack.name)[0], take_back.release
        assert release is not None
        specs = take_back.specs(swarm)
        if not specs.services:
            return
        request = replace(self.request, stack=specs, rollback_to=release, is_pruning=True)
        back = replace(self, request=replace(request, switching=(), former_name=""))
        stack = back._complete(swarm)
        plan = back._plan(stack, back._observe(stack, swarm))
        if plan.changes_nothing:
            return
        self.say(f"The deployment has failed. Returning to release {release.number}.")
        for warning in rollback.returned_secrets([it.service for it in stack.services], swarm):
            self.say(one_line(warning))
        back._apply(back._applier(plan, take_back.history, changes), take_back.history)


def _written_paths(service: SwarmService) -> set[str]:
    paths = {path for path, mount in mounted_paths(service) if not mount.is_read_only}
    return paths if has_data(service) and (service.replicas or service.is_global) else set()


def _refuse_change() -> None:
    raise AssertionError("a change needs the lock")


def _volume_names(stack: StackSpecs) -> set[str]:
    return {mount.data_name for each in stack.services for mount in local_mounts(each.service)}


def _ends_by_itself(restore: VolumeRestore) -> bool:
    """Whether a restore needs nobody's decision. One that keeps failing does."""
    is_retried = restore.is_automatic and bool(restore.error)
    return restore.state != "waiting" and not is_retried

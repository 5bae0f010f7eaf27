"""`undeploy`: removes a stack, and on request its volumes, after their last backup.

It keeps no state of its own. The stored releases are removed last, so a command that was
interrupted finds the same volumes when it is run again.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from functools import partial
from itertools import groupby
from typing import TYPE_CHECKING, NoReturn

from nodeagent.core.advice import Fix, Line, Say, printable
from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.core.errors import HostError, RefusedError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.progress import Done
from nodeagent.laptop.deploy.apply.handover import live_tasks, wait_until_stopped
from nodeagent.laptop.deploy.apply.locked_changes import LockedChanges
from nodeagent.laptop.deploy.data.switches import lost_by_removal
from nodeagent.laptop.deploy.data.volume_plan import StackVolumePlanner
from nodeagent.laptop.deploy.observe import Observation, observe_services
from nodeagent.laptop.deploy.plan.removal_plan import Removal, StackObject, plan_removal
from nodeagent.laptop.deploy.refusal import unknown_stack_error
from nodeagent.laptop.deploy.releases import releases
from nodeagent.laptop.deploy.releases.releases import History
from nodeagent.laptop.deploy.target import DeployTarget
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.machine import polling
from nodeagent.machine.protocols import Clock
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import STACK_LABEL, SwarmTask
from nodeagent.shared.backups.backup_volumes import mounts, named_volumes
from nodeagent.shared.maintenance_lock import describe_user
from nodeagent.shared.records.kv_keys import KvKeys, keys_of
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes.locations import Locations
from nodeagent.shared.volumes.locks import Claim, DataLock
from nodeagent.shared.volumes.node_paths import bind_sources
from nodeagent.shared.volumes.problems import command_to_remove_copy

if TYPE_CHECKING:
    from nodeagent.shared.reports.backup_list import BackupListing

TIMEOUT_S = 600.0  # for the lock, and for containers to stop
IN_USE_TIMEOUT_S = 30.0  # for the Swarm to remove the tasks and containers that have stopped


@frozen_dataclass
class _Survey:
    seen: Observation
    history: History
    removal: Removal
    has_storage: bool


@frozen_dataclass
class Undeployment:
    """One run of the command. Its methods raise UsageError, RefusedError and HostError."""

    stack: str
    with_volumes: bool
    target: DeployTarget
    directory: ClusterDirectory
    clock: Clock
    say: Say

    def preview(self, swarm: SwarmListing) -> None:
        self._print(self._survey(swarm))
        self.say("Nothing was changed. To remove the stack, leave out --plan.")

    def run(self, swarm: SwarmListing, confirm: Callable[[str], None]) -> None:
        confirmed = self._survey(swarm)
        self._print(confirmed)
        count = len({each.name for each in confirmed.removal.removed_volumes})
        volumes = f", and the data in {count} volume{'s' * (count > 1)}" * bool(count)
        confirm(f"Remove stack {self.stack}{volumes}?")
        names = tuple(sorted({each.name for each in confirmed.removal.volumes}))
        claim = Claim(
            f"undeploy {self.stack}", describe_user(self.clock.now()), (self.stack,), names
        )
        lock = DataLock(self.target.consul(is_patient=True), self._keys, self.clock, claim)
        with lock.held(self.say, TIMEOUT_S):
            survey = self._survey(self.target.read_swarm(self.stack)[0])
            if not set(survey.removal.lines()) <= set(confirmed.removal.lines()):
                raise RefusedError(
                    "the stack has changed meanwhile, so nothing was removed: run this again"
                )
            self._remove(survey, lock.confirm)

    @property
    def _keys(self) -> KvKeys:
        return keys_of(self.directory.cluster_name())

    # -- Planning

    def _survey(self, swarm: SwarmListing) -> _Survey:
        target = self.target
        locations = target.read_records(Locations(swarm, self._keys, {}))
        seen = replace(observe_services(self.stack, swarm, target), locations=locations)
        history = History.parse(self.stack, target.read_releases(self.stack))
        mounts = [mount for each in swarm.services for mount in each.template.mounts]
        nodes = target.list_nodes(swarm.nodes, (), bind_sources(it.source for it in mounts))
        removal = plan_removal(seen, nodes, history, with_volumes=self.with_volumes)
        if removal.is_empty:
            raise unknown_stack_error(self.stack, swarm)
        planner = StackVolumePlanner(self.stack, removal.services, locations, self.directory, ())
        for refusal in planner.refuse_unfinished_restores():
            self._refuse(refusal.message, *refusal.advice)
        for service, path, stopped in lost_by_removal(removal.services, swarm.nodes, nodes):
            self._refuse(*planner.advice.lost_by_removal(service, path, stopped))
        if self.with_volumes:
            self._refuse_unreachable_volumes(locations, removal, history)
        has_repositories = any(
            key.startswith(self._keys.repository("")) for key in locations.entries
        )
        has_storage = has_repositories or bool(self.directory.storage_address())
        if has_storage:
            self._refuse_stray_copies(locations, removal)
        return _Survey(seen, history, removal, has_storage)

    def _refuse(self, reason: Line, *advice: Line) -> NoReturn:
        lines = [f"stack {self.stack} was not removed, because {reason!s}.", *advice]
        raise RefusedError([*map(printable, lines)])

    def _refuse_unreachable_volumes(
        self, locations: Locations, removal: Removal, history: History
    ) -> None:
        latest = history.current.content.swarm_services if history.current else []
        for name in (name for each in (*removal.services, *latest) for name in named_volumes(each)):
            for node in (each for each in locations.nodes_of(name) if each.name in removal.unasked):
                keep = shell_command("nodeagent", "undeploy", self.directory.path, self.stack)
                problem = (
                    f"stack {self.stack} was not removed, because its volume {name} is on "
                    f"{node.name}, which cannot be reached. Start that node, or keep the volumes:"
                )
                raise RefusedError([problem, Fix(keep)])

    def _refuse_stray_copies(self, locations: Locations, removal: Removal) -> None:
        """Such a copy cannot get its last backup, and the next deployment would take it as live."""
        strays = [
            each
            for each in removal.removed_volumes
            if each.needs_backup and each.node in (n.name for n in locations.strays_of(each.name))
        ]
        if strays:
            ssh = partial(shell_command, "nodeagent", "ssh", self.directory.path)
            self._refuse(
                f"{strays[0].node} has a stray copy of {strays[0].name}, which is not backed up",
                "Copy any files that you need from it, and then remove it:",
                *(
                    Fix(ssh(each.node, "--", "sh", "-c", command_to_remove_copy(each.name)))
                    for each in strays
                ),
            )

    def _print(self, survey: _Survey) -> None:
        for line in survey.removal.lines():
            self.say(line)
        removed = [each for each in survey.removal.removed_volumes if not each.is_old_copy]
        if survey.has_storage and any(each.needs_backup for each in removed):
            self.say("The volumes are backed up after the services have stopped.")
        if lost := {
            each.name for each in removed if not (each.needs_backup and survey.has_storage)
        }:
            reason = "" if survey.has_storage else ", because the cluster has no backup storage"
            self.say(
                one_line(f"Warning: no last backup is made of {', '.join(sorted(lost))}{reason}.")
            )

    # -- Removing

    def _remove(self, survey: _Survey, confirm_lock: Callable[[], None]) -> None:
        removal, target = survey.removal, self.target
        changes = LockedChanges(target, self._keys, confirm_lock)
        saved = [
            each for each in removal.removed_volumes if each.needs_backup and survey.has_storage
        ]
        stored = list(removal.releases)
        if removal.services:
            stored += self._store_services(survey, changes)
            if saved:
                self._back_up_services()
            self.say(f"Removing the services of stack {self.stack}.")
        changes.remove_services(removal.services, whole_stack=self.stack)
        find = partial(self._own_tasks, {service.id for service in removal.services})
        read = partial(target.read_swarm, self.stack)
        wait_until_stopped(find, read, self.directory, self.clock, self.say, TIMEOUT_S)
        if saved:
            self._back_up_volumes(saved)
        removed = [e for e in (*removal.removed_volumes, *removal.objects) if not e.stays_because]
        for (kind, name), group in groupby(removed, lambda each: (each.kind, each.node)):
            self._remove_objects(changes, kind, list(group), survey.seen.swarm.ready_node(name))
        changes.remove("config", stored)
        self._report(survey, saved)

    def _own_tasks(self, service_ids: Collection[str], swarm: SwarmListing) -> list[SwarmTask]:
        """After an interruption, only their label shows that tasks are this stack's."""
        return [
            task
            for task in live_tasks(swarm)
            if task.service_id in service_ids or task.template.labels.get(STACK_LABEL) == self.stack
        ]

    def _store_services(self, survey: _Survey, changes: LockedChanges) -> list[str]:
        """Store the services as a release, since only they show which volumes are external."""
        content = releases.running_content(self.stack, survey.seen)
        requests = survey.history.additions(
            [(content, releases.UNFINISHED)] * releases.fits(content)
        )
        if error := changes.send(requests, []).error:
            raise HostError("store a release of", self.stack, error)
        return [request.name for request in requests]

    def _back_up_services(self) -> None:
        """A restore creates the services from the last cluster backup that has them."""
        self.say("Backing up the cluster, with the stack's services and secrets.")
        before, after, _ = self.target.back_up()
        if not {each.name for each in after.backups} - {each.name for each in before.backups}:
            backup = shell_command("nodeagent", "backup", self.directory.path, "--now")
            raise RefusedError(
                ["the backup has failed, so nothing was removed. To see why:", Fix(backup)]
            )

    def _back_up_volumes(self, volumes: Sequence[StackObject]) -> None:
        """Raise RefusedError unless each has a new backup. Other volumes' failures do not count."""
        self.say("Backing up the volumes.")
        stopped_at = self.target.read_swarm(self.stack)[1]
        before, after, has_succeeded = self.target.back_up()
        since = 0.0 if has_succeeded else stopped_at
        missing = [
            each
            for each in volumes
            if _taken_at(after, each) <= max(_taken_at(before, each), since)
        ]
        if missing:
            undeploy = shell_command(
                "nodeagent", "undeploy", self.directory.path, self.stack, "--volumes"
            )
            lines: list[Line] = [
                f"no volume was removed, because there is no new backup of the {missing[0]}.",
                "The services are removed. To see the backups' errors, and to continue:",
                Fix(shell_command("nodeagent", "backup", self.directory.path)),
                Fix(undeploy),
                "Or, to give up the data that has no backup, first run:",
                *(Fix(self._removal_command(each)) for each in missing),
            ]
            raise RefusedError([*map(printable, lines)])

    def _removal_command(self, each: StackObject) -> str:
        words = ("--", "docker", each.kind, "rm", each.name)
        return shell_command(
            "nodeagent", "ssh", self.directory.path, *filter(None, [each.node]), *words
        )

    def _remove_objects(
        self,
        changes: LockedChanges,
        kind: str,
        objects: Sequence[StackObject],
        node: SwarmNode | None,
    ) -> None:
        """Each of them may still be in use for a while."""
        left, progress_s = {each.name: each for each in objects}, self.clock.monotonic()

        def report(name: str) -> None:
            nonlocal progress_s
            progress_s = self.clock.monotonic()
            self.say(one_line(f"Removed the {left.pop(name)}."))

        for _ in polling.attempts(self.clock, interval_s=polling.backoff_s):
            try:
                changes.remove(kind, list(left), node, report)
            except HostError as error:
                if self.clock.monotonic() - progress_s < IN_USE_TIMEOUT_S:
                    continue
                title = f"the {next(iter(left.values()))} could not be removed: {error.cause}"
                raise RefusedError(f"{one_line(title)}. Fix that, and run this again.") from None
            return

    def _report(self, survey: _Survey, saved: Sequence[StackObject]) -> None:
        removal = survey.removal
        if staying := [each for each in removal.volumes if each.stays_because]:
            self.say("These volumes stay:")
            self.say("\n".join(one_line(f"  {each.name} on {each.node}") for each in staying))
        if saved and (removal.services or removal.releases):
            self.say("To restore the stack and its data:")
            self.say(Fix(shell_command("nodeagent", "restore", self.directory.path, self.stack)))
            self._say_volume_restores(_unmounted(saved, survey))
        elif saved:
            self.say("To restore the data:")
            self._say_volume_restores(saved)
        self.say(Done(f"Stack {self.stack} is removed."))

    def _say_volume_restores(self, volumes: Sequence[StackObject]) -> None:
        for volume in volumes:
            has_copies = sum(each.name == volume.name for each in volumes) > 1
            options = ("--from", volume.node, "--node", volume.node) if has_copies else ()
            restore = shell_command(
                "nodeagent", "restore", self.directory.path, f"volume/{volume.name}", *options
            )
            self.say(Fix(restore))


def _unmounted(volumes: Sequence[StackObject], survey: _Survey) -> list[StackObject]:
    """Return the volumes that a restore of the stack omits, because none of its services has them.

    After an interruption, the last release has the services that were removed.
    """
    current = survey.history.current
    services = survey.removal.services or (current.content.swarm_services if current else ())
    return [each for each in volumes if not any(mounts(user, each.name) for user in services)]


def _taken_at(listing: BackupListing, volume: StackObject) -> float:
    """Return the time of a volume's last backup; 0 if it has none, or the last attempt failed."""
    for each in listing.stored_volumes:
        if (each.name, each.node) == (volume.name, volume.node) and not each.is_lost:
            return 0.0 if each.problems else each.taken_at
    return 0.0

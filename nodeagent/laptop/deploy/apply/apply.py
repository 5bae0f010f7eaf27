"""The sixth stage of `deploy`: sends a plan's changes in their order, and waits for the result.

A service is sent when those that it depends on are ready, together with all others that are.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial

from nodeagent.core.advice import Say
from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import HostError, RefusedError
from nodeagent.core.redaction import redact
from nodeagent.laptop.deploy.apply.handover import OUT_OF_SEQUENCE, RETRY_S, Handover, TimedOut
from nodeagent.laptop.deploy.apply.locked_changes import LockedChanges
from nodeagent.laptop.deploy.apply.retirement import Retirement
from nodeagent.laptop.deploy.apply.rollout import EXITED, SETTLING, ServiceOutcome, StackRollout
from nodeagent.laptop.deploy.on_node import ObjectRequest, ServiceRequest
from nodeagent.laptop.deploy.plan.object_plan import FileId, used_files
from nodeagent.laptop.deploy.plan.plan import Plan
from nodeagent.laptop.deploy.plan.service_plan import ServiceChange
from nodeagent.laptop.deploy.target import DeployTarget
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.machine import polling
from nodeagent.machine.protocols import Clock
from nodeagent.shared import jobs, service_state
from nodeagent.shared.swarm_listing import SwarmListing

PRINTED_LOG_LINES = 10
#: The Swarm has changed the service's version meanwhile, or has yet to release a port.
_TRANSIENT_REFUSALS = (OUT_OF_SEQUENCE, "is already in use")


@dataclass
class Applier:
    """Applies one plan, while the lock is held."""

    plan: Plan
    target: DeployTarget
    changes: LockedChanges
    directory: ClusterDirectory
    clock: Clock
    say: Say
    timeout_s: float  # applies separately to tasks that stop, and to each group of services
    explain: Callable[[str], str]  # prints and returns the diagnosis of a service or a stack
    retirement: Retirement
    kept_files: Collection[FileId] = ()  # the configs and secrets of stored releases
    is_taken_back: bool = False  # if it fails, so that nothing more is sent after a failure
    failed: Collection[str] = ()  # the services, after `run` has raised
    _unsent: list[ServiceChange] = field(default_factory=list)

    @property
    def sent(self) -> set[str]:
        """The services that have the plan's definition by now."""
        return {each.name for each in self.plan.services} - {each.name for each in self._unsent}

    def run(self) -> SwarmListing:
        """Return the listing in which all services are up; raises RefusedError and HostError."""
        try:
            listing = self._send_and_follow(self._begin())
        except RefusedError:
            with contextlib.suppress(HostError, RefusedError):  # the agents retire them otherwise
                self.retirement.retire_idle(self._read_swarm()[0])
            raise
        self.retirement.retire_idle(listing)
        self._remove_unused_files(listing)
        return listing

    def is_done(self, swarm: SwarmListing, listed_at: float) -> bool:
        """Whether `run` would neither change anything nor wait. This only judges the listing."""
        is_tidy = not (self.retirement.idle(swarm) or self._unused_files(swarm))
        if not (self.plan.changes_nothing and is_tidy):
            return False
        _, states, _ = next(service_state.watch(lambda: (swarm, listed_at), self.clock, 0))
        rollout = self._new_rollout()
        rollout.update(swarm, states, self.clock.monotonic())
        return not rollout.unfinished

    def _read_swarm(self) -> tuple[SwarmListing, float]:
        return self.target.read_swarm(*self.plan.seen.about)

    def _send_and_follow(self, rollout: StackRollout) -> SwarmListing:
        while True:
            while ready := self._ready(rollout):
                self._send_services(ready, rollout)
            self._make_room_unless_awaiting_job(rollout)
            listing = self._follow(rollout)
            if not (self._unsent or rollout.unfinished):
                return listing

    def _begin(self) -> StackRollout:
        """Make the changes that affect no running task."""
        plan = self.plan
        self._unsent = [each for each in plan.services if each.action != "unchanged"]
        self._send(plan.objects.requests, [])
        self._handover.prepare_nodes()
        return self._new_rollout()

    def _new_rollout(self) -> StackRollout:
        plan = self.plan
        ended = {task.id for task in plan.seen.swarm.tasks if task.has_ended}
        return StackRollout(
            names=list(self._unchanged),
            earlier_tasks=ended,
            say=self.say,
            specs={each.name: each.spec for each in plan.services},
            unchanged=self._unchanged,
            on_trial={each.name for each in plan.services if each.is_on_trial},
        )

    @cached_property
    def _handover(self) -> Handover:
        return Handover(
            plan=self.plan,
            target=self.target,
            changes=self.changes,
            directory=self.directory,
            clock=self.clock,
            say=self.say,
            timeout_s=self.timeout_s,
        )

    @cached_property
    def _unchanged(self) -> Collection[str]:
        return dict.fromkeys(e.name for e in self.plan.services if e.action == "unchanged")

    # -- The order

    def _ready(self, rollout: StackRollout) -> list[ServiceChange]:
        """Return the unsent services that have nothing left to wait for."""
        sent = set(rollout.names)

        def is_ready(change: ServiceChange) -> bool:
            for name, condition in change.wanted.depends_on.items():
                has_started_earlier = condition == "service_started" and name in self._unchanged
                if not (has_started_earlier or rollout.meets(name, condition)):
                    return False
            return sent.issuperset(self.plan.port_holders[change.name])

        return list(filter(is_ready, self._unsent))

    def _can_continue(self, rollout: StackRollout) -> bool:
        """Whether an unsent service is left that does not depend on one that has failed."""
        blocked = {each.name for each in rollout.failed}
        if self.is_taken_back and not blocked.issubset(self._unchanged):
            return False
        for change in self._unsent:  # each comes after those that it waits for
            if blocked.isdisjoint(
                [*change.wanted.depends_on, *self.plan.port_holders[change.name]]
            ):
                return True
            blocked.add(change.name)
        return False

    def _make_room_unless_awaiting_job(self, rollout: StackRollout) -> None:
        """Until a migration has succeeded, the old release keeps all the services that it can."""
        is_awaiting_job = any(
            condition == "service_completed_successfully" and not rollout.meets(name, condition)
            for change in self._unsent
            for name, condition in change.wanted.depends_on.items()
        )
        if not is_awaiting_job:
            self._handover.make_room()

    # -- Sending

    def _send_services(self, changes: Sequence[ServiceChange], rollout: StackRollout) -> None:
        if any(map(self._handover.needs_room, changes)):
            self._handover.make_room()
        self._make_room_unless_awaiting_job(rollout)
        self._handover.remove_replaced(changes)
        self._send([], list(map(self._request, changes)))
        rollout.names.extend(change.name for change in changes)

    def _request(self, change: ServiceChange) -> ServiceRequest:
        request, present = (
            ServiceRequest(change.name, change.spec, login=change.login),
            change.present,
        )
        if present is None or change.action == "replace":
            return request
        if change.name in self.plan.volumes.stopped_names:  # by now, it is scaled to 0 or removed
            return replace(request, id=present.id) if present.is_replicated else request
        if change.runs_again:  # an agent may have retired it since the plan was made
            return replace(request, id=present.id)
        return replace(request, id=present.id, expected=present.spec)

    def _send(self, objects: Sequence[ObjectRequest], services: Sequence[ServiceRequest]) -> None:
        """Retry only what the Swarm has refused, since a job runs each time that it is accepted."""
        if not (objects or services):
            return
        for _ in polling.attempts(self.clock, interval_s=polling.backoff_s, timeout_s=RETRY_S):
            result = self.changes.send(objects, services)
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
        raise RefusedError(one_line(f"{(objects or services)[0].name} was not deployed: {cause}."))

    # -- Waiting for the result

    def _follow(self, rollout: StackRollout) -> SwarmListing:
        """Return the first listing in which all services are up, or another one can be sent."""
        stack, timeout_s = self.plan.stack.name, self.timeout_s
        for listing, states, _ in service_state.watch(
            self._read_swarm, self.clock, timeout_s, partial(self._interval_s, rollout)
        ):
            rollout.update(listing, states, self.clock.monotonic())
            self._stop_exited(rollout, listing)
            self.failed = [each.name for each in rollout.failed]
            if self.failed and not self._can_continue(rollout):
                raise RefusedError(self._report(rollout, f"the deployment of {stack} has failed:"))
            if self._ready(rollout) or not (self._unsent or rollout.unfinished):
                return listing
        title = f"stack {stack} is not up after {timeout_s:g} s; the Swarm keeps trying:"
        raise TimedOut(self._report(rollout, title))

    def _interval_s(self, rollout: StackRollout, waited_s: float) -> float:
        """Look often, unless a service is settling anyway and nothing waits to be sent."""
        is_settling = any(each.text == SETTLING for each in rollout.unfinished)
        return (
            service_state.POLL_S
            if is_settling and not self._unsent
            else polling.backoff_s(waited_s)
        )

    def _stop_exited(self, rollout: StackRollout, listing: SwarmListing) -> None:
        """Stop a program that may be meant to run once, within the Swarm's restart delay."""
        for name in rollout.exited:
            service = listing.by_name.get(name)
            if service and not service.is_retired:
                self.retirement.retire(listing, service, EXITED)

    def _report(self, rollout: StackRollout, title: str) -> str:
        """Print the diagnosis and the logs, and return the message that ends the command."""
        failing = [each for each in rollout.unfinished if each.state != "starting" or each.task]
        culprits = failing if rollout.failed else rollout.unfinished
        explain_failures(culprits, self.plan.stack.name, self.explain, self._read_log, self.say)
        listed = culprits if self.is_taken_back else rollout.unfinished
        lines = [one_line(f"  {each.name}: {each.text}") for each in listed]
        if rollout.exited:
            lines.append(
                f"Say in the file what {' and '.join(rollout.exited)} should do: write "
                '`restart: "no"` to run once in each deployment, or `restart: always` to be '
                "restarted whenever it exits."
            )
        return "\n".join([title, *lines])

    def describe_unsent(self) -> Iterator[str]:
        stopped = self.plan.volumes.stopped_names if self._handover.has_made_room else ()
        groups: dict[str, list[str]] = {}
        for change in self._unsent:
            state = "Not updated" if change.present else "Not created"
            if change.name in stopped:
                state = "Stopped until the next deployment"
            groups.setdefault(state, []).append(change.name)
        if not self._handover.has_made_room and self.plan.volumes.removed:
            groups["Not removed"] = [service.name for service in self.plan.volumes.removed]
        yield from (one_line(f"{state}: {', '.join(groups[state])}.") for state in groups)

    def _read_log(self, task_id: str) -> str:
        return self.retirement.logs.get(task_id) or self.target.read_log(task_id)

    # -- Afterwards

    def _unused_files(self, listing: SwarmListing) -> list[FileId]:
        used = used_files(listing.services).union(self.kept_files)
        return [each for each in self.plan.objects.other_versions if each not in used]

    def _remove_unused_files(self, listing: SwarmListing) -> None:
        """Remove old configs and secrets. The Swarm refuses if one is now in use again."""
        for kind, name in self._unused_files(listing):
            try:
                self.changes.remove(kind, [name])
                self.say(one_line(f"Removed the unused {kind} {name}."))
            except HostError as error:
                self.say(one_line(f"The unused {kind} {name} stays: {error.cause}"))


def explain_failures(
    culprits: Sequence[ServiceOutcome],
    stack: str,
    explain: Callable[[str], str],
    read_log: Callable[[str], str],
    say: Say,
) -> None:
    """Print the diagnosis of these services, and the end of their failed tasks' logs."""
    # The logs are read first, because the Swarm keeps only the last few tasks of a crash loop.
    tasks = {each.name: each.task for each in culprits if each.task and each.task.container_id}
    logs = {name: jobs.log_lines(read_log(task.id)) for name, task in tasks.items()}
    explained = ""
    # `diagnose` knows nothing about a service that was stopped because it had exited.
    if names := [each.name for each in culprits if each.text != EXITED]:
        with contextlib.suppress(HostError):
            explained = "".join(explain(names[0] if len(names) == 1 else stack).split())
    for name, log in logs.items():
        lines = [line.partition(" ")[2] for line in log[-PRINTED_LOG_LINES:]]
        # The diagnosis may have quoted the log already, with its long lines wrapped.
        if lines and not (lines[-1].strip() and "".join(lines[-1].split()) in explained):
            say(f"The last lines in the log of {name}:")
            say("\n".join(f"  {line}" for line in lines))

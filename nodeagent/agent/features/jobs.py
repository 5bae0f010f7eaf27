"""The step `jobs`: cleans up after a `deploy` or an `exec --new` that was killed.

It retires the jobs that have ended (shared/jobs.py), and removes one-off services. Every server
does that, so the first server that is upgraded protects the Swarm's own jobs from the next
election. A change applies only to the observed version of a service, so it is made once.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import field

from nodeagent.agent.converge import retirement
from nodeagent.agent.converge.changes import Change
from nodeagent.agent.converge.plan import Plan, Step, change, done
from nodeagent.agent.steps import swarm_mode
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared import jobs
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.service_state import Ages
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes.locks import claims_in
from nodeagent.spec.spec import NodeSpec

SUMMARY = "no job is left to retire"
MAX_UNSCHEDULED_S = 300.0  # after that, nobody expects the task to start
ONE_OFF_GRACE_S = 10.0  # in which `exec --new` can read the error of a task that has failed
REMOVAL_GRACE_S = 5.0  # for the Swarm to remove the tasks of a retired service
RECHECK_S = 120.0  # for how long a retired service is checked for such tasks


@frozen_dataclass
class JobsState:
    swarm: SwarmListing
    services: Sequence[SwarmService]  # see `retirement.read_unretired`
    locked_stacks: Collection[str]
    ages: Ages


@frozen_dataclass
class RetireJobs:
    """Retire services. One that the Swarm refuses to change does not hold up the others."""

    swarm: SwarmListing = field(repr=False)
    services: Sequence[SwarmService] = field(repr=False)
    keys: KvKeys

    def __str__(self) -> str:
        names = ", ".join(each.name for each in self.services)
        return f"retire {names}, so that the Swarm cannot run it again"

    def apply(self, host: Host) -> None:
        refused = [each.name for each in self.services if not self._retire(host, each)]
        if refused:
            raise HostError("retire", ", ".join(refused), "the Swarm has refused")

    def _retire(self, host: Host, service: SwarmService) -> bool:
        def is_unlocked() -> bool:
            return _stack_of(service) not in _locked_stacks(host, self.keys)

        return retirement.retire(host, self.swarm, service, is_allowed=is_unlocked)


@frozen_dataclass
class RemoveOneOff:
    service: SwarmService = field(repr=False)

    def __str__(self) -> str:
        return f"remove the service {self.service.name}, which `exec --new` has left"

    def apply(self, host: Host) -> None:
        host.engine.swarm_remove_service(self.service)


@frozen_dataclass
class RemoveLeftTasks:
    """Send a retired service's spec again, so that the Swarm removes a task that it has missed.

    It logs `failed to update task to REMOVE` if the task's node reports at that moment, and does
    not try again. The task's container would stay, and so would its image.
    """

    service: SwarmService = field(repr=False)

    def __str__(self) -> str:
        return f"remove the last task of the retired service {self.service.name}"

    def apply(self, host: Host) -> None:
        if refusal := host.engine.swarm_update_service(self.service, self.service.spec):
            raise HostError("update", self.service.name, refusal)


def observe(spec: NodeSpec, host: Host) -> JobsState | None:
    """Return None unless this is a manager, and there is a service to judge."""
    if not spec.is_server or swarm_mode.decide(spec, host, host.engine.info()).is_classic:
        return None
    swarm, services = retirement.read_unretired(host, host.clock.now() - RECHECK_S)
    if not services:
        return None
    locked_stacks = _locked_stacks(host, KvKeys(spec.key_prefix))
    return JobsState(swarm, services, locked_stacks, Ages(host.clock.now()))


def _locked_stacks(host: Host, keys: KvKeys) -> set[str]:
    claims = claims_in(keys, host.consul.get(keys.data_locks))
    return {stack for claim in claims for stack in claim.stacks}


def _stack_of(service: SwarmService) -> str:
    return service.stack or service.name


def diff(spec: NodeSpec, state: JobsState | None) -> Plan:
    if state is None:
        return done(SUMMARY)
    changes: list[Change] = []
    ended = []
    for service in state.services:
        if service.is_one_off:
            if _is_abandoned(state, service):
                changes.append(RemoveOneOff(service))
        elif _stack_of(service) in state.locked_stacks:
            continue
        elif _is_due(state, service):
            ended.append(service)
        elif service.is_retired and _has_left_tasks(state, service):
            changes.append(RemoveLeftTasks(service))
    if ended:
        changes.append(RetireJobs(state.swarm, ended, KvKeys(spec.key_prefix)))
    return change(*changes) if changes else done(SUMMARY)


def _is_due(state: JobsState, service: SwarmService) -> bool:
    """A job that has long been waiting for a node might start at any time, unattended."""
    is_stuck = service.is_job and _is_unscheduled(state, service)
    return is_stuck or jobs.can_be_retired(state.swarm, service)


def _has_left_tasks(state: JobsState, service: SwarmService) -> bool:
    left = [task for task in state.swarm.all_tasks_of(service) if task.desired_state != "remove"]
    return bool(left) and state.ages.of(service.updated_at) >= REMOVAL_GRACE_S


def _is_unscheduled(state: JobsState, service: SwarmService) -> bool:
    active = [task for task in state.swarm.tasks_of(service) if task.is_active]
    is_waiting = bool(active) and all(task.state in ("new", "pending") for task in active)
    return is_waiting and _is_older(state, service, MAX_UNSCHEDULED_S)


def _is_abandoned(state: JobsState, service: SwarmService) -> bool:
    """A task that is pulling its image is left alone: without its session, it ends at once."""
    tasks = state.swarm.tasks_of(service)
    if not tasks:
        return _is_older(state, service, MAX_UNSCHEDULED_S)
    if any(task.is_active for task in tasks):
        return _is_unscheduled(state, service)
    return _is_older(state, service, ONE_OFF_GRACE_S)


def _is_older(state: JobsState, service: SwarmService, age_s: float) -> bool:
    """Whether neither the service nor any of its tasks has changed for this long."""
    times = [service.updated_at, *(task.updated_at for task in state.swarm.tasks_of(service))]
    return state.ages.of(max(times)) >= age_s


STEP = Step("jobs", requires=("services",), observe=observe, diff=diff, is_vital=False)

"""Decides whether a service is up, for the commands, `diagnose` and rolling updates alike.

A service is up when its update has finished, and the same tasks of its current spec have been
running for `stable_s`. The Swarm reports a task as running only after its health check has passed,
and replaces the task when the check fails. A job is never up: it has a result instead.

A slot is the history of one replica, the oldest task first: see `SwarmListing.slots_of`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import field
from typing import Literal

from nodeagent.core.control_characters import one_line
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import HOUR_S
from nodeagent.core.redaction import safe_line
from nodeagent.machine import polling
from nodeagent.machine.protocols import Clock
from nodeagent.machine.swarm.nodes import SwarmNode, meets_constraints, parse_constraints
from nodeagent.machine.swarm.services import SwarmService, SwarmTask
from nodeagent.shared.added_settings import HEALTH_CHECK
from nodeagent.shared.records.job_records import JobResult
from nodeagent.shared.swarm_listing import SwarmListing

STABLE_AFTER_CHECK_S = 5.0  # as long as the Swarm monitors an updated task by default
STABLE_S = 10.0  # without a health check, the program may still be starting
MAX_CRASH_LIFETIME_S = 120.0  # a task that failed sooner must be outlived by the next one
LONG_RUN_S = 900.0  # a task that ran for this long was not part of a crash loop
LOOP_LENGTH = 3  # consecutive failures that make a crash loop even while a task is running
DEFAULT_RESTART_DELAY_S = 5.0  # swarmkit api/defaults/service.go
SHORT_RUN_S = 15.0  # a program that exits with 0 any sooner may have gone into the background
MAX_SKEW_S = 10.0  # a timestamp that is further in the future says nothing about an age
POLL_S = 1.0
_MARGIN_S = 0.001  # for the rounding of ages
_COMPLETION_S = 0.1  # for the Swarm to record that an update has completed

Slot = Sequence[SwarmTask]
JobState = Literal["running", "succeeded", "failed"]


@frozen_dataclass
class ServiceState:
    """The state of a service, and the reason if it is not up.

    `idle` means that it is meant to run no task at present. `settling` means that all tasks are
    running, but not yet for long enough. `failing` means that waiting may not help.
    """

    name: str
    state: Literal["up", "idle", "settling", "starting", "failing"]
    reason: str = ""

    def __str__(self) -> str:
        return one_line(f"{self.name[:64]}: {self.reason}")

    @property
    def is_awaited(self) -> bool:
        """Whether it is meant to be up, and is not."""
        return self.state not in ("up", "idle")

    @property
    def has_its_tasks(self) -> bool:
        """Whether it has to be up again after a node's maintenance that begins now."""
        return self.state in ("up", "settling")


@frozen_dataclass
class Ages:
    """Converts the Swarm's timestamps into ages in seconds.

    The leader writes them. Its clock may differ from the reader's, and may have been set back.
    """

    now: float  # by a manager's clock
    measured: Mapping[float, float] = field(default_factory=dict)  # by `watch`, for each timestamp
    # For the nodes that may have just returned, by their ids: the latest time of that return.
    returned_by: Mapping[str, float] = field(default_factory=dict)

    def is_future(self, timestamp: float) -> bool:
        return timestamp > self.now + MAX_SKEW_S

    def of(self, timestamp: float) -> float:
        """Return an age; infinity if it cannot be known, so that nobody waits for the clock."""
        by_clock = math.inf if self.is_future(timestamp) else self.now - timestamp
        return self.measured.get(timestamp, by_clock)

    def of_state(self, task: SwarmTask) -> float:
        """Return the time since a task's last change, if necessary by its node's clock."""
        age_s = self.of(task.updated_at)
        return self.of(task.state_since) if math.isinf(age_s) else age_s

    def of_task(self, task: SwarmTask) -> float:
        """Return the time since a task was created."""
        return self.of_state(task) + max(task.lifetime_s, 0.0)


# -- The state of a service


def states_of(
    swarm: SwarmListing, now: float, returned_by: Mapping[str, float] | None = None
) -> dict[str, ServiceState]:
    """Return the state of each service by its id; the arguments are those of `Ages`."""
    return _states(swarm, Ages(now, returned_by=returned_by or {}))


def _states(swarm: SwarmListing, ages: Ages) -> dict[str, ServiceState]:
    judged = [each for each in swarm.services if not (each.is_job or each.is_one_off)]
    return {each.id: state_of(swarm, each, ages) for each in judged}


def state_of(swarm: SwarmListing, service: SwarmService, ages: Ages) -> ServiceState:
    """Return the state of a service that is not a job. The listing must contain all its tasks."""
    if service.is_updating:
        return ServiceState(service.name, "starting", "its update has not ended")
    finished: list[Slot] = []
    unfinished: list[Slot] = []
    for slot in _current_slots(swarm, service):
        (finished if _has_finished_a_run(service, slot, ages) else unfinished).append(slot)
    running = [slot for slot in unfinished if _running_tasks(swarm, slot)]
    if not (finished or running) and (reason := _why_idle(swarm, service)):
        return ServiceState(service.name, "idle", reason)
    if _lacks_tasks(swarm, service, finished + running):
        return _judge_lacking(swarm, service, unfinished)
    for slot in running:
        ended = unresolved_failures(swarm, service, slot, ages)
        if ended and not works_in_batches(service, ended):
            return ServiceState(service.name, "starting", _describe(ended[0]))
    if service.is_paused and _has_earlier_tasks(swarm, service):
        return ServiceState(service.name, "failing", "its update is paused")
    for task in (task for slot in running for task in _running_tasks(swarm, slot)):
        if _stable_for(swarm, task, ages) < stable_s(service):
            return ServiceState(service.name, "settling", "its tasks have only just started")
    return ServiceState(service.name, "up")


def stable_s(service: SwarmService) -> float:
    """Return how long a service's tasks have to run until it is up."""
    least_s = STABLE_AFTER_CHECK_S if service.template.has_health_check else STABLE_S
    return max(least_s, service.update_monitor_s)


def is_monitored(service: SwarmService, tasks: Sequence[SwarmTask]) -> bool:
    """Whether an update has replaced all tasks, and now only watches the last one for a failure."""
    wanted = [task for task in tasks if task.is_wanted]
    is_complete = service.update_state == "updating" and len(wanted) >= max(service.replicas, 1)
    return is_complete and all(task.is_running and service.is_current(task) for task in wanted)


def _has_earlier_tasks(swarm: SwarmListing, service: SwarmService) -> bool:
    """With `start-first`, a paused update leaves the old task beside a new one that recovers."""
    templates = [task.template for task in swarm.tasks_of(service) if swarm.is_running(task)]
    return not all(each.is_same_as(service.template, but_for="Placement") for each in templates)


def _stable_for(swarm: SwarmListing, task: SwarmTask, ages: Ages) -> float:
    """A node that has just returned may not have reported yet that its tasks are gone.

    Its return changes its `UpdatedAt`. So does each restart of a task that is the node's only one
    in an overlay network, so later changes do not count.
    """
    if task.node_id not in ages.returned_by:
        return ages.of_state(task)
    returned_at = min(swarm.node_of(task).updated_at, ages.returned_by[task.node_id])
    return min(ages.of_state(task), ages.of(returned_at))


def _current_slots(swarm: SwarmListing, service: SwarmService) -> list[Slot]:
    """Return the slots that the service still has, each with the tasks of its current spec."""
    # The Swarm keeps a task if only the placement changes, or if its updater has accepted the task.
    is_completed = service.update_state.endswith("completed")

    def is_current(task: SwarmTask) -> bool:
        is_same = task.template.is_same_as(service.template, but_for="Placement")
        return is_same or (is_completed and task.is_wanted)

    slots: list[Slot] = [list(filter(is_current, slot)) for slot in swarm.slots_of(service)]
    slots = [slot for slot in slots if slot]
    if service.is_global:
        ready = {node.id for node in _matching_nodes(swarm, service) if node.state == "ready"}
        return [slot for slot in slots if slot[-1].node_id in ready]
    # Scaling down leaves the history of the surplus slots behind.
    slots.sort(key=lambda slot: (any(t.is_wanted for t in slot), slot[-1].created_at), reverse=True)
    return slots[: service.replicas]


def _matching_nodes(swarm: SwarmListing, service: SwarmService) -> list[SwarmNode]:
    return [node for node in swarm.nodes if meets_constraints(service.template, node)]


def _running_tasks(swarm: SwarmListing, slot: Slot) -> list[SwarmTask]:
    """The tasks of a lost node are listed as running until the Swarm has marked it as down."""
    return [task for task in slot if task.is_running and swarm.node_of(task).state == "ready"]


def _why_idle(swarm: SwarmListing, service: SwarmService) -> str:
    """Return why a service is meant to run no task; "" if it should run some."""
    if not service.is_global:
        return "" if service.replicas else "it has no replicas"
    nodes = _matching_nodes(swarm, service)
    if not nodes:
        # A stack for any Swarm has a variant of such a service for each operating system.
        wanted = [each for each in parse_constraints(service.template) if each.wants_equal]
        systems = {each.value.lower() for each in wanted if each.key == "node.platform.os"}
        return "it runs only on Windows" if systems == {"windows"} else ""
    is_drained = all(node.availability != "active" for node in nodes)
    is_present = any(node.state == "ready" for node in nodes)
    return "its nodes are drained or paused" if is_drained and is_present else ""


def _lacks_tasks(swarm: SwarmListing, service: SwarmService, filled: Sequence[Slot]) -> bool:
    if not service.is_global:
        return len(filled) < service.replicas
    present = [node for node in _matching_nodes(swarm, service) if node.state != "down"]
    expected = {node.id for node in present if node.availability == "active"}
    return not filled or not expected <= {slot[-1].node_id for slot in filled}


def _judge_lacking(swarm: SwarmListing, service: SwarmService, slots: list[Slot]) -> ServiceState:
    """Return the state of a service that lacks tasks, given the slots that have not finished."""
    wanted = [task for slot in slots for task in slot if task.is_wanted]
    culprits = [task for task in wanted if task.state == "pending" and task.error]
    for slot in slots:
        ended = _recent_failures(service, slot)
        if not (_running_tasks(swarm, slot) or works_in_batches(service, ended)):
            culprits += ended
    problem = "its update is paused" if service.is_paused else ""
    if all(node.state == "down" for node in _matching_nodes(swarm, service)):
        problem = "no ready node meets its constraints"
    elif culprits:
        problem = _describe(culprits[0])
    elif not service.is_global and not all(any(t.is_wanted for t in slot) for slot in slots):
        problem = "its task has ended, and is not restarted"
    is_starting = not problem or any(task.state in ("preparing", "starting") for task in wanted)
    reason = problem or "it has too few running tasks"
    return ServiceState(service.name, "starting" if is_starting else "failing", reason)


def _describe(task: SwarmTask) -> str:
    return safe_line(task.error) or "its task has exited"


# -- The result of a job


def has_succeeded(job: SwarmService, tasks: Sequence[SwarmTask]) -> bool:
    """Whether a job's last run, which has these tasks, has completed for each replica or node."""
    if result := JobResult.of(job):
        return not result.error
    completed = [task for task in tasks if task.state == "complete"]
    if not job.is_global:
        return len(completed) >= job.replicas
    return bool(tasks) and {each.node_id for each in tasks} == {each.node_id for each in completed}


def job_result(job: SwarmService, tasks: Sequence[SwarmTask]) -> tuple[JobState, str]:
    """Return the state of a job's last run, and the last error of its tasks."""
    if has_succeeded(job, tasks):
        return "succeeded", ""
    if result := JobResult.of(job):
        return "failed", safe_line(result.error)
    error = next((safe_line(task.error) for task in reversed(tasks) if task.error), "")
    is_running = any(task.is_active for task in tasks)
    if not job.is_swarm_job:  # a failed task is wanted until the Swarm has decided on a restart
        is_running = any(task.is_wanted for task in tasks)
        is_running |= len({task.slot for task in tasks}) < job.replicas
    if is_running or not tasks:
        return "running", error
    return "failed", error or "its task was stopped"


# -- Programs that exit with 0


def is_server(service: SwarmService) -> bool:
    """Whether a service's spec shows that it has clients: by a port or a health check."""
    check = SwarmService.with_spec(HEALTH_CHECK.remove(service.spec)).template.health_check
    return bool(service.ports) or (bool(check) and check.test != ["NONE"])


def is_periodic(service: SwarmService) -> bool:
    """Whether the restart delay is a pause between runs. A server's is a back-off, unless long."""
    template = service.template
    if template.restart_condition != "any":
        return False
    if is_server(service):
        return template.restart_delay_s >= HOUR_S
    return template.restart_delay_s > DEFAULT_RESTART_DELAY_S


def may_complete(service: SwarmService) -> bool:
    """Whether its tasks are meant to exit with 0: once, or with a pause between their runs."""
    runs_once = service.template.restart_condition != "any" and not is_server(service)
    return service.is_job or runs_once or is_periodic(service)


def waits_for_next_period(service: SwarmService, task: SwarmTask) -> bool:
    """Whether a periodic task awaits its next run, which is a fault only after a failure."""
    return task.state == task.desired_state == "ready" and is_periodic(service)


def works_in_batches(service: SwarmService, ended: Sequence[SwarmTask]) -> bool:
    """Whether the program of these tasks, the newest first, works for a while and then restarts.

    That is not a crash. It does not count as a finished run either, because a container that was
    stopped by its image's health check can also exit with 0.
    """
    limit_s = service.template.restart_delay_s + SHORT_RUN_S
    has_worked = any(task.state == "complete" and task.lifetime_s > limit_s for task in ended)
    return has_worked and ended[0].state == "complete" and not is_server(service)


def _has_finished_a_run(service: SwarmService, slot: Slot, ages: Ages) -> bool:
    """Whether a slot's last run has succeeded, and nothing prevents the next run, if any."""
    if not may_complete(service):
        return False
    *earlier, last = slot
    if is_periodic(service) and last.is_active and earlier and not last.error:
        last = earlier.pop()
    elif is_periodic(service) and service.template.max_restarts:
        return False
    # After the clock was set back, a failure can be later than a task with a later timestamp.
    failures = [task for task in earlier if task.state in ("failed", "rejected")]
    if ages.is_future(last.updated_at) and not all(ages.is_future(t.updated_at) for t in failures):
        return False
    return last.state == "complete"


# -- Crash loops


def unresolved_failures(
    swarm: SwarmListing, service: SwarmService, slot: Slot, ages: Ages
) -> list[SwarmTask]:
    """Return a slot's most recent consecutive failures, the newest first.

    The result is empty if the slot has recovered, or the Swarm has given up on it.
    """
    ended = _recent_failures(service, slot)
    if not ended or not any(task.is_wanted for task in slot):
        return []
    if slot[-1].is_active and _has_recovered(swarm, service, slot[-1], ended, ages):
        return []
    return ended


def is_crash_loop(successor: SwarmTask, ended: Sequence[SwarmTask]) -> bool:
    """Whether a running task is likely to end as its predecessors have."""
    is_on_same_node = any(task.node_id == successor.node_id for task in ended)
    return len(ended) >= LOOP_LENGTH and is_on_same_node


def _recent_failures(service: SwarmService, slot: Slot) -> list[SwarmTask]:
    """Return the last tasks of a slot that have ended one after the other, the newest first."""
    ended: list[SwarmTask] = []
    for task in reversed(slot[:-1] if slot[-1].is_active else slot):
        if not task.has_ended or not service.is_current(task):
            break
        if task.state == "complete" and may_complete(service):
            break
        if ended and task.lifetime_s > LONG_RUN_S + service.template.restart_delay_s:
            break
        ended.append(task)
    return ended


def _has_recovered(
    swarm: SwarmListing, service: SwarmService, task: SwarmTask, ended: Slot, ages: Ages
) -> bool:
    """Whether a task has got further than its predecessors, so their failures no longer matter."""
    if task.state != "running":
        return ages.of_task(task) > LONG_RUN_S + service.template.restart_delay_s
    if not any(each.has_run for each in ended[:2]):
        return True
    # A rejected task does not show how long the program runs. The longest run is left out, because
    # it may have ended for another reason, such as a power cut.
    lifetimes = sorted(each.lifetime_s for each in ended if each.has_run)[:-1]
    is_loop = is_crash_loop(task, ended) and bool(lifetimes)
    if is_loop and ages.of_task(task) < 2 * lifetimes[-1] + STABLE_S:
        return False
    crash_s = max(ended[0].lifetime_s, 0.0) if _is_crash(swarm, ended[0], ages) else 0.0
    return ages.of_state(task) >= crash_s + STABLE_S


def _is_crash(swarm: SwarmListing, failure: SwarmTask, ages: Ages) -> bool:
    """Whether a task crashed. One that stopped with its Engine is also reported as failed."""
    node = swarm.node_of(failure)
    is_later = failure.updated_at > node.updated_at + STABLE_S or ages.is_future(node.updated_at)
    is_its_own = node.state == "ready" and is_later
    return is_its_own and failure.has_run and failure.lifetime_s < MAX_CRASH_LIFETIME_S


# -- Waiting


def watch(
    read: Callable[[], tuple[SwarmListing, float]],
    clock: Clock,
    timeout_s: float,
    interval_s: Callable[[float], float] = lambda _waited_s: POLL_S,
) -> Iterator[tuple[SwarmListing, dict[str, ServiceState], float]]:
    """Yield each listing with its states and the seconds waited, until the timeout.

    `read` returns the listing and its manager's time. Whatever the clocks say, a change happened
    before the first listing that shows it, and after the listing before that. So a long interval
    does not delay "up": there is also a listing at the moment when the last service has settled.
    """
    happened_s: dict[float, float] = {}  # for each timestamp, on the scale of `waited_s`
    returned_by: dict[str, float] = {}  # from the listing since which each node has been ready
    previous_s = -math.inf
    stable_at_s = -math.inf

    def pause_s(waited_s: float) -> float:
        if stable_at_s <= previous_s:
            return interval_s(waited_s)
        return min(interval_s(waited_s), max(stable_at_s - waited_s, 0.0))

    for waited_s in polling.attempts(clock, interval_s=pause_s, timeout_s=timeout_s):
        listing, now = read()
        timestamps = {task.updated_at for task in listing.tasks}
        timestamps |= {node.updated_at for node in listing.nodes}
        ready = [node for node in listing.nodes if node.state == "ready"]
        returned_by = {node.id: returned_by.get(node.id, node.updated_at) for node in ready}
        timestamps |= set(returned_by.values())
        for timestamp in timestamps - happened_s.keys():
            happened_s[timestamp] = max(waited_s - max(now - timestamp, 0.0), previous_s)
        previous_s = waited_s
        measured = {timestamp: waited_s - happened_s[timestamp] for timestamp in timestamps}
        ages = Ages(now, measured, returned_by)
        states = _states(listing, ages)
        stable_at_s = waited_s + _time_to_settle(listing, states, ages)
        yield listing, states, waited_s


def _time_to_settle(swarm: SwarmListing, states: Mapping[str, ServiceState], ages: Ages) -> float:
    """Return the seconds until all settling services are up, if nothing happens; 0 for none."""
    times_s = [0.0]
    for service in (each for each in swarm.services if each.id in states):
        is_updated = service.is_updating and is_monitored(service, swarm.all_tasks_of(service))
        if is_updated or states[service.id].state == "settling":
            until_s = stable_s(service) + (_COMPLETION_S if is_updated else _MARGIN_S)
            times_s += [
                until_s - _stable_for(swarm, it, ages) for it in swarm.running_tasks(service)
            ]
    return max(times_s)


def wait_until_up(
    read: Callable[[], tuple[SwarmListing, float]],
    ids: Collection[str] | None,
    clock: Clock,
    report: Callable[[str], None],
    *,
    timeout_s: float,
    patience_s: float,
) -> list[ServiceState]:
    """Wait for these services, or for all if `ids` is None; return those that are still not up.

    The wait ends early if the same services have remained for `patience_s`, and all of them are
    failing. `report` receives their names whenever these change.
    """
    left: list[ServiceState] = []
    names, names_since_s = "", 0.0
    for _, states, waited_s in watch(read, clock, timeout_s):
        awaited = [states[id_] for id_ in states if ids is None or id_ in ids]
        left = sorted((each for each in awaited if each.is_awaited), key=str)
        if not left:
            break
        present_names = ", ".join(one_line(each.name[:64]) for each in left)
        if present_names != names:
            names, names_since_s = present_names, waited_s
            report(names)
        are_failing = all(each.state == "failing" for each in left)
        if are_failing and waited_s - names_since_s >= patience_s:
            break
    return left

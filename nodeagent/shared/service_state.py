"""Decides whether a service is up, for every command that waits for services.

A service is up when its update has finished, and the same tasks of its current spec have been
running for `STABLE_S`. The Swarm reports a task as running only after its health check has passed,
and replaces the task when the check fails. Jobs are ignored.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator
from typing import Literal

from nodeagent.core.control_characters import one_line
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.redaction import safe_line
from nodeagent.machine import polling
from nodeagent.machine.protocols import Clock
from nodeagent.machine.swarm.nodes import SwarmNode, meets_constraints
from nodeagent.machine.swarm.services import SwarmService, SwarmTask
from nodeagent.shared.swarm_listing import SwarmListing

STABLE_S = 10.0  # twice as long as the Swarm monitors an updated task by default
MAX_CRASH_LIFETIME_S = 120.0  # a task that fails later than this is not part of a crash loop
DEFAULT_RESTART_DELAY_S = 5.0  # swarmkit api/defaults/service.go
SHORT_RUN_S = 15.0  # a program that exits with 0 any sooner may have gone into the background
POLL_S = 1.0


@frozen_dataclass
class ServiceState:
    """The state of a service, and the reason if it is not up.

    `settling` means that all tasks are running, but not yet for long enough. `failing` means that
    waiting may not help.
    """

    name: str
    state: Literal["up", "settling", "starting", "failing"]
    reason: str = ""

    def __str__(self) -> str:
        return one_line(f"{self.name[:64]}: {self.reason}")


def states_of(swarm: SwarmListing, now: float) -> dict[str, ServiceState]:
    """Return the state of each service by its id; `now` is by a manager's clock."""
    ready = {node.id: node for node in swarm.nodes if node.state == "ready"}
    return {
        service.id: _judge(service, swarm.all_tasks_of(service), ready, now)
        for service in swarm.services
        if not service.is_job
    }


def _judge(
    service: SwarmService, tasks: list[SwarmTask], ready: dict[str, SwarmNode], now: float
) -> ServiceState:
    if service.is_updating:
        return ServiceState(service.name, "starting", "its update has not ended")
    # The Swarm keeps a task if only the placement changes, or if its updater has accepted the task.
    is_completed = service.update_state.endswith("completed")
    tasks = [
        task
        for task in tasks
        if task.template.is_same_as(service.template, but_for="Placement")
        or (is_completed and task.is_wanted)
    ]
    # The tasks of a lost node count as running until the Swarm has marked it as down.
    running = [task for task in tasks if task.is_running and task.node_id in ready]
    failed_states = ["failed", "rejected"] + ([] if _may_complete(service) else ["complete"])
    failures = [task for task in tasks if task.state in failed_states]
    failure = max(failures, key=lambda task: task.updated_at, default=None)
    failed_at = failure.updated_at if failure else -math.inf
    done = [task for task in tasks if task.state == "complete" and task.updated_at > failed_at]
    if _lacks_tasks(service, running + done, ready):
        return _judge_lacking(service, tasks, failure, ready)
    crash = None
    if failure and _is_crash(failure, ready) and not _has_done_a_batch(service, failure):
        crash = failure
    if crash and any(_may_crash_again(task, crash, now) for task in running):
        return ServiceState(service.name, "starting", _describe(crash))
    # A node that has just returned may not have reported yet that its tasks are gone.
    since = [max(task.updated_at, ready[task.node_id].updated_at) for task in running]
    if now - max(since, default=-math.inf) < STABLE_S:
        return ServiceState(service.name, "settling", "its tasks have only just started")
    return ServiceState(service.name, "up")


def _may_complete(service: SwarmService) -> bool:
    """Whether its tasks are meant to exit with 0: once, or with a pause between their runs."""
    template = service.template
    is_server = service.ports or template.health_check
    is_periodic = template.restart_delay_s > DEFAULT_RESTART_DELAY_S and not is_server
    return is_periodic or template.restart_condition != "any"


def _describe(task: SwarmTask) -> str:
    return safe_line(task.error) or "its task has exited"


def _lacks_tasks(
    service: SwarmService, present: list[SwarmTask], ready: dict[str, SwarmNode]
) -> bool:
    if not service.is_global:
        return len({task.slot for task in present}) < service.replicas
    occupied = {task.node_id for task in present}
    free = [node for node in ready.values() if node.id not in occupied]
    active = [node for node in free if node.availability == "active"]
    return any(meets_constraints(service.template, node) for node in active)


def _judge_lacking(
    service: SwarmService,
    tasks: list[SwarmTask],
    failure: SwarmTask | None,
    ready: dict[str, SwarmNode],
) -> ServiceState:
    wanted = [task for task in tasks if task.is_wanted]
    unplaced = [task for task in wanted if task.state == "pending" and task.error]
    problem = "its update is paused" if service.is_paused else ""
    if not any(meets_constraints(service.template, node) for node in ready.values()):
        problem = "no ready node meets its constraints"
    elif culprit := next(iter(unplaced), failure):
        problem = _describe(culprit)
    is_starting = not problem or any(task.state in ("preparing", "starting") for task in wanted)
    reason = problem or "it has too few running tasks"
    return ServiceState(service.name, "starting" if is_starting else "failing", reason)


def _is_crash(failure: SwarmTask, ready: dict[str, SwarmNode]) -> bool:
    """Whether a task crashed. One that stopped with its Engine is also reported as failed."""
    node = ready.get(failure.node_id)
    is_its_own = node is not None and failure.updated_at > node.updated_at + STABLE_S
    return is_its_own and failure.has_run and failure.lifetime_s < MAX_CRASH_LIFETIME_S


def _has_done_a_batch(service: SwarmService, task: SwarmTask) -> bool:
    """Whether a program that is not a server has worked for a while, and then exited with 0."""
    is_server = service.ports or service.template.health_check
    has_worked = task.lifetime_s > service.template.restart_delay_s + SHORT_RUN_S
    return task.state == "complete" and has_worked and not is_server


def _may_crash_again(task: SwarmTask, crash: SwarmTask, now: float) -> bool:
    """Whether a task replaces one that has crashed, and has not outlived it yet."""
    is_successor = crash.updated_at > task.created_at - MAX_CRASH_LIFETIME_S
    return is_successor and now - task.updated_at < crash.lifetime_s + STABLE_S


def watch(
    read: Callable[[], tuple[SwarmListing, float]], clock: Clock, timeout_s: float
) -> Iterator[tuple[SwarmListing, dict[str, ServiceState], float]]:
    """Yield each listing with its states and the seconds waited, until the timeout.

    `read` returns the listing and its manager's time.
    """
    lead_s = -math.inf
    for waited_s in polling.attempts(clock, interval_s=POLL_S, timeout_s=timeout_s):
        listing, now = read()
        # The leader writes the timestamps, and its clock may be ahead.
        times = [each.updated_at for each in listing.tasks] + [n.updated_at for n in listing.nodes]
        lead_s = max(lead_s, max(times, default=now) - waited_s)
        yield listing, states_of(listing, max(now, lead_s + waited_s)), waited_s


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
        left = sorted((each for each in awaited if each.state != "up"), key=str)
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

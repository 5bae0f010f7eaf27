"""Decides which services are not as their spec wants them, and why. All of it is pure."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from nodeagent.agent.features.service_failures.records import SwarmState
from nodeagent.agent.features.service_failures.tasks import Swarm, waits_for_next_period
from nodeagent.diagnose.service_failures import (
    paused_updates,
    tasks_that_keep_ending,
    unscheduled_tasks,
)
from nodeagent.diagnose.service_failures.failure_types import ServiceFailure
from nodeagent.diagnose.service_failures.scheduler_filters import usable_nodes
from nodeagent.diagnose.service_failures.slow_starting_tasks import explain_waiting_task
from nodeagent.machine.swarm.services import SwarmService

SEVERITIES = ("fail", "warn", "info")
USUAL_START_S = 30.0  # a task that has been starting for longer is worth waiting for


def explain_services(state: SwarmState, names: Collection[str]) -> list[ServiceFailure]:
    """Return the failures of the named services, of which the state has all tasks.

    The lasting ones come first, then by severity, and causes before their effects.
    """
    swarm = Swarm(state)
    failures = []
    for service in swarm.services.values():
        if service.name in names:
            failures += _explain_service(swarm, service)
    return sorted(
        failures,
        key=lambda each: (
            each.is_transient,
            SEVERITIES.index(each.severity),
            bool(each.explanation.waits_for),
            each.service,
        ),
    )


def _explain_service(swarm: Swarm, service: SwarmService) -> list[ServiceFailure]:
    """Return the lasting failures of a service, or else one that is transient, if it has any."""
    failures = [
        *tasks_that_keep_ending.explain_restarts(swarm, service),
        *tasks_that_keep_ending.explain_abandoned_slots(swarm, service),
        *_explain_tasks_not_running(swarm, service),
        *_explain_global_without_node(swarm, service),
    ]
    if service.is_paused:
        failures = paused_updates.explain_paused_update(swarm, service, failures)
    elif service.was_rolled_back_by_swarm:
        failures += paused_updates.explain_rollback(swarm, service)
    return [failure for failure in failures if not failure.is_transient] or failures[:1]


def _explain_tasks_not_running(swarm: Swarm, service: SwarmService) -> list[ServiceFailure]:
    """Return the failures of the tasks that are on their way to running."""
    lasting = []
    transient = []
    explained_pending = set()
    for slot in swarm.slots_of(service):
        task = next((each for each in reversed(slot) if each.is_active), None)
        if task is None or swarm.is_running(task) or waits_for_next_period(service, task):
            continue
        age_s = swarm.now - task.created_at
        if task.state != "pending":
            explanation, limit_s = explain_waiting_task(swarm, service, task)
            is_transient = swarm.now - task.updated_at < limit_s
        elif task.node_id not in explained_pending:
            explanation, limit_s = unscheduled_tasks.explain_pending_task(
                swarm, service, slot, task
            )
            is_transient = age_s < limit_s
            explained_pending.add(task.node_id)  # all replicas without a node have the same reason
        else:
            continue
        failure = ServiceFailure(
            service=service.name, symptom=_symptom(swarm, service), explanation=explanation
        )
        if not is_transient:
            lasting.append(failure)
            continue
        failure = replace(failure, symptom="is starting a task", is_transient=True)
        is_usual = age_s < USUAL_START_S and not task.error
        transient.append(replace(failure, severity="info" if is_usual else "warn"))
    return tasks_that_keep_ending.merge_nodes(lasting or transient)


def _explain_global_without_node(swarm: Swarm, service: SwarmService) -> list[ServiceFailure]:
    has_tasks = any(service.is_job or task.is_wanted for task in swarm.tasks_of(service))
    if not service.is_global or has_tasks or usable_nodes(swarm, service):
        return []
    explanation = unscheduled_tasks.explain_global_without_node(swarm, service)
    if explanation is None:
        return []
    # A global service runs where a node suits it, which may be nowhere. Whoever drains a node
    # means to stop the global services on it.
    is_node_missing = explanation.kind in ("node-down", "node-unknown")
    failure = ServiceFailure(
        service=service.name,
        symptom="is global, and runs on no node",
        explanation=explanation,
        severity="fail" if is_node_missing else "info",
        is_transient=explanation.kind == "node-unknown",
    )
    return [failure]


def _symptom(swarm: Swarm, service: SwarmService) -> str:
    if service.is_job:
        return "is a job that does not start"
    slots = swarm.slots_of(service)
    running = sum(any(map(swarm.is_running, slot)) for slot in slots)
    wanted = service.replicas or sum(any(task.is_wanted for task in slot) for slot in slots)
    count = f"runs {running} of {wanted} tasks"
    if not service.is_updating:
        return count
    hang = (
        "has an update that hangs"
        if service.update_state == "updating"
        else "has a rollback that hangs"
    )
    return hang if running >= wanted else f"{hang}, and {count}"

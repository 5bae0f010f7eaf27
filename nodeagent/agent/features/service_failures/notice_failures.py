"""Notices from the states of tasks which services may be failing, and when that changes."""

from __future__ import annotations

from collections.abc import Hashable, Sequence

from nodeagent.agent.features.service_failures import task_requests
from nodeagent.agent.features.service_failures.crash_loops import (
    unresolved_failures,
    waits_for_next_period,
)
from nodeagent.agent.features.service_failures.swarm_lookup import Swarm
from nodeagent.machine.swarm.nodes import meets_constraints
from nodeagent.machine.swarm.services import SwarmService, SwarmTask

USUAL_START_S = 20.0  # `diagnose` finds no fault with a younger task that has no error
LOOP_LENGTH = 3  # further tasks that end in a row change no explanation


def looks_healthy(swarm: Swarm, service: SwarmService) -> bool:
    """Whether each replica runs or starts as usual, so that there is nothing to explain."""
    slots = swarm.slots_of(service)
    if service.is_global and not slots:
        return not any(meets_constraints(service.template, node) for node in swarm.nodes)
    if not slots or service.is_paused or service.was_rolled_back_by_swarm:
        return False
    for slot in slots:
        is_as_usual = _runs_or_starts(swarm, slot[-1]) or waits_for_next_period(service, slot[-1])
        if not is_as_usual or unresolved_failures(service, slot, swarm.now):
            return False
    return True


def _runs_or_starts(swarm: Swarm, task: SwarmTask) -> bool:
    is_young = swarm.now - task.created_at < USUAL_START_S
    return swarm.is_running(task) or (task.is_active and is_young and not task.error)


def list_symptoms(swarm: Swarm, services: Sequence[SwarmService]) -> set[Hashable]:
    """Return what the reason codes of these services depend on, other than the time.

    The values are only compared. A crash loop that goes on as before adds none.
    """
    symptoms: set[Hashable] = {frozenset(service.id for service in services)}
    for node in swarm.nodes:
        symptoms.add((node.id, node.state, node.availability, frozenset(node.labels.items())))
    for service in services:
        symptoms.add((service.id, service.version, service.update_state))
        for slot in swarm.slots_of(service):
            symptoms.add(_replica_symptom(swarm, service, slot))
            symptoms.update(task_requests.signature(task) for task in slot if task.has_ended)
    return symptoms


def _replica_symptom(swarm: Swarm, service: SwarmService, slot: Sequence[SwarmTask]) -> Hashable:
    """Return how often a replica has ended in a row; if not at all, the state of its task."""
    last = slot[-1]
    ended = unresolved_failures(service, slot, swarm.now)
    if ended:
        return service.id, min(len(ended), LOOP_LENGTH)
    return last.id, last.state, last.error

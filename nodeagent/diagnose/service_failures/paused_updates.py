"""Explains updates that are paused or were rolled back (swarmkit updater.go)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from nodeagent.agent.features.service_failures.tasks import Swarm
from nodeagent.core.quantities import HOUR_S
from nodeagent.diagnose.service_failures import tasks_that_keep_ending
from nodeagent.diagnose.service_failures.failed_task import settings_and_remedies
from nodeagent.diagnose.service_failures.failure_types import (
    Explanation,
    ServiceFailure,
    rollback_command,
    update_command,
)
from nodeagent.machine.swarm.services import SwarmService

ROLLBACK_SHOWN_S = HOUR_S  # the state stays until the next update, though the service runs
_NO_HISTORY = "a new task ended, of which the Swarm has kept no record"


def explain_paused_update(
    swarm: Swarm, service: SwarmService, failures: Sequence[ServiceFailure]
) -> list[ServiceFailure]:
    """Return the failures of a service whose update is paused, given those of its tasks."""
    action = "rollback" if service.update_state == "rollback_paused" else "update"
    symptom = f"has a paused {action}"
    has_old_tasks = any(
        task.is_active and not task.template.is_same_as(service.template, but_for="Placement")
        for task in swarm.tasks_of(service)
    )
    lasting = [failure for failure in failures if not failure.is_transient]
    if lasting:
        return [
            replace(
                failure,
                symptom=f"{symptom}, and {failure.symptom}",
                explanation=_with_way_out(swarm, service, failure.explanation, has_old_tasks),
            )
            for failure in lasting
        ]
    if not has_old_tasks:
        return list(failures)  # nothing is left to update
    ended = [
        task for task in swarm.tasks_of(service) if task.has_ended and service.is_current(task)
    ]
    found = tasks_that_keep_ending.explain_tasks(swarm, service, ended, symptom) or [
        _without_history(service, "update-paused", symptom)
    ]
    has_recovered = not failures and any(
        swarm.is_running(task) and service.is_current(task) for task in swarm.tasks_of(service)
    )
    explanation = _with_way_out(swarm, service, found[0].explanation, has_old_tasks)
    if has_recovered:
        advice = f"a later task of the new spec runs; the fix resumes the {action}"
        explanation = replace(
            explanation,
            evidence=(*explanation.evidence, advice),
            fix=(update_command(service.name),),
        )
    return [replace(found[0], explanation=explanation, severity="warn")]


def _with_way_out(
    swarm: Swarm, service: SwarmService, explanation: Explanation, has_old_tasks: bool
) -> Explanation:
    """Have the fix end the pause: any update resumes, even one that changes nothing."""
    if not explanation.fix and settings_and_remedies.can_roll_back(swarm, service):
        return replace(explanation, fix=(rollback_command(service.name),))
    if explanation.fix and has_old_tasks:
        return settings_and_remedies.with_new_tasks(service, explanation)
    return explanation


def explain_rollback(swarm: Swarm, service: SwarmService) -> list[ServiceFailure]:
    """Return why the Swarm has recently rolled an update back, if it has."""
    completed_at = service.update_completed_at
    is_over = service.update_state == "rollback_completed"
    if is_over and swarm.now - completed_at > ROLLBACK_SHOWN_S:
        return []
    started_at = service.update_started_at
    ended = [
        task
        for task in swarm.tasks_of(service)
        if task.has_ended and task.created_at >= started_at and not service.is_current(task)
    ]
    symptom = "was rolled back to its previous spec, because its update failed"
    found = tasks_that_keep_ending.explain_tasks(swarm, service, ended, symptom) or [
        _without_history(service, "update-rolled-back", symptom)
    ]
    failures = []
    for failure in found:
        # The spec that has failed is gone, so no update of the present one mends it.
        explanation = failure.explanation
        updates = list(filter(settings_and_remedies.updates_service, explanation.fix))
        evidence = (
            *explanation.evidence,
            "the update has to be deployed again once that is mended",
            *(f"with that update: {command}" for command in updates),
        )
        fix = tuple(command for command in explanation.fix if command not in updates)
        explanation = replace(explanation, evidence=evidence, fix=fix)
        failures.append(replace(failure, explanation=explanation, severity="warn"))
    return failures


def _without_history(service: SwarmService, kind: str, symptom: str) -> ServiceFailure:
    evidence = (f"the Swarm says: {service.update_message}",)
    explanation = Explanation(kind=kind, cause=_NO_HISTORY, evidence=evidence)
    return ServiceFailure(service=service.name, symptom=symptom, explanation=explanation)

"""Explains tasks that keep ending, and those that are not replaced.

The rules for restarts are those of swarmkit's manager/orchestrator/restart/restart.go. Why a single
task has ended is left to failed_task/.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace

from nodeagent.agent.features.service_failures.tasks import (
    LONG_DELAY_S,
    STABLE_S,
    Swarm,
    unresolved_failures,
)
from nodeagent.core.quantities import format_duration
from nodeagent.diagnose.service_failures.failed_task.choose_explanation import explain_failed_task
from nodeagent.diagnose.service_failures.failed_task.settings_and_remedies import (
    can_roll_back,
    updates_service,
    with_new_tasks,
)
from nodeagent.diagnose.service_failures.failure_types import (
    Explanation,
    FailedTask,
    ServiceFailure,
    join_names,
    update_command,
)
from nodeagent.diagnose.service_failures.scheduler_filters import usable_nodes
from nodeagent.machine.swarm.services import SwarmService, SwarmTask
from nodeagent.shared.findings import Severity

SHORT_RUN_S = 15.0  # a program that exits with 0 any sooner may have gone into the background


def explain_restarts(swarm: Swarm, service: SwarmService) -> list[ServiceFailure]:
    """Return the failures of the replicas whose tasks end and are restarted, one for each kind."""
    looping: list[SwarmTask] = []
    doubtful: list[SwarmTask] = []
    for slot in swarm.slots_of(service):
        ended = unresolved_failures(service, slot, swarm.now)
        if not ended:
            continue
        successor = slot[-1] if slot[-1].is_active else None
        if successor is not None and successor.state == "running":
            is_loop = len(ended) > 2 and any(task.node_id == successor.node_id for task in ended)
        else:
            is_loop = len(ended) > 1 or service.template.restart_delay_s >= LONG_DELAY_S
        (looping if is_loop else doubtful).extend(ended)
    failures = explain_tasks(swarm, service, looping or doubtful, "has tasks that keep ending")
    if not service.ports:
        failures = _without_completed_work(service, failures, looping or doubtful)
    if not looping:
        symptom = "has a task that has just ended"
        return [replace(each, symptom=symptom, is_transient=True) for each in failures]
    if service.template.restart_delay_s >= LONG_DELAY_S:
        delay = format_duration(service.template.restart_delay_s)
        symptom = f"has a task that has ended, and a restart delay of {delay}"
        return [replace(each, symptom=symptom) for each in failures]
    return failures


def _without_completed_work(
    service: SwarmService, failures: Sequence[ServiceFailure], tasks: Sequence[SwarmTask]
) -> list[ServiceFailure]:
    """Leave out a program that works and then exits with 0; warn of one that does so at once.

    The state `complete` does not tell: a container that was stopped as unhealthy may have it too.
    """
    limit_s = service.template.restart_delay_s + SHORT_RUN_S
    has_worked = any(task.lifetime_s > limit_s for task in tasks)
    remaining = []
    for failure in failures:
        if failure.explanation.kind != "exit-zero":
            remaining.append(failure)
        elif not has_worked:
            remaining.append(replace(failure, severity="warn"))
    return remaining


def explain_abandoned_slots(swarm: Swarm, service: SwarmService) -> list[ServiceFailure]:
    """Return the failures of the replicas that the restart policy leaves without a task."""
    last_tasks = _last_tasks_of_abandoned_slots(swarm, service)
    failed = [task for task in last_tasks if task.state in ("failed", "rejected")]
    completed = [task for task in last_tasks if task.state == "complete"]
    stopped = [task for task in last_tasks if not task.has_ended]
    policy = f"its restart condition is {service.template.restart_condition}"
    if service.template.restart_condition != "none":
        policy = (
            f"it has used up its restart policy's max attempts of {service.template.max_restarts}"
        )
    if service.template.restart_condition == "any":
        failed += completed
    symptom = "is a failed job that is not restarted" if service.is_job else "is not restarted"
    failures = []
    for failure in explain_tasks(swarm, service, failed, f"{symptom}, since {policy}"):
        failures.append(_with_next_attempt(service, failure))
    if completed and service.template.restart_condition == "on-failure":
        failures.append(_explain_completed(swarm, service, completed))
    if stopped:
        nodes = sorted({swarm.node_of(task).name for task in stopped})
        explanation = Explanation(
            kind="not-restarted",
            cause=f"its task ended when {join_names(nodes)} was drained or down, and {policy}",
            nodes=tuple(nodes),
            fix=(update_command(service.name, "--force"),),
        )
        failures.append(
            ServiceFailure(service=service.name, symptom=symptom, explanation=explanation)
        )
    return failures


def _with_next_attempt(service: SwarmService, failure: ServiceFailure) -> ServiceFailure:
    """Say how to start a task again. Only its owner knows whether a job may run twice."""
    explanation = failure.explanation
    if not service.is_job:
        return replace(failure, explanation=with_new_tasks(service, explanation, "--force"))
    advice = f"this runs the whole job again: {update_command(service.name, '--force')}"
    explanation = replace(explanation, evidence=(*explanation.evidence, advice))
    return replace(failure, explanation=explanation, severity="warn")


def _last_tasks_of_abandoned_slots(swarm: Swarm, service: SwarmService) -> list[SwarmTask]:
    """Leave out the history that stays of a replica after scaling down, or of a drained node."""
    if service.template.restart_condition == "any" and not service.template.max_restarts:
        return []
    last_tasks = []
    filled = 0
    for slot in swarm.slots_of(service):
        is_done = slot[-1].state == "complete" and (
            service.is_job or service.template.restart_condition == "none"
        )
        if is_done or any(task.is_wanted for task in slot):
            filled += 1
        elif slot[-1].desired_state == "shutdown":
            last_tasks.append(slot[-1])
    if service.is_updating:
        last_tasks = list(filter(service.is_current, last_tasks))  # the others are yet to come
    if service.template.restart_condition != "none" and not service.template.max_restarts:
        last_tasks = [task for task in last_tasks if task.state == "complete"]
    if service.is_global:
        nodes = usable_nodes(swarm, service)
        return [task for task in last_tasks if swarm.node_of(task) in nodes]
    last_tasks.sort(key=lambda task: -task.created_at)
    return last_tasks[: max(service.replicas - filled, 0)]


def _explain_completed(
    swarm: Swarm, service: SwarmService, tasks: Sequence[SwarmTask]
) -> ServiceFailure:
    """Only a published port shows that its program is not meant to run once."""
    nodes = sorted({swarm.node_of(task).name for task in tasks})
    has_run_long = any(task.lifetime_s > STABLE_S for task in tasks)
    severity: Severity = "warn" if has_run_long or service.replicas > 1 else "info"
    command = update_command(service.name, "--restart-condition", "any")
    explanation = Explanation(
        kind="completed-not-restarted",
        cause=f"its program on {join_names(nodes)} exited with status 0, "
        "which its restart condition on-failure does not restart",
        nodes=tuple(nodes),
        evidence=(
            "many programs exit with 0 when their Engine or their machine stops",
            "a service that is to keep running needs the condition any; one that runs once, none",
        ),
        fix=(command,) if service.ports else (),
    )
    return ServiceFailure(
        service=service.name,
        symptom="is not restarted",
        explanation=explanation,
        severity="fail" if service.ports else severity,
        log_lines=tuple(swarm.state.log_lines.get(tasks[0].id, ())),
    )


def explain_tasks(
    swarm: Swarm, service: SwarmService, tasks: Iterable[SwarmTask], symptom: str
) -> list[ServiceFailure]:
    """Return one failure for each kind of reason for which these tasks have ended.

    Each node's newest task stands for it; one that the node has reported on is preferred.
    """
    reports, log_lines = swarm.state.reports, swarm.state.log_lines
    by_node = {}
    for task in sorted(
        tasks, key=lambda each: (each.id in reports, each.id in log_lines, each.created_at)
    ):
        by_node[swarm.node_of(task).name] = task
    may_roll_back = bool(by_node) and can_roll_back(swarm, service)
    failures = []
    for name, task in sorted(by_node.items()):
        failed = FailedTask(
            service=service,
            task=task,
            node=swarm.node_of(task),
            report=reports.get(task.id),
            log_lines=log_lines.get(task.id, ()),
            can_roll_back=may_roll_back,
            services=list(swarm.services.values()),
        )
        failure = ServiceFailure(
            service=service.name,
            symptom=symptom,
            explanation=replace(explain_failed_task(failed), nodes=(name,)),
            log_lines=tuple(failed.log_lines),
        )
        failures.append(failure)
    return merge_nodes(failures)


def merge_nodes(failures: Iterable[ServiceFailure]) -> list[ServiceFailure]:
    """Return one failure for each kind, which names all nodes and has the commands for each."""
    by_kind: dict[str, list[ServiceFailure]] = {}
    for failure in sorted(failures, key=lambda each: each.explanation.nodes):
        by_kind.setdefault(failure.explanation.kind, []).append(failure)
    merged = []
    for same in by_kind.values():
        first = same[0].explanation
        nodes: dict[str, None] = {}
        commands: dict[str, None] = {}
        for failure in same:
            nodes |= dict.fromkeys(failure.explanation.nodes)
            commands |= dict.fromkeys(failure.explanation.fix)
        others = [node for node in nodes if node not in first.nodes]
        # The service is updated once, after all nodes have been mended.
        fix = [command for command in commands if not updates_service(command)]
        explanation = replace(
            first,
            cause=f"{first.cause}; likewise on {join_names(others)}" if others else first.cause,
            nodes=tuple(nodes),
            fix=(*fix, *filter(updates_service, first.fix)) if others else first.fix,
        )
        merged.append(replace(same[0], explanation=explanation))
    return merged

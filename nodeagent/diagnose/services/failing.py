"""Explains why services do not run as their specs require.

It works on a snapshot of the Swarm, and has no side effects. shared/service_state.py decides
whether a service is up. scheduler.py explains pending tasks, and failed_task.py explains why a
single task has ended.
"""

from __future__ import annotations

import contextlib
import ipaddress
import re
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace

from nodeagent.agent.features.service_failures.records import (
    MAX_FAILURES,
    MAX_NODES,
    ExplanationRequest,
    FailureReason,
    FailureRecord,
    ListedFailure,
    SwarmSnapshot,
)
from nodeagent.core import json_records
from nodeagent.core.control_characters import shell_command
from nodeagent.core.error_texts import DISK_FULL
from nodeagent.core.json_text import nested_object
from nodeagent.core.quantities import HOUR_S, format_duration
from nodeagent.core.redaction import safe_line
from nodeagent.diagnose.services import scheduler, writers
from nodeagent.diagnose.services.failed_task import explain_failed_task
from nodeagent.diagnose.services.failures import (
    Explanation,
    FailedTask,
    ServiceFailure,
    join_names,
    on_node,
    on_server,
    rollback_command,
    update_command,
)
from nodeagent.diagnose.services.task_context import can_roll_back, with_new_tasks
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.services import (
    DEFAULT_HEALTH_INTERVAL_S,
    DEFAULT_HEALTH_RETRIES,
    DEFAULT_HEALTH_TIMEOUT_S,
    SwarmService,
    SwarmTask,
)
from nodeagent.shared import jobs
from nodeagent.shared.findings import Severity
from nodeagent.shared.fixes import Fix, Fixes
from nodeagent.shared.records.job_records import JobResult
from nodeagent.shared.records.kv_keys import is_name
from nodeagent.shared.service_state import (
    LONG_RUN_S,
    is_crash_loop,
    is_server,
    may_complete,
    state_of,
    unresolved_failures,
    waits_for_next_period,
    works_in_batches,
)
from nodeagent.shared.swarm_listing import SwarmListing

SEVERITIES = ("fail", "warn", "info")
USUAL_START_S = 30.0  # a task that has been starting for longer is worth waiting for
LONG_DELAY_S = 60.0  # with this restart delay or more, one failure keeps a service down
JOB_LOG_LINES = 5
_DEPLOY_AGAIN = "the next `nodeagent deploy` of its stack runs it again"
_ENDED_FROM_OUTSIDE = ("killed", "container-removed")  # a new task is all that these need


def explain_services(state: SwarmSnapshot, names: Collection[str]) -> list[ServiceFailure]:
    """Return the failures of the named services, whose tasks must all be in `state`.

    Persistent failures come first. They are sorted by severity, and causes before their effects.
    """
    failures = []
    for service in state.swarm.services:
        if service.name in names:
            failures += _explain_service(state, service)
    return sorted(
        failures,
        key=lambda each: (
            each.is_transient,
            SEVERITIES.index(each.severity),
            bool(each.explanation.waits_for),
            each.service,
        ),
    )


def _explain_service(state: SwarmSnapshot, service: SwarmService) -> list[ServiceFailure]:
    """Return the persistent failures of a service, or else its first transient failure."""
    if service.is_one_off:
        return []
    if result := JobResult.of(service):
        return [_explain_failed_run(service, result)] if result.error else []
    failures = [
        *_explain_restarts(state, service),
        *_explain_abandoned_slots(state, service),
        *_explain_tasks_not_running(state, service),
        *_explain_global_without_node(state, service),
    ]
    if service.is_paused:
        failures = _explain_paused_update(state, service, failures)
    elif service.was_rolled_back_by_swarm:
        failures += _explain_rollback(state, service)
    if not service.is_job:
        failures = _in_line_with_state(state, service, failures)
    failures = [
        replace(each, explanation=writers.with_one_writer(state.swarm, service, each.explanation))
        for each in failures
    ]
    if service.is_job and jobs.has_ended(state.swarm, service):
        failures = [_without_updates(service, each) for each in failures]
    return [failure for failure in failures if not failure.is_transient] or failures[:1]


def _explain_failed_run(service: SwarmService, result: JobResult) -> ServiceFailure:
    """A retired job has no tasks any more, only the result in its label."""
    place = f" on {safe_line(join_names(result.nodes))}" if result.nodes else ""
    lines = result.logs[0].text.splitlines()[-JOB_LOG_LINES:] if result.logs else []
    explanation = Explanation(
        kind="job-failed",
        cause=f"its last run{place} has failed: {safe_line(result.error)}",
        nodes=result.nodes,
        evidence=(_DEPLOY_AGAIN,),
    )
    return ServiceFailure(
        service=service.name,
        symptom="is a failed job that is not restarted",
        explanation=explanation,
        severity="warn",
        log_lines=tuple(safe_line(line.partition(" ")[2]) for line in lines),
    )


def _without_updates(service: SwarmService, failure: ServiceFailure) -> ServiceFailure:
    """An update would run it again, and only its owner knows whether it may run twice."""
    why = failure.explanation
    updates = [f"this runs it again: {fix.command}" for fix in why.fix if fix.updates_service]
    repairs = tuple(fix for fix in why.fix if not fix.updates_service)
    if not service.is_swarm_job:  # it is about to be retired, which removes its containers
        updates = [_DEPLOY_AGAIN]
        why = replace(why, look=tuple(each for each in why.look if "docker ps" not in each.command))
    explanation = replace(why, fix=repairs, evidence=(*why.evidence, *updates))
    return replace(failure, explanation=explanation)


def _in_line_with_state(
    state: SwarmSnapshot, service: SwarmService, failures: list[ServiceFailure]
) -> list[ServiceFailure]:
    """Leave at most warnings for a service that is up, and make sure a failing one is reported."""
    judged = state_of(state.swarm, service, state.ages)
    if not judged.is_awaited:
        lasting = [each for each in failures if not each.is_transient]
        return [replace(f, severity="warn") if f.severity == "fail" else f for f in lasting]
    if judged.state != "failing" or any(each.severity != "info" for each in failures):
        return failures
    ages_s = [state.ages.of_state(task) for task in state.swarm.tasks_of(service)]
    look = on_server(shell_command("docker", "service", "ps", "--no-trunc", service.name))
    failure = ServiceFailure(
        service=service.name,
        symptom="is not up",
        explanation=Explanation(kind="not-up", cause=judged.reason, look=(look,)),
        is_transient=min([state.ages.of(service.updated_at), *ages_s]) < USUAL_START_S,
    )
    return [failure]


def _explain_tasks_not_running(state: SwarmSnapshot, service: SwarmService) -> list[ServiceFailure]:
    """Return the failures of the tasks that have not reached the state `running` yet."""
    lasting = []
    transient = []
    explained_pending = set()
    for slot in state.swarm.slots_of(service):
        task = next((each for each in reversed(slot) if each.is_active), None)
        if task is None or state.swarm.is_running(task) or waits_for_next_period(service, task):
            continue
        age_s = state.ages.of_task(task)
        if task.state != "pending":
            explanation, limit_s = _explain_waiting_task(state.swarm, service, task)
            is_transient = state.ages.of_state(task) < limit_s
        elif task.node_id not in explained_pending:
            explanation, limit_s = scheduler.explain_pending_task(state.swarm, service, slot, task)
            is_transient = age_s < limit_s
            explained_pending.add(task.node_id)  # all replicas without a node have the same reason
        else:
            continue
        failure = ServiceFailure(
            service=service.name, symptom=_symptom(state.swarm, service), explanation=explanation
        )
        if not is_transient:
            lasting.append(failure)
            continue
        failure = replace(failure, symptom="is starting a task", is_transient=True)
        is_usual = age_s < USUAL_START_S and not task.error
        transient.append(replace(failure, severity="info" if is_usual else "warn"))
    return _merge_nodes(lasting or transient)


def _explain_global_without_node(
    state: SwarmSnapshot, service: SwarmService
) -> list[ServiceFailure]:
    swarm = state.swarm
    has_tasks = any(service.is_job or task.is_wanted for task in swarm.tasks_of(service))
    if not service.is_global or has_tasks or scheduler.usable_nodes(swarm, service):
        return []
    explanation = scheduler.explain_global_without_node(swarm, service)
    if explanation is None:
        return []
    failure = ServiceFailure(
        service=service.name, symptom="is global, and runs on no node", explanation=explanation
    )
    if service.is_job or not state_of(swarm, service, state.ages).is_awaited:
        return [replace(failure, severity="info")]
    is_new = state.ages.of(service.updated_at) < scheduler.RESCHEDULE_S
    return [replace(failure, is_transient=is_new or explanation.kind == "node-unknown")]


def _symptom(swarm: SwarmListing, service: SwarmService) -> str:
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


# -- Restarts
#
# The rules for restarts are those of swarmkit's manager/orchestrator/restart/restart.go.


def _explain_restarts(state: SwarmSnapshot, service: SwarmService) -> list[ServiceFailure]:
    """Return the failures of the replicas whose tasks end and are restarted, one for each kind."""
    looping: list[SwarmTask] = []
    isolated: list[SwarmTask] = []
    for slot in state.swarm.slots_of(service):
        ended = unresolved_failures(state.swarm, service, slot, state.ages)
        if not ended:
            continue
        successor = slot[-1] if slot[-1].is_active else None
        if successor is not None and successor.state == "running":
            is_loop = is_crash_loop(successor, ended)
        else:
            is_loop = len(ended) > 1 or service.template.restart_delay_s >= LONG_DELAY_S
        (looping if is_loop else isolated).extend(ended)
    failures = _explain_tasks(state, service, looping or isolated, "has tasks that keep ending")
    if not is_server(service):
        failures = _without_completed_work(service, failures, looping or isolated)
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
    """Ignore a program that works and then exits with 0, and warn if it exits immediately.

    The state `complete` is not enough: a container that was stopped as unhealthy can have it too.
    """
    has_worked = any(works_in_batches(service, [task]) for task in tasks)
    remaining = []
    for failure in failures:
        if failure.explanation.kind != "exit-zero":
            remaining.append(failure)
        elif not has_worked:
            remaining.append(replace(failure, severity="warn"))
    return remaining


def _explain_abandoned_slots(state: SwarmSnapshot, service: SwarmService) -> list[ServiceFailure]:
    """Return the failures of the replicas that the restart policy leaves without a task."""
    last_tasks = _last_tasks_of_abandoned_slots(state.swarm, service)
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
    for failure in _explain_tasks(state, service, failed, f"{symptom}, since {policy}"):
        failures.append(_with_next_attempt(service, failure))
    if completed and service.template.restart_condition != "any":
        failures.append(_explain_completed(state, service, completed))
    if stopped:
        nodes = sorted({state.swarm.node_of(task).name for task in stopped})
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
    """Say how to start a task again, and make that the fix only if it removes the cause.

    Otherwise the service would just appear to be starting until its next task fails. Only its
    owner knows whether a job may run twice.
    """
    explanation = failure.explanation
    command = update_command(service.name, "--force")
    if service.is_job and not service.is_swarm_job:
        return replace(failure, severity="warn")
    if service.is_job:
        advice = f"this runs the whole job again: {command}"
        failure = replace(failure, severity="warn")
    elif explanation.fix or explanation.kind in _ENDED_FROM_OUTSIDE:
        return replace(failure, explanation=with_new_tasks(service, explanation, "--force"))
    else:
        advice = f"once the cause is removed, this starts it again: {command}"
    explanation = replace(explanation, evidence=(*explanation.evidence, advice))
    return replace(failure, explanation=explanation)


def _last_tasks_of_abandoned_slots(swarm: SwarmListing, service: SwarmService) -> list[SwarmTask]:
    """Return the last task of each empty slot, except those left by scaling down or a drain."""
    if service.template.restart_condition == "any" and not service.template.max_restarts:
        return []
    last_tasks = []
    filled = 0
    is_never_restarted = service.template.restart_condition == "none"
    runs_once = service.is_job or (is_never_restarted and may_complete(service))
    for slot in swarm.slots_of(service):
        if (runs_once and slot[-1].state == "complete") or any(task.is_wanted for task in slot):
            filled += 1
        elif slot[-1].desired_state == "shutdown":
            last_tasks.append(slot[-1])
    if service.is_updating:
        last_tasks = list(filter(service.is_current, last_tasks))  # the others are yet to come
    if service.template.restart_condition != "none" and not service.template.max_restarts:
        last_tasks = [task for task in last_tasks if task.state == "complete"]
    if service.is_global:
        nodes = scheduler.usable_nodes(swarm, service)
        return [task for task in last_tasks if swarm.node_of(task) in nodes]
    last_tasks.sort(key=lambda task: -task.created_at)
    return last_tasks[: max(service.replicas - filled, 0)]


def _explain_completed(
    state: SwarmSnapshot, service: SwarmService, tasks: Sequence[SwarmTask]
) -> ServiceFailure:
    """Unless it is a server, the program may be meant to run only once."""
    nodes = sorted({state.swarm.node_of(task).name for task in tasks})
    has_run_long = any(task.lifetime_s > LONG_RUN_S for task in tasks)
    severity: Severity = "warn" if has_run_long or service.replicas > 1 else "info"
    command = update_command(service.name, "--restart-condition", "any")
    explanation = Explanation(
        kind="completed-not-restarted",
        cause=f"its program on {join_names(nodes)} exited with status 0, "
        f"which its restart condition {service.template.restart_condition} does not restart",
        nodes=tuple(nodes),
        evidence=(
            "many programs exit with 0 when their Engine or their machine stops",
            "a service that is to keep running needs the condition any",
            "one that runs once needs the condition none, and no port or health check",
        ),
        fix=(command,) if is_server(service) else (),
    )
    return ServiceFailure(
        service=service.name,
        symptom="is not restarted",
        explanation=explanation,
        severity="fail" if is_server(service) else severity,
        log_lines=tuple(state.log_lines.get(tasks[0].id, ())),
    )


def _explain_tasks(
    state: SwarmSnapshot, service: SwarmService, tasks: Iterable[SwarmTask], symptom: str
) -> list[ServiceFailure]:
    """Return one failure for each kind of reason for which these tasks have ended.

    For each node, the newest task with a report is explained, or else the newest task.
    """
    reports, log_lines = state.reports, state.log_lines
    by_node = {}
    for task in sorted(
        tasks, key=lambda each: (each.id in reports, each.id in log_lines, each.created_at)
    ):
        by_node[state.swarm.node_of(task).name] = task
    may_roll_back = bool(by_node) and can_roll_back(state.swarm, service, state.now)
    failures = []
    for name, task in sorted(by_node.items()):
        failed = FailedTask(
            service=service,
            task=task,
            node=state.swarm.node_of(task),
            report=reports.get(task.id),
            log_lines=log_lines.get(task.id, ()),
            can_roll_back=may_roll_back,
            services=state.swarm.services,
        )
        failure = ServiceFailure(
            service=service.name,
            symptom=symptom,
            explanation=replace(explain_failed_task(failed), nodes=(name,)),
            log_lines=tuple(failed.log_lines),
        )
        failures.append(failure)
    return _merge_nodes(failures)


def _merge_nodes(failures: Iterable[ServiceFailure]) -> list[ServiceFailure]:
    """Return one failure for each kind, which names all nodes and has the commands for each."""
    by_kind: dict[str, list[ServiceFailure]] = {}
    for failure in sorted(failures, key=lambda each: each.explanation.nodes):
        by_kind.setdefault(failure.explanation.kind, []).append(failure)
    merged = []
    for same in by_kind.values():
        first = same[0].explanation
        nodes: dict[str, None] = {}
        commands: dict[Fix, None] = {}
        for failure in same:
            nodes |= dict.fromkeys(failure.explanation.nodes)
            commands |= dict.fromkeys(failure.explanation.fix)
        others = [node for node in nodes if node not in first.nodes]
        # The service is updated once, after all nodes have been repaired.
        repairs = [fix for fix in commands if not fix.updates_service]
        updates = [fix for fix in first.fix if fix.updates_service]
        explanation = replace(
            first,
            cause=f"{first.cause}; likewise on {join_names(others)}" if others else first.cause,
            nodes=tuple(nodes),
            fix=(*repairs, *updates) if others else first.fix,
        )
        merged.append(replace(same[0], explanation=explanation))
    return merged


# -- Paused updates and rollbacks (swarmkit updater.go)

ROLLBACK_SHOWN_S = HOUR_S  # the state stays until the next update, though the service runs
_NO_HISTORY = "a new task ended, of which the Swarm has kept no record"


def _explain_paused_update(
    state: SwarmSnapshot, service: SwarmService, failures: Sequence[ServiceFailure]
) -> list[ServiceFailure]:
    """Return the failures of a service whose update is paused, given those of its tasks."""
    action = "rollback" if service.update_state == "rollback_paused" else "update"
    symptom = f"has a paused {action}"
    has_old_tasks = any(
        task.is_active and not task.template.is_same_as(service.template, but_for="Placement")
        for task in state.swarm.tasks_of(service)
    )
    lasting = [failure for failure in failures if not failure.is_transient]
    if lasting:
        return [
            replace(
                failure,
                symptom=f"{symptom}, and {failure.symptom}",
                explanation=_with_end_of_pause(state, service, failure.explanation, has_old_tasks),
            )
            for failure in lasting
        ]
    if not has_old_tasks:
        return list(failures)  # nothing is left to update
    ended = [
        task
        for task in state.swarm.tasks_of(service)
        if task.has_ended and service.is_current(task)
    ]
    found = _explain_tasks(state, service, ended, symptom) or [
        _without_history(service, "update-paused", symptom)
    ]
    has_recovered = not failures and any(
        state.swarm.is_running(task) and service.is_current(task)
        for task in state.swarm.tasks_of(service)
    )
    explanation = _with_end_of_pause(state, service, found[0].explanation, has_old_tasks)
    if has_recovered:
        advice = f"a later task of the new spec runs; the fix resumes the {action}"
        explanation = replace(
            explanation,
            evidence=(*explanation.evidence, advice),
            fix=(update_command(service.name),),
        )
    return [replace(found[0], explanation=explanation, severity="warn")]


def _with_end_of_pause(
    state: SwarmSnapshot, service: SwarmService, explanation: Explanation, has_old_tasks: bool
) -> Explanation:
    """Make sure that the fix ends the pause. Any update does, even if it changes nothing."""
    if not explanation.fix and can_roll_back(state.swarm, service, state.now):
        return replace(explanation, fix=(rollback_command(service.name),))
    if explanation.fix and has_old_tasks:
        return with_new_tasks(service, explanation)
    return explanation


def _explain_rollback(state: SwarmSnapshot, service: SwarmService) -> list[ServiceFailure]:
    """Return why the Swarm has recently rolled an update back, if it has."""
    completed_at = service.update_completed_at
    is_over = service.update_state == "rollback_completed"
    if is_over and state.ages.of(completed_at) > ROLLBACK_SHOWN_S:
        return []
    started_at = service.update_started_at
    ended = [
        task
        for task in state.swarm.tasks_of(service)
        if task.has_ended and task.created_at >= started_at and not service.is_current(task)
    ]
    symptom = "was rolled back to its previous spec, because its update failed"
    found = _explain_tasks(state, service, ended, symptom) or [
        _without_history(service, "update-rolled-back", symptom)
    ]
    failures = []
    for failure in found:
        # The spec that has failed is gone, so updating the current spec would not help.
        explanation = failure.explanation
        updates = [fix for fix in explanation.fix if fix.updates_service]
        evidence = (
            *explanation.evidence,
            "the update has to be deployed again once that is fixed",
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


# -- Tasks that are slow to start

ALLOCATE_S = 20.0  # the allocator takes milliseconds, but needs a leader
ACCEPT_S = 120.0  # for a step that takes a node no time, and for an old task to stop
PULL_S = 600.0
START_S = 300.0  # the Swarm does not know the health check of an image
RESERVED_ADDRESSES = 3  # of a subnet: the network's own, the gateway's, and the broadcast address


def _explain_waiting_task(
    swarm: SwarmListing, service: SwarmService, task: SwarmTask
) -> tuple[Explanation, float]:
    """Return what a task waits for, and for how many seconds that wait is normal."""
    if task.state == "new":
        return _explain_new_task(swarm, service), ALLOCATE_S
    node = swarm.node_of(task)
    look = on_node(node.name, "nodeagent diagnose")
    evidence = [f"the Swarm says: {task.error}"] if task.error else []
    fix: Fixes = ()
    if node.state != "ready":
        kind, limit_s = "node-down", ACCEPT_S
        cause = f"its task is assigned to {node.name}, which does not report to the Swarm"
    elif task.state == "preparing":
        kind, limit_s = "task-preparing", PULL_S
        cause = f"{node.name} is still pulling its image, or setting up its volumes and networks"
        evidence.append(f"its image is {task.template.image}")
        look = on_node(node.name, "journalctl -u docker.service -n 50 --no-pager")
    elif task.state == "starting":
        return _explain_starting_task(swarm, task)
    elif task.desired_state == "ready":
        kind, limit_s = "task-delayed", service.template.restart_delay_s + ACCEPT_S
        cause = (
            f"its next task on {node.name} waits for the restart delay, or for the old one to stop"
        )
        evidence.append(f"its restart delay is {format_duration(service.template.restart_delay_s)}")
    else:
        kind, limit_s = "task-not-started", ACCEPT_S
        cause = f"the Engine on {node.name} has been given its task, and has not started it yet"
        errors = [each.error for each in swarm.tasks_of(service) if each.node_id == node.id]
        if any(re.search(DISK_FULL, error) for error in errors):  # swarmkit agent/worker.go
            evidence.append(
                "an Engine whose disk is full loses track of its tasks; once there is free space, "
                "the task has to be replaced"
            )
            fix = (update_command(service.name, "--force"),)
    explanation = Explanation(
        kind=kind, cause=cause, nodes=(node.name,), evidence=tuple(evidence), fix=fix, look=(look,)
    )
    return explanation, limit_s


def _explain_starting_task(swarm: SwarmListing, task: SwarmTask) -> tuple[Explanation, float]:
    """A task with a health check is `starting` until that has passed."""
    node = swarm.node_of(task).name
    check = task.template.health_check
    cause = f"its container on {node} has not started yet, or has not yet passed its health check"
    evidence: tuple[str, ...] = ()
    limit_s = START_S
    if check and check.test != ["NONE"]:
        interval_s = check.interval_s or DEFAULT_HEALTH_INTERVAL_S
        timeout_s = check.timeout_s or DEFAULT_HEALTH_TIMEOUT_S
        retries = check.retries or DEFAULT_HEALTH_RETRIES
        limit_s = max(START_S, check.start_period_s + (retries + 1) * (interval_s + timeout_s))
        cause = f"its container on {node} has not yet passed its health check"
        evidence = (
            f"the check runs every {format_duration(interval_s)}, "
            f"with a start period of {format_duration(check.start_period_s)}",
        )
    container = task.container_id
    look = "nodeagent diagnose"
    if container:
        look = shell_command("docker", "inspect", "--format", "{{json .State}}", container[:12])
    explanation = Explanation(
        kind="task-starting",
        cause=cause,
        nodes=(node,),
        evidence=evidence,
        look=(on_node(node, look),),
    )
    return explanation, limit_s


def _explain_new_task(swarm: SwarmListing, service: SwarmService) -> Explanation:
    """Name the fullest of a service's networks: the allocator writes its error only to its log."""
    look = on_server("journalctl -u docker.service -n 50 --no-pager --grep alloc")
    networks = [each for each in swarm.networks if _is_attached(service, each)]
    networks = [each for each in networks if _count_addresses(each)]
    if not networks:
        return Explanation(
            kind="not-allocated",
            cause="the Swarm's leader has not given its task the addresses and ports that it needs",
            evidence=("a network has no subnet if the Swarm's address pool is used up",),
            look=(look,),
        )
    network = min(networks, key=lambda each: _count_addresses(each) - _holders(swarm, each).total())
    holders = _holders(swarm, network)
    size = _count_addresses(network)
    name = f"{network.get('Name')} ({', '.join(_subnets(network))})"
    largest = sorted(holders.items(), key=lambda item: (-item[1], item[0]))[:5]
    is_full = holders.total() >= size
    cause = f"network {name} has no free IP address left for its tasks"
    if not is_full:
        cause = f"its task gets no IP address, probably because network {name} has none left"
    return Explanation(
        kind="subnet-full",
        cause=cause,
        evidence=(
            f"it has {size}; each task, virtual IP, node and attached container needs one",
            *(f"{count} for {holder}" for holder, count in largest),
            "a subnet cannot grow: run fewer tasks on it, or create a network with a larger one",
        ),
        look=() if is_full else (look,),
    )


def _is_attached(service: SwarmService, network: JsonObject) -> bool:
    if network.get("Ingress"):
        return any(port.mode != "host" for port in service.ports)
    return any(each.network_id == network.get("Id") for each in service.networks)


def _subnets(network: JsonObject) -> list[str]:
    pools = nested_object(network, "IPAM").get("Config") or ()
    return [pool.get("IPRange") or pool.get("Subnet") or "" for pool in pools]


def _count_addresses(network: JsonObject) -> int:
    """Return how many IPv4 addresses a network can give out; 0 if that is not known."""
    count = 0
    for subnet in _subnets(network):
        with contextlib.suppress(ValueError):
            size = ipaddress.IPv4Network(subnet, strict=False).num_addresses
            count += max(size - RESERVED_ADDRESSES, 1)
    return count


def _holders(swarm: SwarmListing, network: JsonObject) -> Counter[str]:
    """Return how many of a network's addresses are used by each service, and by the nodes."""
    holders: Counter[str] = Counter()
    node_ids = set()
    for service in swarm.services:
        if not _is_attached(service, network):
            continue
        tasks = [task for task in swarm.tasks_of(service) if task.is_active and task.state != "new"]
        has_virtual_ip = any(each.network_id == network.get("Id") for each in service.virtual_ips)
        holders[f"service {service.name}"] = len(tasks) + has_virtual_ip
        node_ids |= {task.node_id for task in tasks if task.node_id}
    holders["nodes"] = len(swarm.nodes) if network.get("Ingress") else len(node_ids)
    return +holders


# -- The record for workers


def answer(request_text: str) -> str:
    """Return the `FailureRecord` for an `ExplanationRequest`, both as JSON; raises ValueError.

    This is the command `explain-failures`. A manager's agent writes its result to Consul, so it
    contains only what workers may know: reason codes, names and counts.
    """
    request = json_records.load(ExplanationRequest, request_text)
    services = {service.name: service for service in map(SwarmService, request.state.services)}
    listed = []
    for failure in explain_services(request.state, set(request.services)):
        if failure.severity != "info":  # a note is not worth waking every agent
            listed.append(_listed(failure, services[failure.service]))
    return FailureRecord(failures=tuple(listed[:MAX_FAILURES])).dump()


def _listed(failure: ServiceFailure, service: SwarmService) -> ListedFailure:
    why = failure.explanation
    nodes = tuple(filter(is_name, why.nodes))[:MAX_NODES]
    return ListedFailure(
        service=service.name,
        service_id=service.id,
        running_tasks=service.running_tasks,
        desired_tasks=service.desired_tasks,
        reason=FailureReason(kind=why.kind, nodes=nodes, waits_for=why.waits_for),
        severity=failure.severity,
        is_transient=failure.is_transient,
        # Only a server can tell which kind of rollback is right for a stack: see releases.py.
        is_mended_by_rollback=not service.stack and why.fix == (rollback_command(service.name),),
    )

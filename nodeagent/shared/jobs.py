"""Runs a job once for each deployment, and at no other time. This module has no side effects.

A Swarm's own jobs do not keep that promise. Each new leader starts one again that has failed, a
finished one runs again when its node loses a label, and their containers are never removed. So a
job is sent as a replicated service that is not restarted, which no leader starts again.

Even that service would get a new task if its spec changed or its node were removed. When it has
ended, it is therefore *retired*: scaled to 0, with its result and the end of its log in a label.
So is a service with `restart: "no"` that has done its work. `deploy` retires them, and the servers'
agents do if that command was killed.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

from nodeagent.core import json_records
from nodeagent.core.control_characters import one_line
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.json_text import nested_object
from nodeagent.core.redaction import LogFilter
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.services import JOB_LABEL, JOB_RESULT_LABEL, SwarmService, SwarmTask
from nodeagent.shared.backups import holds
from nodeagent.shared.records.job_records import JobLog, JobResult
from nodeagent.shared.records.volume_records import VolumeRestore
from nodeagent.shared.service_state import job_result, may_complete
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes.mounts import local_mounts

MAX_RESTARTS = 3  # of a job whose restart policy sets no limit
LOG_LINES = 100  # to read of each task
MAX_LOG_CHARACTERS = 8000  # of all tasks; every listing of the services includes the label
MAX_LOGGED_TASKS = 4
_MAX_LINE = 1000  # so that one line does not take all the room
#: A new run replaces all tasks of the last one at once, and its failure pauses nothing.
_UPDATE_CONFIG = {"Parallelism": 0, "FailureAction": "continue", "Order": "stop-first"}

#: Returns the last LOG_LINES of a task's log with their timestamps; "" if it cannot be read.
LogReader = Callable[[SwarmTask], str]


@frozen_dataclass
class RunningJob:
    """A job that would be cut short if a node's tasks were stopped now."""

    name: str
    stack: str
    node: str
    needed_service: str = ""  # on that node, if the job itself runs on another

    def __str__(self) -> str:
        if self.needed_service:
            return one_line(
                f"the job {self.name} may be using {self.needed_service} on {self.node}"
            )
        return one_line(f"the job {self.name} is running on {self.node}")


def running_jobs(swarm: SwarmListing) -> dict[str, RunningJob]:
    """Return a job for each node that one depends on, by the node's name. `exec --new` counts too.

    Nothing repeats an interrupted job, and a migration may be left half done. That also happens if
    its database stops, so a job depends on the nodes of its stack's services with data.
    """
    found: dict[str, RunningJob] = {}
    for job in (each for each in swarm.services if each.is_job or each.is_one_off):
        # A task with the desired state `ready` is only waiting for its restart.
        tasks = [it for it in swarm.tasks_of(job) if it.is_active and it.desired_state != "ready"]
        nodes = [swarm.node_of(task).name for task in tasks if task.node_id in swarm.ready_ids]
        found |= {node: RunningJob(job.name, job.stack, node) for node in nodes}
        for service in swarm.services if nodes and job.stack else ():
            if service.stack == job.stack and not service.is_job and local_mounts(service):
                for node in swarm.nodes_of(service):
                    running = RunningJob(job.name, job.stack, node.name, service.name)
                    found.setdefault(node.name, running)
    return found


def log_lines(log: str) -> list[str]:
    """Return the lines of a `LogReader`'s text as `logs` shows them, but with long ones cut."""
    lines = LogFilter().lines(log.removesuffix("\n").split("\n") if log else [])
    return [line if len(line) <= _MAX_LINE else f"{line[:_MAX_LINE]}…" for line in lines]


def as_service(job: SwarmService, node_count: int = 1) -> JsonObject:
    """Return the spec to send for one in the Swarm's job modes. A global job runs on each node.

    A Swarm would stop a task whose health check fails, and count an exit code of 0 as success.
    """
    container = {**job.template.container, "Healthcheck": {"Test": ["NONE"]}}
    template = {**job.template.data, "ContainerSpec": container}
    template["RestartPolicy"] = _restart_policy(job)
    if job.is_global:
        template["Placement"] = {**nested_object(template, "Placement"), "MaxReplicas": 1}
    return {
        **job.spec,
        "Labels": {**job.labels, JOB_LABEL: "true"},
        "Mode": {"Replicated": {"Replicas": node_count if job.is_global else job.replicas}},
        "TaskTemplate": template,
        "UpdateConfig": _UPDATE_CONFIG,
    }


def has_ended(swarm: SwarmListing, service: SwarmService) -> bool:
    """Whether a service has had all the tasks that it will get, unless its spec is changed.

    Adding a constraint to such a service, as a move or a restore does, would run it again.
    """
    tasks = swarm.tasks_of(service)
    if service.is_job:
        return job_result(service, tasks)[0] != "running"
    if service.template.restart_condition == "any" or not _wants_tasks(service):
        return False
    has_all_slots = len(swarm.slots_of(service)) >= max(service.replicas, 1)
    return has_all_slots and not any(task.is_wanted for task in tasks)


def runs_once(service: SwarmService) -> bool:
    """Whether a service's tasks are meant to exit with 0, and are then not restarted."""
    return service.template.restart_condition != "any" and may_complete(service)


def has_done_its_work(swarm: SwarmListing, service: SwarmService) -> bool:
    """Whether a service that is not a job is meant to run once, and has succeeded."""
    if service.is_job or not runs_once(service) or not _wants_tasks(service):
        return False
    last = [slot[-1] for slot in swarm.slots_of(service)]
    completed = [task for task in last if task.state == "complete" and _has_spec(task, service)]
    return len(completed) >= max(service.replicas, 1) and not any(task.is_active for task in last)


def is_left_alone(swarm: SwarmListing, service: SwarmService) -> bool:
    """Whether a restore or a move must not update a service, because that could run it again.

    A server that has failed is not meant to run once, and a restore may be what repairs it. A
    service that is held has been stopped by that hold.
    """
    if service.is_job or service.is_one_off:
        return True
    if holds.is_held(service) or not has_ended(swarm, service):
        return False
    has_completed = all(slot[-1].state == "complete" for slot in swarm.slots_of(service))
    return has_completed or runs_once(service)


def services_to_hold(swarm: SwarmListing, restore: VolumeRestore) -> list[SwarmService]:
    """Return the services that a restore or a move blocks and pins."""
    named = [each for each in swarm.services if each.name in restore.services]
    return [each for each in named if not is_left_alone(swarm, each)]


def can_be_retired(swarm: SwarmListing, service: SwarmService) -> bool:
    """Whether retiring a service would interrupt nothing. It has to be one of `deploy`'s."""
    if service.is_retired or service.is_one_off:
        return False
    if not service.is_job:
        return service.is_replicated and has_done_its_work(swarm, service)
    if not service.is_swarm_job:
        return service.replicas > 0 and has_ended(swarm, service)
    # The Swarm may restart one of its own jobs for ever.
    tasks = swarm.tasks_of(service)
    is_looping = sum(task.state in ("failed", "rejected") for task in tasks) > MAX_RESTARTS
    return has_ended(swarm, service) or (is_looping and not any(t.has_container for t in tasks))


def retired_spec(
    swarm: SwarmListing, service: SwarmService, read_log: LogReader, error: str = ""
) -> JsonObject:
    """Return the spec that retires a service; with `error`, as failed for that reason.

    A Swarm cannot change a service's mode, so one of its own jobs has to be removed first.
    """
    result = _result(swarm, service, read_log)
    return spec_with_result(service, replace(result, error=error or result.error))


def spec_with_result(service: SwarmService, result: JobResult) -> JsonObject:
    """Return the spec of a service that is retired with this result."""
    spec = as_service(service) if service.is_swarm_job else service.spec
    labels = {**nested_object(spec, "Labels"), JOB_RESULT_LABEL: json_records.dump(result)}
    return {**spec, "Labels": labels, "Mode": {"Replicated": {"Replicas": 0}}}


def spec_of_last_run(service: SwarmService) -> JsonObject:
    """Return the spec that a service had before it was retired; its own if it was not."""
    result = JobResult.of(service)
    if result is None:
        return service.spec
    labels = {key: value for key, value in service.labels.items() if key != JOB_RESULT_LABEL}
    return {**service.spec, "Labels": labels, "Mode": {"Replicated": {"Replicas": result.wanted}}}


def _wants_tasks(service: SwarmService) -> bool:
    return service.is_global or service.replicas > 0


def _has_spec(task: SwarmTask, service: SwarmService) -> bool:
    return task.template.is_same_as(service.template, but_for="Placement")


def _restart_policy(job: SwarmService) -> JsonObject:
    policy = nested_object(job.template.data, "RestartPolicy")
    if not policy or job.template.restart_condition == "none":
        return {"Condition": "none"}
    # Attempts before the window are not counted, so they might never end.
    kept = {key: value for key, value in policy.items() if key != "Window"}
    attempts = job.template.max_restarts or MAX_RESTARTS
    return {**kept, "Condition": "on-failure", "MaxAttempts": attempts}


def _result(swarm: SwarmListing, service: SwarmService, read_log: LogReader) -> JobResult:
    tasks = swarm.tasks_of(service)
    last = [slot[-1] for slot in swarm.slots_of(service)]
    state, error = job_result(service, tasks)
    if state == "running":
        error = error or "it was not started"
    return JobResult(
        error=error,
        completed=sum(task.state == "complete" for task in last),
        wanted=len(last) if service.is_global else service.replicas,
        nodes=tuple(sorted({swarm.node_of(task).name for task in tasks if task.container_id})),
        logs=_logs(swarm, service, read_log),
    )


def _logs(swarm: SwarmListing, service: SwarmService, read_log: LogReader) -> tuple[JobLog, ...]:
    """Return the logs of each replica's last container, those of failed ones first."""
    tasks = []
    for slot in swarm.slots_of(service):
        tasks += [task for task in slot if task.container_id][-1:]
    tasks = [task for task in tasks if task.node_id in swarm.ready_ids]
    tasks = sorted(tasks, key=lambda task: task.state == "complete")[:MAX_LOGGED_TASKS]
    logs = []
    for task in tasks:
        lines = log_lines(read_log(task))
        kept = _last_lines(lines, MAX_LOG_CHARACTERS // len(tasks))
        is_cut = len(kept) < len(lines) or len(lines) >= LOG_LINES
        name = f"{service.name}.{task.slot}.{task.id}"
        if kept:
            logs.append(JobLog(name, swarm.node_of(task).name, "\n".join(kept), is_cut))
    return tuple(logs)


def _last_lines(lines: Sequence[str], room: int) -> list[str]:
    kept: list[str] = []
    for line in reversed(lines):
        room -= len(line) + 1
        if room < 0:
            break
        kept.insert(0, line)
    return kept

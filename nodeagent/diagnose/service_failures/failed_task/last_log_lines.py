"""Reads the last log lines of failed tasks, which `diagnose` shows as evidence."""

from __future__ import annotations

from collections.abc import Sequence

from nodeagent.agent.features.service_failures import tasks
from nodeagent.agent.features.service_failures.records import SwarmState
from nodeagent.diagnose.collect import Context, map_concurrently
from nodeagent.diagnose.engine.containers import read_containers
from nodeagent.diagnose.use.stopped_containers import last_log_lines
from nodeagent.machine.swarm.services import SwarmService

LOG_LINES = 5
LOG_TIMEOUT_S = 0.7  # a manager gets a log from the task's node, which may never answer


def task_logs(
    context: Context, state: SwarmState, failing: Sequence[SwarmService]
) -> dict[str, list[str]]:
    """Return the end of the log of each service's last task that has ended, by the task's id."""
    from nodeagent.agent.features.service_failures.publish import ended_tasks

    local_ids = {container["id"] for container in context.cached(read_containers)}
    path_by_task = {}
    for service in failing[: tasks.SERVICES_PER_REQUEST]:
        for task in ended_tasks(state, service.id)[:1]:
            if task.container_id in local_ids:
                path_by_task[task.id] = f"/containers/{task.container_id}"
            elif task.container_id:
                path_by_task[task.id] = f"/tasks/{task.id}"
    return _read_logs(context, path_by_task)


def _read_logs(context: Context, paths_by_name: dict[str, str]) -> dict[str, list[str]]:
    return map_concurrently(
        lambda name: last_log_lines(context, paths_by_name[name], LOG_LINES),
        paths_by_name,
        LOG_TIMEOUT_S * context.probes.timeout_factor,
    )

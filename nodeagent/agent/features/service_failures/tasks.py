"""Reads the Swarm's services and tasks on a manager, and selects those that may be failing.

Both the agent and `diagnose` use this module.
"""

from __future__ import annotations

import json
import urllib.parse
from collections.abc import Callable, Collection, Sequence
from typing import Any

from nodeagent.agent.features.service_failures.records import SwarmSnapshot
from nodeagent.core.errors import HostError
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.services import SwarmService, SwarmTask
from nodeagent.shared.records.job_records import JobResult

#: Returns the body of the Engine's answer to `GET PATH`, or raises HostError.
Query = Callable[[str], Any]

SERVICES_PER_REQUEST = 20  # limits the size of an answer


def list_services(query: Query) -> list[SwarmService]:
    """Return all services with their numbers of tasks. A healthy Swarm needs no other request."""
    return [SwarmService(entry) for entry in _list(query, "/services?status=true")]


def select_suspects(
    services: Sequence[SwarmService],
    failing: Collection[str],
    *,
    trusts_global_counts: bool = False,
) -> list[SwarmService]:
    """Return the services whose tasks have to be read.

    `failing` are the services that failed recently: between two crashes, their count looks correct.
    A global service's counts hide a node whose task has ended. `diagnose` sets
    `trusts_global_counts`, because the agents report such a service to it through `failing`.
    """
    return [
        service
        for service in services
        if service.name in failing or is_suspect(service, trusts_global_counts=trusts_global_counts)
    ]


def is_settled(service: SwarmService) -> bool:
    """Whether a service has the number of tasks that the Swarm wants, and no unfinished update."""
    has_its_tasks = service.running_tasks == service.desired_tasks
    return has_its_tasks and service.update_state in ("", "completed")


def is_suspect(service: SwarmService, *, trusts_global_counts: bool = False) -> bool:
    """Whether a service's counts are not enough to judge it, so that its tasks have to be read."""
    if service.is_one_off:
        return False
    if result := JobResult.of(service):
        return bool(result.error)
    if service.is_updating or service.is_paused or service.was_rolled_back_by_swarm:
        return True
    if service.is_job:
        return service.is_global or service.completed_tasks < service.replicas
    if service.is_global:
        return not (trusts_global_counts and service.running_tasks and is_settled(service))
    return service.has_task_counts and service.running_tasks != service.replicas


def read_swarm_state(
    query: Query, services: Sequence[SwarmService], suspects: Sequence[SwarmService], now: float
) -> SwarmSnapshot:
    """Return a snapshot for explaining the suspects, without reports or logs; raises HostError.

    The tasks of other services are by far the longest list. They are read only while a task is
    waiting for a node or an address, which they may be occupying.
    """
    suspect_ids = [service.id for service in suspects]
    tasks: list[JsonObject] = []
    for start in range(0, len(suspect_ids), SERVICES_PER_REQUEST):
        tasks += _list(query, "/tasks", {"service": suspect_ids[start:][:SERVICES_PER_REQUEST]})
    if any(_is_waiting(SwarmTask(task)) for task in tasks):
        running = _list(query, "/tasks", {"desired-state": ["running"]})
        tasks += [task for task in running if SwarmTask(task).service_id not in suspect_ids]
    return SwarmSnapshot(
        now=now,
        services=[service.data for service in services],
        tasks=tasks,
        nodes=_list(query, "/nodes"),
        networks=_list(query, "/networks", {"scope": ["swarm"]}),
    )


def list_tasks(query: Query, service: SwarmService) -> list[SwarmTask]:
    """Return the tasks of a service that should be running; raises HostError."""
    filters = {"service": [service.id], "desired-state": ["running"]}
    return [SwarmTask(entry) for entry in _list(query, "/tasks", filters)]


def _is_waiting(task: SwarmTask) -> bool:
    return task.is_wanted and task.state in ("new", "pending")


def _list(query: Query, path: str, filters: JsonObject | None = None) -> list[JsonObject]:
    if filters:
        path += f"?filters={urllib.parse.quote(json.dumps(filters))}"
    objects = query(path)
    if not isinstance(objects, list) or not all(isinstance(each, dict) for each in objects):
        raise HostError("read", f"the Swarm's {path.partition('?')[0]}", "the answer is not a list")
    return objects

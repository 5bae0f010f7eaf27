"""Reads a `SwarmState` from a manager's Engine, for the agent and for `diagnose`."""

from __future__ import annotations

import json
import urllib.parse
from collections.abc import Callable, Collection, Sequence
from typing import Any

from nodeagent.agent.features.service_failures.model import SwarmState
from nodeagent.core.errors import HostError
from nodeagent.core.json_text import nested_object
from nodeagent.diagnose.services.explanation import ServiceFailure
from nodeagent.machine.model import JsonObject

#: Returns the body of the Engine's answer to `GET PATH`, or raises HostError.
Query = Callable[[str], Any]

SERVICES_PER_REQUEST = 20  # limits the size of an answer
_NO_UPDATE = (None, "", "completed")
_UNPLACED_STATES = ("new", "pending")


def list_services(query: Query) -> list[JsonObject]:
    """Return all services with their numbers of tasks. A healthy Swarm needs no other request."""
    return _list(query, "/services?status=true")


def select_suspects(
    services: Sequence[JsonObject], failing: Collection[str], *, trusts_global_counts: bool = False
) -> list[JsonObject]:
    """Return the services whose tasks have to be read.

    `failing` names those that failed a moment ago: between two crashes, their count looks right.
    A global service's counts hide a node whose task has ended. `trusts_global_counts` is for
    `diagnose`, which learns of that from the agents, through `failing`.
    """
    return [
        each
        for each in services
        if each["Spec"]["Name"] in failing or _is_suspect(each, trusts_global_counts)
    ]


def is_settled(service: JsonObject) -> bool:
    """Whether a service has the number of tasks that the Swarm wants, and no unfinished update."""
    status = nested_object(service, "ServiceStatus")
    has_its_tasks = status.get("RunningTasks", 0) == status.get("DesiredTasks", 0)
    return has_its_tasks and nested_object(service, "UpdateStatus").get("State") in _NO_UPDATE


def _is_suspect(service: JsonObject, trusts_global_counts: bool) -> bool:
    """Ask `is_suspect`, except about the usual healthy service: its module is slow to import."""
    mode = service["Spec"]["Mode"]
    has_tasks = nested_object(service, "ServiceStatus").get("RunningTasks", 0) > 0
    is_trusted_global = trusts_global_counts and "Global" in mode and has_tasks
    if ("Replicated" in mode or is_trusted_global) and is_settled(service):
        return False
    from nodeagent.diagnose.services.explain import is_suspect

    return is_suspect(service)


def explain_suspects(state: SwarmState, suspects: Sequence[JsonObject]) -> list[ServiceFailure]:
    """Return the failures of the suspects. The state has too little to judge other services."""
    from nodeagent.diagnose.services.explain import explain_services

    names = {service["Spec"]["Name"] for service in suspects}
    return [failure for failure in explain_services(state) if failure.service in names]


def read_swarm_state(
    query: Query, services: Sequence[JsonObject], suspects: Sequence[JsonObject], now: float
) -> SwarmState:
    """Return the state that explains the suspects, without reports and logs; raises HostError.

    The tasks of other services are by far the longest list. They are read only while a task waits
    for a node or an address, which they may hold.
    """
    suspect_ids = [service["ID"] for service in suspects]
    tasks: list[JsonObject] = []
    for start in range(0, len(suspect_ids), SERVICES_PER_REQUEST):
        tasks += _list(query, "/tasks", {"service": suspect_ids[start:][:SERVICES_PER_REQUEST]})
    if any(map(_is_waiting, tasks)):
        running = _list(query, "/tasks", {"desired-state": ["running"]})
        tasks += [task for task in running if task.get("ServiceID") not in suspect_ids]
    return SwarmState(
        now=now,
        services=services,
        tasks=tasks,
        nodes=_list(query, "/nodes"),
        networks=_list(query, "/networks", {"scope": ["swarm"]}),
    )


def _is_waiting(task: JsonObject) -> bool:
    is_wanted = task["DesiredState"] not in ("shutdown", "remove")
    return is_wanted and task["Status"]["State"] in _UNPLACED_STATES


def _list(query: Query, path: str, filters: JsonObject | None = None) -> list[JsonObject]:
    if filters:
        path += f"?filters={urllib.parse.quote(json.dumps(filters))}"
    objects = query(path)
    if not isinstance(objects, list) or not all(isinstance(each, dict) for each in objects):
        raise HostError("read", f"the Swarm's {path.partition('?')[0]}", "the answer is no list")
    return objects

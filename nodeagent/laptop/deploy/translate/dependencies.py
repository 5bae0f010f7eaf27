"""Translates `depends_on` into an order without cycles."""

from __future__ import annotations

from collections.abc import Mapping
from typing import cast, get_args

from nodeagent.laptop.deploy.specs import Condition
from nodeagent.laptop.deploy.translate.entries import Entry
from nodeagent.spec.value_types import did_you_mean

Dependencies = Mapping[str, Mapping[str, Condition]]  # by the keys of both services


def dependencies(services: Entry) -> Dependencies:
    """Return what each service waits for.

    Compose refuses a cycle and an undefined service. They get only a warning here, because
    `docker stack deploy` accepts them.
    """
    edges = {each.key: _defined(each["depends_on"], services) for each in services}
    reachable = {key: _reachable(key, edges) for key in edges}
    for key, awaited in edges.items():
        for other in [other for other in awaited if key in reachable[other]]:
            message = f"depends_on {other} has no effect, because it is part of a cycle"
            services[key]["depends_on"][other].warn(message, "remove one of the dependencies")
            del awaited[other]
    return edges


def awaited_to_complete(edges: Dependencies) -> set[str]:
    pairs = [pair for awaited in edges.values() for pair in awaited.items()]
    return {key for key, condition in pairs if condition == "service_completed_successfully"}


def _defined(depends_on: Entry, services: Entry) -> dict[str, Condition]:
    awaited = {}
    for entry in depends_on:
        is_inactive = entry.key in entry.project.inactive_services
        if entry.key in services:
            condition = entry["condition"].choice(get_args(Condition)) or "service_started"
            awaited[entry.key] = cast("Condition", condition)
        elif entry["required"].value is False:
            continue
        elif is_inactive:
            message = f"depends_on {entry.key} has no effect, because its profile is not selected"
            entry.warn(message, "add --profile, or write `required: false`")
        else:
            message = f"depends_on {entry.key} has no effect, because there is no such service"
            entry.warn(message, did_you_mean(entry.key, services.value))
    return awaited


def _reachable(start: str, edges: Dependencies) -> set[str]:
    found: set[str] = set()
    pending = [start]
    while pending:
        new = edges[pending.pop()].keys() - found
        found |= new
        pending += new
    return found

"""Translates `depends_on` into an order without cycles."""

from __future__ import annotations

import graphlib
from collections.abc import Mapping
from typing import cast, get_args

from nodeagent.laptop.deploy.specs import Condition
from nodeagent.laptop.deploy.translate.entries import Entry
from nodeagent.spec.value_types import did_you_mean

Dependencies = Mapping[str, Mapping[str, Condition]]  # by the keys of both services


def dependencies(services: Entry) -> Dependencies:
    """Return what each service waits for. As Compose does, refuse a cycle and a missing service."""
    edges = {each.key: _defined(each["depends_on"], services) for each in services}
    try:
        graphlib.TopologicalSorter(edges).prepare()
    except graphlib.CycleError as error:
        cycle = error.args[1][::-1]  # each service waits for the next one
        message = f"the services wait for each other: {' -> '.join(cycle)}"
        hint = "remove one of these from depends_on or links"
        services[cycle[0]]["depends_on"][cycle[1]].refuse(message, hint)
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
            message = f"it depends on {entry.key}, whose profile is not selected"
            entry.refuse(message, "add --profile, or write `required: false` in depends_on")
        elif not services[entry.key].is_reported:
            hint = did_you_mean(entry.key, services.value) or "remove it from depends_on or links"
            entry.refuse(f"it depends on {entry.key}, which is not a service of this stack", hint)
    return awaited

"""Reads the label `nodeagent.move`, which release 0.2.0 gave to a service whose tasks it moved.

That release added a constraint `node.id != X`, changed `UpdateConfig`, and kept the owner's values
and previous spec in the label. Afterwards the label stays in the Swarm's `PreviousSpec`. It is only
read here, never written.
"""

from __future__ import annotations

import copy

from nodeagent.core import json_text
from nodeagent.core.json_text import nested_object
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.services import SwarmService

MOVE_LABEL = "nodeagent.move"

_NO_PLATFORM = [{"Architecture": "none", "OS": "none"}]  # kept new tasks from being scheduled
_OVERRIDDEN = {"Order": "start-first", "FailureAction": "pause"}  # in `UpdateConfig`


def has_label(spec: JsonObject | None) -> bool:
    return MOVE_LABEL in nested_object(spec or {}, "Labels")


def read(spec: JsonObject | None) -> JsonObject:
    """Return the label's JSON; an empty object if the label is missing or damaged."""
    try:
        label = json_text.parse(nested_object(spec or {}, "Labels").get(MOVE_LABEL, ""))
    except ValueError:
        return {}
    return label if isinstance(label, dict) else {}


def owners_spec(spec: JsonObject) -> JsonObject:
    """Return a spec without the label, and without the changes that the label describes."""
    if not has_label(spec):
        return spec
    label = read(spec)
    spec = copy.deepcopy(spec)
    del spec["Labels"][MOVE_LABEL]
    if label.get("phase") not in ("moving", "stopping"):
        return spec
    placement = nested_object(spec, "TaskTemplate", "Placement")
    added = label.get("constraints", ())
    constraints = [each for each in placement.get("Constraints", ()) if each not in added]
    _set_or_remove(placement, "Constraints", constraints or None)
    if placement.get("Platforms") == _NO_PLATFORM:
        _set_or_remove(placement, "Platforms", nested_object(label, "placement").get("Platforms"))
    if not placement and "placement" not in label:
        spec["TaskTemplate"].pop("Placement", None)
    if _OVERRIDDEN.items() <= nested_object(spec, "UpdateConfig").items():
        _set_or_remove(spec, "UpdateConfig", label.get("update"))
    return spec


def previous_spec(service: SwarmService) -> JsonObject | None:
    """Return the spec that the owner wrote before the present one; None if there is none."""
    if service.previous is None:
        return None
    previous = owners_spec(service.previous)
    if previous != owners_spec(service.spec):
        return previous
    for spec in (service.spec, service.previous):
        if has_label(spec):
            return nested_object(read(spec), "previous") or None
    return previous


def _set_or_remove(values: JsonObject, key: str, value: object) -> None:
    values[key] = value
    if value is None:
        del values[key]

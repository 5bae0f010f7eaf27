"""The settings that `deploy` adds to a service where its file has none.

A label lists them, separated by commas, so that they can be told from the file's own. They are not
a part of a release, and never count as a change. Those of the health check are listed in a label of
the container, which each task keeps. This module has no side effects.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping
from typing import Any

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.json_text import JsonObject, nested_object
from nodeagent.machine.swarm.services import ADDED_LABEL

_CONTAINER = ("TaskTemplate", "ContainerSpec")


@frozen_dataclass
class Section:
    """An object in a service's spec that can get settings."""

    parent: tuple[str, ...]  # the path of the object that has the label
    key: str
    created_with: Mapping[str, Any]  # without these, its zeros would replace the Swarm's defaults

    def is_added_to(self, spec: JsonObject) -> bool:
        return ADDED_LABEL in nested_object(spec, *self.parent, "Labels")

    def add(self, spec: JsonObject, settings: Mapping[str, Any]) -> JsonObject:
        """Return the spec with these settings, which it must not have yet."""
        spec = copy.deepcopy(spec)
        parent = self._parent_in(spec)
        parent[self.key] = {**(parent.get(self.key) or self.created_with), **settings}
        parent["Labels"] = {**nested_object(parent, "Labels"), ADDED_LABEL: ",".join(settings)}
        return spec

    def remove(self, spec: JsonObject, unless_in: JsonObject | None = None) -> JsonObject:
        """Return the spec without the added settings, except those that `unless_in` has."""
        if not self.is_added_to(spec):
            return spec
        spec = copy.deepcopy(spec)
        parent, kept = self._parent_in(spec), nested_object(unless_in or {}, *self.parent, self.key)
        removed = set(str(parent["Labels"].pop(ADDED_LABEL)).split(",")).difference(kept)
        own = {key: it for key, it in nested_object(parent, self.key).items() if key not in removed}
        parent[self.key] = own or None
        return spec

    def _parent_in(self, spec: JsonObject) -> JsonObject:
        for key in self.parent:
            spec = spec[key]
        return spec


#: Its label also shows that the task has a health check, which may be the image's.
HEALTH_CHECK = Section(_CONTAINER, "Healthcheck", {})
UPDATE_CONFIG = Section((), "UpdateConfig", {"Parallelism": 1})


def without_added(spec: JsonObject, unless_in: JsonObject | None = None) -> JsonObject:
    """Return a spec as its file has it. See `Section.remove`."""
    return UPDATE_CONFIG.remove(HEALTH_CHECK.remove(spec, unless_in), unless_in)

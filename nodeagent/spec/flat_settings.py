"""A spec as a flat mapping of settings, in which two specs can be compared key by key."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from nodeagent.spec import spec
from nodeagent.spec.keys_and_defaults.top_level import Cluster

Key = tuple[str, ...]  # the path to a setting, such as ("engine", "options", "debug")
Settings = Mapping[Key, Any]  # without those that have their default; no value is None

# Sections go no deeper than the keys of daemon.json, whose values are compared as a whole.
MAX_DEPTH = 3


def flatten(cluster: Cluster) -> dict[Key, Any]:
    """Return the settings of a spec or a cluster file."""
    return _flatten(spec.dump(cluster), ())


def _flatten(section: Mapping[str, Any], path: Key) -> dict[Key, Any]:
    settings: dict[Key, Any] = {}
    for name, value in section.items():
        key = (*path, name)
        if isinstance(value, Mapping) and value and len(key) < MAX_DEPTH:
            settings |= _flatten(value, key)
        elif value is not None:
            settings[key] = value
    return settings


def nest(settings: Settings) -> dict[str, Any]:
    """Return settings in the sections of a spec, as plain data for YAML."""
    content: dict[str, Any] = {}
    for key, value in settings.items():
        section = content
        for name in key[:-1]:
            section = section.setdefault(name, {})
        if value == {}:  # an empty section, such as `engine.log`, to which other keys may add
            section.setdefault(key[-1], {})
        else:
            section[key[-1]] = value
    return content


def dotted(key: Key) -> str:
    return ".".join(key)


def format_value(value: object) -> str:
    """Return a setting's value in one line, as it could be written in YAML."""
    if value is None:
        return "(default)"
    if isinstance(value, list):
        return f"[{', '.join(map(format_value, value))}]"
    return value if isinstance(value, str) else json.dumps(value)

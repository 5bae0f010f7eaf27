"""Validates `engine.options`, into which people paste a whole daemon.json.

`daemon_json_schema.py` knows what any Engine accepts. This module adds what a node's Engine cannot
have. Each option is judged by itself, so that every problem is reported with the line of its key.
"""

from __future__ import annotations

import json
from typing import Any

from nodeagent.spec import daemon_json_schema

_SET_FOR_CLASSIC = "nodeagent sets it for a classic Swarm, and a native Swarm excludes it"
# Keys of daemon.json that `engine.options` cannot have, each with the reason.
FORBIDDEN_OPTIONS = {
    "live-restore": _SET_FOR_CLASSIC,
    "cluster-store": _SET_FOR_CLASSIC,
    "cluster-advertise": _SET_FOR_CLASSIC,
    "cluster-store-opts": _SET_FOR_CLASSIC,
    "hosts": "docker.service sets it, and the Engine does not start with both",
    "containerd": "docker.service may set it, and the Engine does not start with both",
    "pidfile": "nodeagent looks for the Engine's process in /run/docker.pid",
    "exec-root": "nodeagent looks for the Engine's network namespaces in /run/docker",
}
_REMOVE_IT = "remove it"
_HINT_FOR_HOSTS = "remove it; from another computer, use DOCKER_HOST=ssh://USER@HOST"

# Values that ask for nothing but what the Engine does without the key.
_DEFAULT_VALUES: dict[str, tuple[Any, ...]] = {
    "live-restore": (False,),
    "cluster-store": ("",),
    "cluster-advertise": ("",),
    "cluster-store-opts": ({},),
    "hosts": ([], ["fd://"], ["unix:///var/run/docker.sock"], ["unix:///run/docker.sock"]),
    "containerd": ("", "/run/containerd/containerd.sock"),
    "pidfile": ("", "/var/run/docker.pid", "/run/docker.pid"),
    "exec-root": ("", "/var/run/docker", "/run/docker"),
    "data-root": ("",),
    "storage-driver": ("",),
    "log-driver": ("",),
    "log-opts": ({},),
}

LOG_OPTIONS = ("log-driver", "log-opts")  # either one replaces nodeagent's log rotation


def normalize(options: dict[str, Any]) -> dict[str, Any]:
    """Return the options with the types that daemon.json needs, less those in `_DEFAULT_VALUES`."""
    normalized = {}
    for key, value in daemon_json_schema.normalize_types(options).items():
        if value not in _DEFAULT_VALUES.get(key, ()):
            normalized[key] = value
    log_opts = normalized.get("log-opts")
    if isinstance(log_opts, dict):
        for name, value in log_opts.items():
            if isinstance(value, int):  # also true and false; the Engine takes only strings
                log_opts[name] = json.dumps(value)
    return normalized


def problem_and_hint(key: str, value: Any) -> tuple[str, str]:
    """Return why a spec cannot have this normalized option, and a hint; ("", "") if it can."""
    if key in FORBIDDEN_OPTIONS:
        hint = _HINT_FOR_HOSTS if key == "hosts" else _REMOVE_IT
        return f"{key} cannot be given here: {FORBIDDEN_OPTIONS[key]}", hint
    if value is None:
        return f"{key} has no value", _REMOVE_IT
    problem = daemon_json_schema.first_problem({key: value})
    if problem:
        return problem, ""
    if key == "data-root" and not (value.startswith("/") and value.isprintable()):
        return f"data-root is {json.dumps(value)}, and has to be an absolute path", ""
    if key == "storage-driver":
        return _storage_driver_problem(value), ""
    if key == "log-opts":
        for name, inner in value.items():
            if not isinstance(inner, str):
                return f"log-opts {name} is {json.dumps(inner)}, and has to be a text", ""
    return "", ""


def _storage_driver_problem(name: str) -> str:
    """Return a message if the name is misspelt; any other may be a plugin's or a snapshotter's."""
    drivers = daemon_json_schema.CHOICES["storage-driver"]
    if name in drivers:
        return ""
    intended_name = daemon_json_schema.closest_match(name, drivers)
    if intended_name:
        return f"storage-driver is {json.dumps(name)}: did you mean {intended_name}?"
    return ""

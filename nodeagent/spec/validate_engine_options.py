"""Converts, refuses and warns of `engine.options`, into which people paste a whole daemon.json.

`daemon_json_schema.py` knows what any Engine accepts. This module adds what a node's Engine cannot
have. Each option is refused by itself, so that every problem is reported with the line of its key.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any

from nodeagent.core.port_numbers import DNS_ADDRESS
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
    for key, value in _normalize_types(options).items():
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


def option_warnings(options: dict[str, Any]) -> Iterator[tuple[str, str, str]]:
    """Yield a key, a message and a hint for each option that an Engine may accept to its harm."""
    if options.get("iptables") is False:
        message = "iptables is false, so containers reach no other network, and published ports "
        message += "of services do not answer"
        yield "iptables", message, "remove it, unless you write those rules yourself"
    if options.get("bridge") == "none":
        message = "bridge is none, so `docker run` and `docker build` have no network by default"
        yield "bridge", message, "remove it, unless every container names its network"
    if "graph" in options:
        message = "graph was removed in Docker Engine 23.0, and newer Engines do not start with it"
        yield "graph", message, "write data-root"
    if options.get("dns") and DNS_ADDRESS not in options["dns"]:
        message = "dns replaces the node's resolver, so containers do not find Consul's names"
        yield "dns", message, f"remove it, or put {DNS_ADDRESS} first"
    log_keys = [key for key in LOG_OPTIONS if key in options]
    is_json_file = options.get("log-driver", "json-file") == "json-file"
    if log_keys and is_json_file and "max-size" not in options.get("log-opts", {}):
        message = f"{log_keys[-1]} replaces nodeagent's log rotation, so logs grow without limit"
        yield log_keys[-1], message, "add max-size to log-opts"


def _normalize_types(options: dict[str, Any]) -> dict[str, Any]:
    """Return a spec's options with their values converted to the types that daemon.json needs.

    People omit the brackets around a single list entry, and quote numbers. Only unambiguous values
    are converted.
    """
    # PyYAML leaves an escaped surrogate pair as two characters; this round trip joins them.
    options = json.loads(json.dumps(options))  # noqa: TID251 - our own text, also of NaN
    converted = {}
    for key, value in options.items():
        expected_type, _ = daemon_json_schema.TYPE_BY_KEY.get(key, (object, ""))
        converted[key] = _convert_to_type(expected_type, value)
    return converted


def _convert_to_type(kind: type, value: Any) -> Any:
    if kind is str and type(value) is int:
        return str(value)
    if not isinstance(value, str):
        return value
    if kind is list and not re.search(r"[\s,]", value):
        return [value]
    if kind is int and re.fullmatch(r"[0-9]{1,9}", value):
        return int(value)
    if kind is bool and value in ("true", "false"):
        return value == "true"
    return value

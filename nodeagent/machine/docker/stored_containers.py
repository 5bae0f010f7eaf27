"""Reads the files of an Engine's containers: config.v2.json, hostconfig.json and JSON logs."""

from __future__ import annotations

import contextlib
from typing import NamedTuple, TypedDict

from nodeagent.core import json_text
from nodeagent.machine.docker.containers import CONFIG_FILE
from nodeagent.machine.docker.timestamps import parse_timestamp
from nodeagent.machine.model import JsonObject
from nodeagent.machine.probes.protocol import PROBE_LABEL, Probes

MAX_CONTAINERS = 500
#: The options of `docker update` that can stop a container, by their keys in hostconfig.json.
LIMITS = {"Memory": "memory", "PidsLimit": "pids-limit", "CpuQuota": "cpu-quota"}


class StoredContainer(TypedDict):
    """A container, without its environment and its command, which may hold secrets."""

    id: str
    name: str
    image: str
    service: str  # the Swarm service of which it is a task
    service_id: str
    state: str  # created | running | paused | restarting | exited | stopped (by somebody)
    pid: int
    began_at: float  # in s since 1970; 0 for never
    ended_at: float
    restarts: int
    exit_code: int
    error: str  # why the Engine could not start it
    is_killed: bool  # by the OOM killer
    is_told_to_stop: bool  # it was sent the stop signal, or any other signal
    is_passing: bool  # it is removed when it exits (`--rm`)
    policy: str  # the restart policy: no | always | unless-stopped | on-failure
    ports: list[str]  # published, or configured: `ADDRESS:PORT/PROTOCOL`; the address is often ""
    networks: list[str]
    mounts: dict[str, str]  # paths on this machine, by their paths in the container
    binds: list[str]  # the paths in the container of its bind mounts
    written: list[str]  # the paths in the container of its writable mounts
    logs: list[str]  # the driver, and its address if it has one
    limits: dict[str, str]


def read_all(probes: Probes, data_root: str) -> list[StoredContainer]:
    """Return the containers below a data-root, running or not, unless their files are damaged.

    Such damage is a fault of the Engine, not of a container. The container that `diagnose` starts
    is left out too.
    """
    containers = []
    probes.stat(f"{data_root}/containers")  # raises PermissionError, where `glob` finds nothing
    for path in probes.glob(f"{data_root}/containers/*/{CONFIG_FILE}")[:MAX_CONTAINERS]:
        with contextlib.suppress(ValueError, KeyError, TypeError, AttributeError):
            file = json_text.parse(probes.read(path) or "")
            host_config = json_text.parse(
                probes.read(path.replace(CONFIG_FILE, "hostconfig.json")) or ""
            )
            if PROBE_LABEL not in json_text.nested_object(file, "Config", "Labels"):
                containers.append(_parse_container(file, host_config))
    return containers


def _parse_container(file: JsonObject, host_config: JsonObject) -> StoredContainer:
    state = file["State"]
    labels = json_text.nested_object(file, "Config", "Labels")
    mounts = {
        target: mount
        for target, mount in json_text.nested_object(file, "MountPoints").items()
        if mount["Source"]
    }
    return {
        "id": file["ID"],
        "name": file["Name"].lstrip("/"),
        "image": file["Config"]["Image"],
        "service": labels.get("com.docker.swarm.service.name", ""),
        "service_id": labels.get("com.docker.swarm.service.id", ""),
        "state": _container_state(file),
        "pid": state["Pid"],
        "began_at": parse_timestamp(state["StartedAt"]),
        "ended_at": parse_timestamp(state["FinishedAt"]),
        "restarts": file["RestartCount"],
        "exit_code": state["ExitCode"],
        "error": state["Error"],
        "is_killed": state["OOMKilled"],
        "is_told_to_stop": bool(file.get("HasBeenManuallyStopped")),
        "is_passing": host_config["AutoRemove"],
        "policy": host_config["RestartPolicy"]["Name"] or "no",
        "ports": _published_ports(file, host_config),
        "networks": sorted(json_text.nested_object(file, "NetworkSettings", "Networks")),
        "mounts": {target: mount["Source"] for target, mount in mounts.items()},
        "binds": [target for target, mount in mounts.items() if mount.get("Type") == "bind"],
        "written": [
            target
            for target, mount in json_text.nested_object(file, "MountPoints").items()
            if mount["RW"]
        ],
        "logs": log_target(
            host_config["LogConfig"]["Type"],
            json_text.nested_object(host_config, "LogConfig", "Config"),
        ),
        "limits": {option: str(host_config.get(key) or 0) for key, option in LIMITS.items()},
    }


def _container_state(file: JsonObject) -> str:
    for state in ("Paused", "Restarting", "Running"):
        if file["State"].get(state):
            return state.lower()
    if file.get("HasBeenManuallyStopped"):
        return "stopped"
    return "exited" if parse_timestamp(file["State"]["StartedAt"]) else "created"


def _published_ports(file: JsonObject, host_config: JsonObject) -> list[str]:
    """Return the published ports: those that were requested, and those that the Engine chose."""
    ports = set()
    for bindings in (
        json_text.nested_object(host_config, "PortBindings"),
        json_text.nested_object(file, "NetworkSettings", "Ports"),
    ):
        for container_port, host_ports in bindings.items():
            for binding in host_ports or ():
                address = binding["HostIp"].replace("0.0.0.0", "")
                if ":" not in address and binding["HostPort"].strip("0").isdecimal():
                    ports.add(f"{address}:{binding['HostPort']}/{container_port.partition('/')[2]}")
    return sorted(ports)


def log_target(driver: str, options: JsonObject) -> list[str]:
    """Return a log driver, and its address if containers cannot start without reaching that."""
    address = options.get(f"{driver}-address", "localhost:24224" if driver == "fluentd" else "")
    is_needed = address and options.get("fluentd-async") != "true"
    if is_needed and not address.startswith(("udp", "unix")):
        return [driver, address.rpartition("//")[2]]
    return [driver]


# -- The json-file log format


class LogRecord(NamedTuple):
    at: float  # in s since 1970
    text: str  # with its newline


def parse_record(line: str) -> LogRecord | None:
    """Return the record in a line; None if the line is cut off, or is in another format."""
    try:
        record = json_text.parse(line)
        return LogRecord(parse_timestamp(str(record["time"])), str(record["log"]))
    except (ValueError, KeyError, TypeError):
        return None

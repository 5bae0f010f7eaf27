"""All containers of an Engine, those that have ended too, by the two files it keeps of each."""

from __future__ import annotations

import contextlib
import re
from datetime import datetime
from typing import TypedDict

from nodeagent.machine import json_text
from nodeagent.machine.consul_api import section
from nodeagent.machine.model import JsonObject
from nodeagent.machine.probe_protocol import Probes
from nodeagent.machine.published_containers import FILE

MAX_CONTAINERS = 500
#: The options of `docker update` that can stop a container, by their keys in hostconfig.json.
LIMITS = {"Memory": "memory", "PidsLimit": "pids-limit", "CpuQuota": "cpu-quota"}


class StoredContainer(TypedDict):
    """A container, without its variables and its command: they may hold secrets."""

    id: str
    name: str
    image: str
    service: str  # the Swarm's, whose task it is
    service_id: str
    state: str  # created | running | paused | restarting | exited | stopped (by somebody)
    pid: int
    began_at: float  # in s since 1970; 0 for never
    ended_at: float
    restarts: int
    exit_code: int
    error: str  # why the Engine could not start it
    is_killed: bool  # for lack of memory
    is_told_to_stop: bool  # or it was sent another signal
    is_passing: bool  # it is removed as it ends
    policy: str  # by which it is restarted: no | always | unless-stopped | on-failure
    ports: list[str]  # that it publishes, or would: `ADDRESS:PORT/PROTOCOL`, mostly without address
    networks: list[str]
    mounts: dict[str, str]  # paths of this machine, by where it has them
    written: list[str]  # where it has those that it may write to
    logs: list[str]  # the driver, and its address if it has one
    limits: dict[str, str]


def read_all(probes: Probes, data_root: str) -> list[StoredContainer]:
    """Return them; one whose files are damaged is the Engine's trouble, and is left out."""
    containers = []
    probes.stat(f"{data_root}/containers")  # raises PermissionError, where `glob` finds nothing
    for path in probes.glob(f"{data_root}/containers/*/{FILE}")[:MAX_CONTAINERS]:
        with contextlib.suppress(ValueError, KeyError, TypeError, AttributeError):
            file = json_text.parse(probes.read(path) or "")
            settings = json_text.parse(probes.read(path.replace(FILE, "hostconfig.json")) or "")
            containers.append(_container(file, settings))
    return containers


def _container(file: JsonObject, settings: JsonObject) -> StoredContainer:
    state = file["State"]
    labels = section(file, "Config", "Labels")
    mounts = {
        place: mount for place, mount in section(file, "MountPoints").items() if mount["Source"]
    }
    return {
        "id": file["ID"],
        "name": file["Name"].lstrip("/"),
        "image": file["Config"]["Image"],
        "service": labels.get("com.docker.swarm.service.name", ""),
        "service_id": labels.get("com.docker.swarm.service.id", ""),
        "state": _state(file),
        "pid": state["Pid"],
        "began_at": time_of(state["StartedAt"]),
        "ended_at": time_of(state["FinishedAt"]),
        "restarts": file["RestartCount"],
        "exit_code": state["ExitCode"],
        "error": state["Error"],
        "is_killed": state["OOMKilled"],
        "is_told_to_stop": bool(file.get("HasBeenManuallyStopped")),
        "is_passing": settings["AutoRemove"],
        "policy": settings["RestartPolicy"]["Name"] or "no",
        "ports": _ports(file, settings),
        "networks": sorted(section(file, "NetworkSettings", "Networks")),
        "mounts": {place: mount["Source"] for place, mount in mounts.items()},
        "written": [place for place, mount in section(file, "MountPoints").items() if mount["RW"]],
        "logs": log_target(settings["LogConfig"]["Type"], section(settings, "LogConfig", "Config")),
        "limits": {option: str(settings.get(key) or 0) for key, option in LIMITS.items()},
    }


def _state(file: JsonObject) -> str:
    for state in ("Paused", "Restarting", "Running"):
        if file["State"].get(state):
            return state.lower()
    if file.get("HasBeenManuallyStopped"):
        return "stopped"
    return "exited" if time_of(file["State"]["StartedAt"]) else "created"


def _ports(file: JsonObject, settings: JsonObject) -> list[str]:
    """Return those that were asked for, and those that the Engine has chosen."""
    ports = set()
    for bindings in (section(settings, "PortBindings"), section(file, "NetworkSettings", "Ports")):
        for inside, outsides in bindings.items():
            for outside in outsides or ():
                address = outside["HostIp"].replace("0.0.0.0", "")
                if ":" not in address and outside["HostPort"].strip("0").isdecimal():
                    ports.add(f"{address}:{outside['HostPort']}/{inside.partition('/')[2]}")
    return sorted(ports)


def log_target(driver: str, options: JsonObject) -> list[str]:
    """Return a log driver, and where it connects to if no container starts without that."""
    address = options.get(f"{driver}-address", "localhost:24224" if driver == "fluentd" else "")
    is_needed = address and options.get("fluentd-async") != "true"
    if is_needed and not address.startswith(("udp", "unix")):
        return [driver, address.rpartition("//")[2]]
    return [driver]


def time_of(text: str) -> float:
    """Return a time of the Engine's in s since 1970; 0 for the one that Go writes for none."""
    if text.startswith("0001"):
        return 0.0
    whole_seconds = re.sub(r"\.\d+", "", text).replace("Z", "+00:00")
    return datetime.fromisoformat(whole_seconds).timestamp()

"""Measures a node and its containers, for `ps --usage`.

It runs there: see machine/ssh/calls.py. It reads the cgroups itself, because the Engine needs a
request and a second for each container.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Mapping
from dataclasses import field

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.clock import SystemClock
from nodeagent.machine.docker.engine_requests import ask_running_engine
from nodeagent.machine.ssh.remote_programs import in_threads, read_text

CGROUPS = "/sys/fs/cgroup"
SAMPLE_S = 0.5  # a whole number of the 100 ms periods in which the kernel applies a CPU limit
_ENGINE_TIMEOUT_S = 3.0
_CONTAINER = re.compile(r"(?:docker-)?([0-9a-f]{64})(?:\.scope)?")  # with either cgroup driver


@frozen_dataclass
class Space:
    used_bytes: int
    total_bytes: int


@frozen_dataclass
class NodeMeasurement:
    cpus: Mapping[str, float] = field(default_factory=dict)  # these two by the container's id
    memory_bytes: Mapping[str, int | None] = field(default_factory=dict)
    memory: Space | None = None
    disk: Space | None = None
    error: str = ""  # why the node was not measured


def measure() -> NodeMeasurement:
    clock = SystemClock()
    is_v2 = os.path.exists(f"{CGROUPS}/cgroup.controllers")
    cgroups = _container_cgroups(CGROUPS if is_v2 else f"{CGROUPS}/cpuacct")
    before = {id_: (_cpu_s(path, is_v2), clock.monotonic()) for id_, path in cgroups.items()}
    clock.wait(SAMPLE_S)
    cpus = {}
    for id_, (first_s, started_at) in before.items():
        last_s = _cpu_s(cgroups[id_], is_v2)
        if first_s is not None and last_s is not None and last_s >= first_s:
            cpus[id_] = (last_s - first_s) / (clock.monotonic() - started_at)
    if not is_v2:
        cgroups = _container_cgroups(f"{CGROUPS}/memory")
    meminfo = read_text("/proc/meminfo")
    total_kib, available_kib = (_field(meminfo, name) for name in ("MemTotal:", "MemAvailable:"))
    return NodeMeasurement(
        cpus=cpus,
        memory_bytes={id_: _memory_bytes(path, is_v2) for id_, path in cgroups.items()},
        memory=Space((total_kib - available_kib) << 10, total_kib << 10),
        disk=in_threads(lambda _: _disk(), ["disk"], _ENGINE_TIMEOUT_S).get("disk"),
    )


def _container_cgroups(hierarchy: str) -> dict[str, str]:
    """Return each container's directory by its id, whatever its cgroup parent is."""
    found = {}
    for parent, names, _ in os.walk(hierarchy):
        matches = list(filter(None, map(_CONTAINER.fullmatch, names)))
        found.update({match[1]: f"{parent}/{match[0]}" for match in matches})
        names[:] = set(names) - {match[0] for match in matches}  # those include their children
    return found


def _cpu_s(cgroup: str, is_v2: bool) -> float | None:
    """Return the processor time so far; None if the container has ended."""
    with contextlib.suppress(OSError, ValueError):
        if is_v2:
            return _field(read_text(f"{cgroup}/cpu.stat"), "usage_usec") / 1e6
        return int(read_text(f"{cgroup}/cpuacct.usage")) / 1e9
    return None


def _memory_bytes(cgroup: str, is_v2: bool) -> int | None:
    """Return what `docker stats` shows: docker/cli, calculateMemUsageUnixNoCache."""
    file = "memory.current" if is_v2 else "memory.usage_in_bytes"
    cache_name = "inactive_file" if is_v2 else "total_inactive_file"
    with contextlib.suppress(OSError, ValueError):
        used = int(read_text(f"{cgroup}/{file}"))
        cache = _field(read_text(f"{cgroup}/memory.stat"), cache_name)
        return used - cache if cache < used else used
    return None


def _disk() -> Space | None:
    """Return the use of the disk that has Docker's data, without the blocks reserved for root."""
    with contextlib.suppress(OSError):
        disk = os.statvfs((ask_running_engine("/info") or {}).get("DockerRootDir", ""))
        used = (disk.f_blocks - disk.f_bfree) * disk.f_frsize
        return Space(used, used + disk.f_bavail * disk.f_frsize)
    return None


def _field(text: str, name: str) -> int:
    """Return the number that follows a name; raises ValueError if there is none."""
    words = text.split()
    return int(words[words.index(name) + 1])

"""Reads counters in /proc and /sys, and counts which containers and units hold something."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping

from nodeagent.core.errors import HostError
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.engine.containers import container_title, read_containers
from nodeagent.machine.linux import proc

MAX_TABLE_BYTES = 32 << 20  # of a list of mounts, maps, watches or sockets
MAX_COUNTING_S = 0.3  # for one pass through all processes
MAX_HOLDERS = 3


def read(context: Context, path: str, max_bytes: int = 65_536) -> str:
    """Return a file's text; "" if its process or cgroup has gone, or it is closed even to root."""
    try:
        return context.probes.read(path, max_bytes) or ""
    except (HostError, PermissionError):
        return ""


def read_number(context: Context, path: str) -> int:
    """Return the number in a file; 0 if there is none, as for `max`."""
    return find_number(r"\A(\d+)\s*\Z", read(context, path))


def find_number(pattern: str, text: str) -> int:
    """Return the number in a pattern's first group; 0 if no line matches."""
    match = re.search(pattern, text, re.MULTILINE)
    return int(match[1]) if match else 0


def sysctl_path(name: str) -> str:
    return f"/proc/sys/{name.replace('.', '/')}"


def read_link(context: Context, path: str) -> str:
    """Return the text of a link in /proc; "" if it has gone."""
    try:
        file = context.probes.stat(path)
    except (HostError, PermissionError):
        return ""
    return file.link if file else ""


def count_threads(context: Context, pid: int) -> int:
    return find_number(r"^Threads:\s+(\d+)", read(context, f"/proc/{pid}/status"))


def list_descriptors(context: Context, pid: int) -> tuple[str, ...]:
    return context.probes.glob(f"/proc/{pid}/fd/*")


def list_processes(context: Context) -> list[int]:
    return [int(path.split("/")[2]) for path in context.probes.glob("/proc/[0-9]*/comm")]


def count_by_process(
    context: Context, count: Callable[[int], int], pids: Iterable[int] | None = None
) -> dict[int, int]:
    """Return what each process holds, by default of all, as far as MAX_COUNTING_S allows."""
    allowed_s = MAX_COUNTING_S * context.probes.timeout_factor
    deadline_s = context.probes.clock()["uptime_s"] + allowed_s
    counts = {}
    for pid in context.cached(list_processes) if pids is None else pids:
        if held := count(pid):
            counts[pid] = held
        if context.probes.clock()["uptime_s"] > deadline_s:
            break
    return counts


def describe_holders(context: Context, counts: Mapping[int, int]) -> list[str]:
    """Return the programs that hold most, each with its service, container or unit."""
    containers = {each["id"]: each for each in context.cached(read_containers)}
    totals: Counter[str] = Counter()
    for pid, held in Counter(counts).most_common(1000):
        program = read(context, f"/proc/{pid}/comm").strip() or f"process {pid}"
        own_cgroups = read(context, f"/proc/{pid}/cgroup")
        ids = [each for each in proc.container_ids(own_cgroups) if each in containers]
        owner = container_title(containers[ids[0]]) if ids else proc.innermost_unit(own_cgroups)
        if owner:
            program += f" in {owner}"
        totals[program] += held
    return describe_biggest(totals)


def describe_biggest(totals: Counter[str]) -> list[str]:
    return [f"{name} ({held})" for name, held in totals.most_common(MAX_HOLDERS)]

"""Measures the limits of a unit or a container: those of its cgroup, and of its processes."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterator
from dataclasses import replace
from functools import partial

from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.host.memory import read_oom_kills
from nodeagent.diagnose.limits import proc_counters
from nodeagent.diagnose.limits.kinds_and_thresholds import LIMITS, Owner, Usage, is_near
from nodeagent.diagnose.limits.log_errors import find_error
from nodeagent.machine.linux.proc import paths_by_controller

CGROUPS = "/sys/fs/cgroup"
UNLIMITED_BYTES = 1 << 60  # cgroup v1 writes a number near 2**63 for no limit
MAX_PROCESSES = 64  # of one container, whose open files are counted
LOW_FILE_LIMIT = 4096  # above it, only the first process is looked at until there is an error
STALLED_PERCENT = 10  # of the last 10 s, in which all its tasks waited for memory


@frozen_dataclass
class Cgroup:
    """A cgroup in the hierarchy of one controller."""

    controller: str  # pids | memory
    path: str
    is_v1: bool

    @property
    def directory(self) -> str:
        root = f"{CGROUPS}/{self.controller}" if self.is_v1 else CGROUPS
        return f"{root}{self.path}".rstrip("/")

    def ancestors(self) -> Iterator[Cgroup]:
        path = self.path
        while path.strip("/"):
            path = posixpath.dirname(path)
            yield replace(self, path=path)


@frozen_dataclass(kw_only=True)
class Program:
    """A running daemon or container."""

    owner: Owner
    writer: str  # as in `LoggedError`
    pid: int
    age_s: float
    cgroups: tuple[Cgroup, ...]

    def owns(self, cgroup: Cgroup) -> bool:
        """Whether a cgroup is its own. Without the controller, a process is in one above."""
        return self.writer in cgroup.path


def read_cgroups(context: Context, pid: int) -> tuple[Cgroup, ...]:
    """Return a process's cgroups for the controllers pids and memory, as cgroups(7) lists them."""
    paths = paths_by_controller(proc_counters.read(context, f"/proc/{pid}/cgroup"))
    cgroups = []
    for controller in ("pids", "memory"):
        if controller in paths:
            cgroups.append(Cgroup(controller, paths[controller], is_v1=True))
        elif "" in paths:
            cgroups.append(Cgroup(controller, paths[""], is_v1=False))
    return tuple(cgroups)


def program_usages(context: Context, program: Program) -> Iterator[Usage]:
    for cgroup in filter(program.owns, program.cgroups):
        for usage in cgroup_usages(context, cgroup, program):
            yield with_owner(usage, program.owner)
    for usage in (*_open_files(context, program), *_memory_maps(context, program)):
        yield with_owner(usage, program.owner)


def with_owner(usage: Usage, owner: Owner) -> Usage:
    return replace(usage, unit=owner.unit, container=owner.container, service=owner.service)


def cgroup_usages(context: Context, cgroup: Cgroup, program: Program | None) -> Iterator[Usage]:
    """Measure the limits of a program's own cgroup, or of one that several programs share."""
    if cgroup.controller == "pids":
        yield from _tasks(context, cgroup, program)
    else:
        yield from _memory(context, cgroup, program)


def _members(context: Context, cgroup: Cgroup) -> list[int]:
    """Return the processes in a cgroup and in those directly below it."""
    below = context.probes.glob(f"{cgroup.directory}/*/cgroup.procs")
    lists = [
        proc_counters.read(context, path) for path in (f"{cgroup.directory}/cgroup.procs", *below)
    ]
    return [int(pid) for pid in re.findall(r"\d+", "\n".join(lists))]


def _tasks(context: Context, cgroup: Cgroup, program: Program | None) -> Iterator[Usage]:
    directory = cgroup.directory
    limit = proc_counters.read_number(context, f"{directory}/pids.max")
    if not limit:
        return
    used = proc_counters.read_number(context, f"{directory}/pids.current")
    refusals = proc_counters.find_number(
        r"^max (\d+)", proc_counters.read(context, f"{directory}/pids.events")
    )
    if program and program.owner.container and not refusals:
        return  # a container may have been given exactly as many as it needs
    error = find_error(context, "tasks", program.writer if program else "")
    refused_s_ago = None
    if refusals and is_near(used + 1, limit):
        refused_s_ago = 0.0
    elif (
        refusals
        and program
        and proc_counters.read_number(context, f"{directory}/pids.peak") >= limit
    ):
        refused_s_ago = 0.0 if error else program.age_s  # with a lower peak, it was raised since
    elif not is_near(used, limit):
        return
    members = _members(context, cgroup)
    threads = proc_counters.count_by_process(
        context, partial(proc_counters.count_threads, context), members
    )
    # A zombie counts against the limit, but is not listed in cgroup.procs.
    zombies = used - sum(threads.values()) if program and len(threads) == len(members) else 0
    has_zombies = bool(members) and 2 * zombies > used
    holders = proc_counters.describe_holders(context, threads)
    yield Usage(
        kind="tasks",
        limit=limit,
        used=used,
        source=f"{directory}/pids.max",
        holders=[f"zombie processes ({zombies})", *holders] if has_zombies else holders,
        has_zombies=has_zombies,
        error=error,
        refused_s_ago=refused_s_ago,
        refusal=f"pids.events: {refusals} refused" if refusals else "",
    )


def _memory(context: Context, cgroup: Cgroup, program: Program | None) -> Iterator[Usage]:
    files = {"memory": "memory.max", "memory-high": "memory.high"}
    if cgroup.is_v1:
        files = {"memory": "memory.limit_in_bytes"}
    for kind, name in files.items():
        source = f"{cgroup.directory}/{name}"
        limit = proc_counters.read_number(context, source)
        if not 0 < limit < UNLIMITED_BYTES:
            continue
        used = _memory_without_cache(context, cgroup)
        usage = Usage(kind=kind, limit=limit, used=used, source=source)
        if kind == "memory":
            usage = _with_last_kill(context, cgroup, usage, program)
        if is_near(used, limit):
            pressure = proc_counters.read(context, f"{cgroup.directory}/memory.pressure")
            percent = proc_counters.find_number(r"^full avg10=(\d+)", pressure)
            if percent >= STALLED_PERCENT:
                refusal = f"it waits for memory {percent} % of the time"
                usage = replace(usage, refused_s_ago=0.0, refusal=refusal)
        if usage.refusal or is_near(used, limit):
            members = _members(context, cgroup)
            sizes = proc_counters.count_by_process(
                context, partial(_resident_mib, context), members
            )
            holders = [
                f"{each[:-1]} MiB)" for each in proc_counters.describe_holders(context, sizes)
            ]
            yield replace(usage, holders=holders)


def _resident_mib(context: Context, pid: int) -> int:
    return (
        proc_counters.find_number(
            r"^VmRSS:\s+(\d+)", proc_counters.read(context, f"/proc/{pid}/status")
        )
        // 1024
    )


def _memory_without_cache(context: Context, cgroup: Cgroup) -> int:
    """Return the bytes in use, without the caches that the kernel drops when it needs to."""
    name = "memory.usage_in_bytes" if cgroup.is_v1 else "memory.current"
    prefix = "total_" if cgroup.is_v1 else ""
    caches = re.findall(
        rf"^{prefix}(?:active_file|inactive_file|slab_reclaimable) (\d+)",
        proc_counters.read(context, f"{cgroup.directory}/memory.stat"),
        re.MULTILINE,
    )
    return max(
        proc_counters.read_number(context, f"{cgroup.directory}/{name}") - sum(map(int, caches)), 0
    )


def _with_last_kill(
    context: Context, cgroup: Cgroup, usage: Usage, program: Program | None
) -> Usage:
    """Add when the kernel last killed a process for this limit, if it has."""
    events, peak = ("memory.events", "memory.peak")
    if cgroup.is_v1:
        events, peak = ("memory.oom_control", "memory.max_usage_in_bytes")
    counters = proc_counters.read(context, f"{cgroup.directory}/{events}")
    if not proc_counters.find_number(r"^oom_kill (\d+)", counters):
        return usage
    peak_bytes = proc_counters.read_number(
        context, f"{cgroup.directory}/{peak}"
    )  # since Linux 5.19
    if "oom 0" in counters.splitlines() or (peak_bytes and not is_near(peak_bytes, usage.limit)):
        return usage  # it was another limit, or this one was raised since
    try:
        kills = context.cached(read_oom_kills)
    except HostError:
        kills = []
    for kill in reversed(kills):
        if not kill["is_machine"] and kill["cgroup"].startswith(cgroup.path):
            age_s = context.probes.clock()["now"] - kill["at"]
            refusal = f"the kernel killed {kill['program']}"
            return replace(usage, refused_s_ago=age_s, refusal=refusal)
    if program is None:
        return usage
    return replace(usage, refused_s_ago=program.age_s, refusal="the kernel killed a process")


def _processes(context: Context, program: Program) -> list[int]:
    """Return a container's processes, or a daemon's main one: the others may be containers'."""
    pids = [program.pid]
    for cgroup in filter(program.owns, program.cgroups) if program.owner.container else ():
        pids += _members(context, cgroup)
    return list(dict.fromkeys(pids))[:MAX_PROCESSES]


def _file_limits(context: Context, pid: int) -> tuple[int, int]:
    """Return a process's soft and hard RLIMIT_NOFILE; zeros if it has gone."""
    limits = proc_counters.read(context, f"/proc/{pid}/limits")
    match = re.search(r"^Max open files +(\d+) +(\d+)", limits, re.MULTILINE)
    return (int(match[1]), int(match[2])) if match else (0, 0)


def _open_files(context: Context, program: Program) -> Iterator[Usage]:
    """Measure the first process that is near its limit of open files."""
    error = find_error(context, "open-files", program.writer)
    first_limits = _file_limits(context, program.pid)
    is_suspect = error or first_limits[0] <= LOW_FILE_LIMIT
    for pid in _processes(context, program) if is_suspect else [program.pid]:
        limit, hard_limit = first_limits if pid == program.pid else _file_limits(context, pid)
        # The size of the table of descriptors is an upper bound that costs no listing.
        slots = proc_counters.find_number(
            r"^FDSize:\s+(\d+)", proc_counters.read(context, f"/proc/{pid}/status")
        )
        used = len(proc_counters.list_descriptors(context, pid)) if is_near(slots, limit) else 0
        if is_near(used, limit):
            yield Usage(
                kind="open-files",
                limit=limit,
                hard_limit=hard_limit,
                used=used,
                source=f"/proc/{pid}/limits",
                holders=proc_counters.describe_holders(context, {pid: used}),
                error=error,
                pid=pid,
                container_id=program.writer[:12] if program.owner.container else "",
            )
            return


def _memory_maps(context: Context, program: Program) -> Iterator[Usage]:
    error = find_error(context, "maps", program.writer)
    if not error:
        return
    setting = LIMITS["maps"].setting
    limit = proc_counters.read_number(context, proc_counters.sysctl_path(setting))
    for pid in _processes(context, program):
        used = proc_counters.read(
            context, f"/proc/{pid}/maps", proc_counters.MAX_TABLE_BYTES
        ).count("\n")
        if is_near(used, limit):
            holders = proc_counters.describe_holders(context, {pid: used})
            source = f"sysctl {setting}"
            yield Usage(
                kind="maps", limit=limit, used=used, source=source, holders=holders, error=error
            )
            return

"""The kinds of limits, and helpers that read their counters in /proc and their errors in logs.

The limits and their errors are those of proc(5), getrlimit(2), inotify(7), keyrings(7),
namespaces(7), arp(7), systemd.resource-control(5), and the kernel's admin-guide/sysctl and
admin-guide/cgroup-v2.
"""

from __future__ import annotations

import contextlib
import math
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import field
from typing import NamedTuple

from nodeagent.core import error_texts, paths
from nodeagent.core.error_texts import (
    ADDRESS_NOT_AVAILABLE,
    NO_KEYS,
    NO_MEMORY,
    NO_NAMESPACES,
    NO_OPEN_FILES,
    NO_PROCESSES,
    NO_SPACE,
)
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import MIB
from nodeagent.diagnose.collect import Context, UnitProperties
from nodeagent.diagnose.engine.data_root import (
    container_directory,
    container_title,
    read_containers,
    read_log_tails,
    written_at,
)
from nodeagent.machine.docker.containers import CONFIG_FILE
from nodeagent.machine.docker.stored_containers import StoredContainer, parse_record
from nodeagent.machine.linux import proc

# -- Kinds of limits

NEAR_SHARE = 0.9  # of a limit: a lower use is not recorded, unless something was refused
RECENT_S = 300.0  # an older error or kill no longer counts as current
REFUSAL_WARNS_S = 3600.0  # how long a limit that was reached stays a warning

# The Engine's libnetwork/ipamapi/contract.go (since 27) and network.go, and its endpoint.go.
_NO_SUBNET = r"have been fully subnetted|non-overlapping IPv4 address pool"
_NO_ADDRESS = r"no available (IPv4 )?addresses|exchange full"


class Limit(NamedTuple):
    """One kind of limit."""

    content: str  # what is counted
    setting: str  # a sysctl, or else the property of a unit; "" if there is neither
    error: str = ""  # a case-insensitive pattern for the error that a refused program logs
    at_least: int = 0  # a limit is raised to at least this
    at_most: int = 1 << 62
    full_share: float = 0.98  # from which the use alone shows that the limit is reached
    is_bytes: bool = False


def _namespaces(kind: str) -> Limit:
    return Limit(f"{kind} namespaces", f"user.max_{kind}_namespaces", NO_NAMESPACES, 16384)


NAMESPACES = ("net", "mnt", "pid", "ipc", "uts", "cgroup", "user")
LIMITS = {
    # Of a unit, a slice or a container:
    "tasks": Limit("processes and threads", "TasksMax", NO_PROCESSES, 512),
    "open-files": Limit("open files", "LimitNOFILE", NO_OPEN_FILES, 16384, 1048576),
    # A program may well use all its memory. It is the kill or the stall that does harm.
    "memory": Limit("memory", "MemoryMax", "", 128 * MIB, full_share=math.inf, is_bytes=True),
    "memory-high": Limit("memory", "MemoryHigh", "", 128 * MIB, full_share=1.01, is_bytes=True),
    # Of a file system:
    "space": Limit("space", "", NO_SPACE, 64 * MIB, full_share=0.999, is_bytes=True),
    "inodes": Limit("files", "", NO_SPACE, 16384, full_share=1.0),
    # PostgreSQL's src/backend/storage/ipc/dsm_impl.c. It frees the segment at once.
    "shm": Limit("space", "", "could not resize shared memory segment", 256 * MIB, is_bytes=True),
    # Of the kernel:
    "threads": Limit("processes and threads", "kernel.threads-max", NO_PROCESSES),
    "pids": Limit("process ids", "kernel.pid_max", NO_PROCESSES, 4194304, 4194304),
    "files": Limit("open files", "fs.file-max", NO_OPEN_FILES),
    "inotify-instances": Limit(
        "inotify instances",
        "fs.inotify.max_user_instances",
        f"{NO_OPEN_FILES}|inotify.instance",
        1024,
    ),
    "inotify-watches": Limit(
        "inotify watches", "fs.inotify.max_user_watches", f"{NO_SPACE}|inotify.watch", 524288
    ),
    "conntrack": Limit("tracked connections", "net.netfilter.nf_conntrack_max", "", 262144),
    "neighbours": Limit("neighbour (ARP) entries", "net.ipv4.neigh.default.gc_thresh3", "", 8192),
    "neighbours6": Limit("IPv6 neighbour entries", "net.ipv6.neigh.default.gc_thresh3", "", 8192),
    "ports": Limit("ephemeral ports", "net.ipv4.ip_local_port_range", ADDRESS_NOT_AVAILABLE),
    "root-keys": Limit("keyring keys", "kernel.keys.root_maxkeys", NO_KEYS, 1000000),
    "root-key-bytes": Limit("keyring bytes", "kernel.keys.root_maxbytes", NO_KEYS, 25000000),
    "keys": Limit("keyring keys", "kernel.keys.maxkeys", NO_KEYS, 20000),
    "key-bytes": Limit("keyring bytes", "kernel.keys.maxbytes", NO_KEYS, 500000),
    "mounts": Limit("mounts", "fs.mount-max", "mount.{0,400}no space left on device", 100000),
    **{f"{kind}-namespaces": _namespaces(kind) for kind in NAMESPACES},
    "maps": Limit(
        "memory maps", "vm.max_map_count", f"{NO_MEMORY}|map failed|max_map_count", 262144
    ),
    "ptys": Limit("pseudoterminals", "kernel.pty.max", NO_SPACE, 4096, 1048576),
    "aio": Limit("asynchronous I/O requests", "fs.aio-max-nr", "io_setup|aio-max-nr", 1048576),
    # Of the Engine:
    "subnets": Limit("subnets", "", _NO_SUBNET, full_share=1.0),
    "addresses": Limit("addresses", "", _NO_ADDRESS, full_share=1.0),
}


@frozen_dataclass(kw_only=True)
class Owner:
    """The owner of a limit: a unit, a container, or else the machine."""

    unit: str = ""  # or slice
    container: str = ""
    service: str = ""


@frozen_dataclass(kw_only=True)
class Usage(Owner):
    """A limit that is near or reached. The fields are keys in bundles, so never rename one."""

    kind: str  # a key of LIMITS
    limit: int
    used: int | None  # None if it is not known any more
    source: str  # the file or the command that shows it
    subject: str = ""  # the mount point, the network or the user that it applies to
    holders: list[str] = field(default_factory=list)  # with their shares, the biggest first
    error: str = ""  # a recent matching error, and who logged it
    refused_s_ago: float | None = None  # at most; None if no refusal or kill is known
    refusal: str = ""  # a description of that refusal or kill
    is_down: bool = False  # the owner has exited because of the limit
    pid: int = 0  # for a limit of one process
    container_id: str = ""  # likewise; its first 12 digits
    hard_limit: int = 0  # of a resource limit
    first_port: int = 0  # of the ephemeral ones
    is_tmpfs: bool = False
    host_path: str = ""  # of a container's volume
    has_zombies: bool = False  # most of its tasks are processes that nobody has waited for


def is_near(used: int, limit: int) -> bool:
    return limit > 0 and used >= NEAR_SHARE * limit


# -- Counters and holders

MAX_TABLE_BYTES = 32 << 20  # of a list of mounts, maps, watches or sockets
MAX_COUNTING_S = 0.3  # for one pass through all processes
MAX_HOLDERS = 3


def read(context: Context, path: str, max_bytes: int = 65_536) -> str:
    """Return a file's text; "" if its process or cgroup has gone, or even root cannot read it."""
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
    """Return the count for each of `pids` (by default all processes), within MAX_COUNTING_S."""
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


# -- Errors in logs

DAEMONS = (
    paths.ENGINE_UNIT,
    paths.CONTAINERD_UNIT,
    paths.CONSUL_UNIT,
    paths.SYSTEM_ENGINE_UNIT,
    paths.AGENT_UNIT,
)
JOURNAL_LINES = 200
KEYWORDS = sorted(error_texts.keywords(limit.error for limit in LIMITS.values() if limit.error))


class LoggedError(NamedTuple):
    kind: str  # a key of LIMITS; one line may fit several
    writer: str  # a unit, or a container's id
    description: str  # `docker.service has logged "too many open files"`


def daemon_units(context: Context) -> dict[str, UnitProperties]:
    """Return the daemons' units; {} if systemd does not answer, which a limit can cause."""
    try:
        return {name: context.unit(name) for name in DAEMONS}
    except HostError:
        return {}


def has_failed(unit: UnitProperties) -> bool:
    return unit.get("ActiveState") != "active" and unit.get("Result", "success") != "success"


def find_error(context: Context, kind: str, writer: str = "") -> str:
    """Return a recent error that matches a kind of limit, from one writer or any; "" for none."""
    for error in context.cached(read_errors):
        if error.kind == kind and writer in ("", error.writer):
            return error.description
    return ""


def read_errors(context: Context) -> list[LoggedError]:
    """Return the recent errors in the logs of daemons and containers that point to a limit.

    Only the matching words are kept, because the rest of a line may contain a secret.
    """
    errors = []
    with contextlib.suppress(HostError):  # the counters are worth reading without the journal
        for unit, line in _daemon_lines(context):
            errors += _parse_errors(line, unit, unit)
    for container, line in _container_lines(context):
        errors += _parse_errors(line, container["id"], container_title(container))
    return list(dict.fromkeys(errors))


def _has_keyword(text: str) -> bool:
    lowered = text.lower()
    return any(word in lowered for word in KEYWORDS)


def _parse_errors(line: str, writer: str, title: str) -> list[LoggedError]:
    if not _has_keyword(line):
        return []
    errors = []
    for kind, limit in LIMITS.items():
        match = re.search(limit.error, line, re.IGNORECASE) if limit.error else None
        if match:
            words = re.sub(r"^(\S+?)\W.{24,}(.{32})$", r"\1 … \2", match[0])
            errors.append(LoggedError(kind, writer, f'{title} has logged "{words}"'))
    return errors


def _daemon_lines(context: Context) -> Iterator[tuple[str, str]]:
    """Yield the daemons' recent lines, and those of the last run of each that has failed."""
    matches = [f"--unit={name}" for name in DAEMONS]
    since = f"--since=-{RECENT_S:.0f}s"
    for line in context.journal(*matches, since, lines=JOURNAL_LINES, form="with-unit"):
        writer = next((name for name in DAEMONS if name in line[:160]), "")
        if writer:
            yield writer, line
    for name, unit in daemon_units(context).items():
        if has_failed(unit) and unit.get("InvocationID"):
            # Go writes the stacks of all its threads after the error.
            last_run = f"_SYSTEMD_INVOCATION_ID={unit['InvocationID']}"
            pattern = "|".join(KEYWORDS)
            for line in context.journal(last_run, "-g", pattern, lines=20):
                yield name, line


def _container_lines(context: Context) -> Iterator[tuple[StoredContainer, str]]:
    """Yield why containers have recently failed to start, and the last lines that they wrote."""
    since = context.probes.clock()["now"] - RECENT_S
    for container in context.cached(read_containers):
        directory = container_directory(context, container["id"])
        if container["error"] and written_at(context, f"{directory}/{CONFIG_FILE}") > since:
            yield container, container["error"]
    for container, text in context.cached(read_log_tails):
        for line in text.split("\n") if _has_keyword(text) else ():
            record = parse_record(line)  # only the driver json-file says when it was written
            if record is None or record.at >= since:
                yield container, line

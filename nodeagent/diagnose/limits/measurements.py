"""Measures the limits of the kernel, cgroups, processes, address pools and file systems."""

from __future__ import annotations

import contextlib
import posixpath
import re
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from ipaddress import IPv4Address, IPv4Network, IPv6Address

from nodeagent.core import paths
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import MIB
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.engine.data_root import container_title, data_root, read_containers
from nodeagent.diagnose.engine.facts import daemon_options, try_engine_query
from nodeagent.diagnose.host.memory import read_oom_kills
from nodeagent.diagnose.limits import counters
from nodeagent.diagnose.limits.counters import LIMITS, NAMESPACES, Owner, Usage, find_error, is_near
from nodeagent.machine.docker.stored_containers import StoredContainer
from nodeagent.machine.linux.proc import parse_mount_table, paths_by_controller
from nodeagent.machine.linux.proc_net import ROUTE_TABLE, Route, parse_routes, parse_sockets
from nodeagent.machine.probes.protocol import Space

# -- Kernel limits

MAX_DESCRIPTORS = 5000  # of one process, whose links are read
CONNTRACK_SAMPLE_BYTES = 1 << 20
ListHolders = Callable[[], list[str]]


def kernel_usages(context: Context) -> Iterator[Usage]:
    yield from _kernel_counters(context)
    yield from _neighbours(context)
    yield from _keys(context)
    yield from ephemeral_ports(context)
    # The kernel has no counters for the rest, so they are counted only after an error.
    yield from _inotify(context)
    yield from _mounts(context)
    yield from _namespaces(context)
    yield from _maps_of_ended_containers(context)


def _read_limit(context: Context, kind: str) -> int:
    return counters.read_number(context, counters.sysctl_path(LIMITS[kind].setting))


def _make_usage(context: Context, kind: str, used: int | None, limit: int) -> Usage:
    source = f"sysctl {LIMITS[kind].setting}"
    return Usage(kind=kind, used=used, limit=limit, source=source, error=find_error(context, kind))


def _if_near(
    context: Context, kind: str, used: int, holders: ListHolders = list, subject: str = ""
) -> Iterator[Usage]:
    """Yield the use of a sysctl's limit if it is near. Only then are the holders counted."""
    limit = _read_limit(context, kind)
    if is_near(used, limit):
        yield replace(_make_usage(context, kind, used, limit), holders=holders(), subject=subject)


def _holders_by(context: Context, count: Callable[[Context, int], int]) -> ListHolders:
    return lambda: counters.describe_holders(
        context, counters.count_by_process(context, partial(count, context))
    )


def _kernel_counters(context: Context) -> Iterator[Usage]:
    tasks = counters.find_number(r"/(\d+) ", counters.read(context, "/proc/loadavg"))  # running/all
    for kind in ("threads", "pids"):
        yield from _if_near(context, kind, tasks, _holders_by(context, counters.count_threads))
    files = counters.find_number(r"^(\d+)", counters.read(context, "/proc/sys/fs/file-nr"))
    yield from _if_near(context, "files", files, _holders_by(context, _count_descriptors))
    connections = counters.read_number(context, "/proc/sys/net/netfilter/nf_conntrack_count")
    yield from _if_near(context, "conntrack", connections, partial(_busiest_addresses, context))
    # Containers have their own instances of devpts, which cannot use the reserve.
    ptys = counters.read_number(context, "/proc/sys/kernel/pty/nr")
    if ptys:
        ptys += counters.read_number(context, "/proc/sys/kernel/pty/reserve")
    yield from _if_near(context, "ptys", ptys, _holders_by(context, _count_ptys))
    yield from _aio(context)


def _count_descriptors(context: Context, pid: int) -> int:
    return len(counters.list_descriptors(context, pid))


def _descriptors_of(context: Context, pid: int, target: str) -> list[str]:
    descriptors = counters.list_descriptors(context, pid)[:MAX_DESCRIPTORS]
    return [path for path in descriptors if counters.read_link(context, path).endswith(target)]


def _count_ptys(context: Context, pid: int) -> int:
    return len(_descriptors_of(context, pid, "/ptmx"))


def _count_aio_contexts(context: Context, pid: int) -> int:
    return counters.read(context, f"/proc/{pid}/maps", counters.MAX_TABLE_BYTES).count("/[aio]")


def _aio(context: Context) -> Iterator[Usage]:
    """Programs reserve thousands of requests at once, so they are refused well below the limit."""
    used = counters.read_number(context, "/proc/sys/fs/aio-nr")
    limit = _read_limit(context, "aio")
    is_refused = 0 < limit < 2 * used and bool(find_error(context, "aio"))
    if is_refused or is_near(used, limit):
        yield replace(
            _make_usage(context, "aio", used, limit),
            holders=_holders_by(context, _count_aio_contexts)(),
            refused_s_ago=0.0 if is_refused else None,
        )


def _busiest_addresses(context: Context) -> list[str]:
    """Return the sources and destinations of most connections in the beginning of the table."""
    table = counters.read(context, "/proc/net/nf_conntrack", CONNTRACK_SAMPLE_BYTES)
    flows = re.findall(r"^.*?src=(\S+) dst=(\S+) sport=\d+ dport=(\d+)", table, re.MULTILINE)
    sources = Counter(f"those from {source}" for source, _, _ in flows)
    targets = Counter(f"those to {address}:{port}" for _, address, port in flows)
    biggest = (*sources.most_common(1), *targets.most_common(1))
    return [f"{name} ({100 * count // len(flows)} %)" for name, count in biggest]


def _neighbours(context: Context) -> Iterator[Usage]:
    """Permanent entries do not count against the limit, so the table must also have overflowed."""
    for kind, name in (("neighbours", "arp_cache"), ("neighbours6", "ndisc_cache")):
        header, _, rows = counters.read(context, f"/proc/net/stat/{name}").partition("\n")
        by_processor = re.findall(r"^([0-9a-f]+) .* ([0-9a-f]+) *$", rows, re.MULTILINE)
        if "table_fulls" in header and any(int(fulls, 16) for _, fulls in by_processor):
            entries = int(by_processor[0][0], 16)
            yield from _if_near(context, kind, entries, partial(_busiest_interfaces, context))


def _busiest_interfaces(context: Context) -> list[str]:
    rows = counters.read(context, "/proc/net/arp", counters.MAX_TABLE_BYTES).splitlines()[1:]
    return counters.describe_biggest(Counter(f"interface {row.rpartition(' ')[2]}" for row in rows))


def _keys(context: Context) -> Iterator[Usage]:
    """runc creates a key for each container. Another user's quota matters only after an error."""
    quotas = re.findall(
        r"^ *(\d+): +\d+ \d+/\d+ (\d+)/\d+ (\d+)/",
        counters.read(context, "/proc/key-users"),
        re.M,
    )
    for uid, keys, key_bytes in quotas:
        if uid == "0" or find_error(context, "keys"):
            prefix = "root-" if uid == "0" else ""
            user = f"user {uid}"
            yield from _if_near(context, f"{prefix}keys", int(keys), subject=user)
            yield from _if_near(context, f"{prefix}key-bytes", int(key_bytes), subject=user)


def ephemeral_ports(context: Context, pid: int = 0) -> Iterator[Usage]:
    """Measure the ports for connections to one destination, here or in a process's namespace."""
    network = f"/proc/{pid}/net" if pid else "/proc/net"
    path = counters.sysctl_path(LIMITS["ports"].setting)
    try:
        enter = ("nsenter", f"--target={pid}", "--net")
        text = context.probes.run(*enter, "cat", path) if pid else counters.read(context, path)
        first, last = map(int, text.split())
    except (HostError, ValueError):
        return
    limit = last - first + 1
    sockets = counters.read(context, f"{network}/sockstat")
    allocated = counters.find_number(r"^TCP:.* alloc (\d+)", sockets)
    if not is_near(allocated + counters.find_number(r"^TCP:.* tw (\d+)", sockets), limit):
        return
    destinations: Counter[tuple[IPv4Address | IPv6Address, int]] = Counter()
    for name in ("tcp", "tcp6"):
        for socket in parse_sockets(
            counters.read(context, f"{network}/{name}", counters.MAX_TABLE_BYTES)
        ):
            if socket.peer_port and socket.peer_address.version == 4:
                destinations[socket.peer_address, socket.peer_port] += first <= socket.port <= last
    for (address, port), used in destinations.most_common(1):
        if is_near(used, limit):
            holder = f"connections to {address}:{port} ({used})"
            usage = _make_usage(context, "ports", used, limit)
            yield replace(usage, holders=[holder], first_port=first)


def _inotify(context: Context) -> Iterator[Usage]:
    if not (find_error(context, "inotify-instances") or find_error(context, "inotify-watches")):
        return
    watches = {}

    def count_instances(pid: int) -> int:
        instances = _descriptors_of(context, pid, "anon_inode:inotify")
        details = [path.replace("/fd/", "/fdinfo/") for path in instances]
        watches[pid] = sum(
            counters.read(context, path, counters.MAX_TABLE_BYTES).count("inotify wd:")
            for path in details
        )
        return len(instances)

    instances = counters.count_by_process(context, count_instances)
    pids_by_user: dict[int, list[int]] = {}
    for pid in instances:
        uid = counters.find_number(
            r"^Uid:\s+\d+\s+(\d+)", counters.read(context, f"/proc/{pid}/status")
        )
        pids_by_user.setdefault(uid, []).append(pid)
    for kind, counts in (("inotify-instances", instances), ("inotify-watches", watches)):
        for uid, pids in pids_by_user.items():
            held = {pid: counts[pid] for pid in pids}
            holders = partial(counters.describe_holders, context, held)
            yield from _if_near(context, kind, sum(held.values()), holders, f"user {uid}")


def _mounts(context: Context) -> Iterator[Usage]:
    """A mount that propagates back into itself doubles the table, so half of it is enough."""
    if not find_error(context, "mounts"):
        return
    mounts = parse_mount_table(counters.read(context, "/proc/1/mounts", counters.MAX_TABLE_BYTES))
    directories = Counter("/".join(mount.mount_point.split("/")[:4]) for mount in mounts)
    used = len(mounts)
    limit = _read_limit(context, "mounts")
    if 0 < limit <= 2 * used:
        holders = [f"those below {each}" for each in counters.describe_biggest(directories)]
        yield replace(_make_usage(context, "mounts", used, limit), holders=holders, refused_s_ago=0)


def _namespaces(context: Context) -> Iterator[Usage]:
    if not find_error(context, "net-namespaces"):
        return
    pids = context.cached(counters.list_processes)
    for name in NAMESPACES:
        kind = f"{name}-namespaces"
        text = counters.read(context, counters.sysctl_path(LIMITS[kind].setting)).strip()
        if not text.isdecimal() or int(text) > len(pids):
            continue
        members = {counters.read_link(context, f"/proc/{pid}/ns/{name}"): pid for pid in pids}
        members.pop("", None)
        members.pop(counters.read_link(context, f"/proc/1/ns/{name}"), None)
        if int(text) == 0 or is_near(len(members), int(text)):
            usage = _make_usage(context, kind, len(members), int(text))
            holders = counters.describe_holders(context, dict.fromkeys(members.values(), 1))
            yield replace(usage, holders=holders)


def _maps_of_ended_containers(context: Context) -> Iterator[Usage]:
    """Find programs, such as Elasticsearch, that refuse to start with a low vm.max_map_count."""
    for container in context.cached(read_containers):
        has_ended = container["exit_code"] and container["state"] in ("exited", "restarting")
        error = find_error(context, "maps", container["id"]) if has_ended else ""
        if "max_map_count" in error:
            limit = _read_limit(context, "maps")
            if 0 < limit < LIMITS["maps"].at_least:
                usage = _make_usage(context, "maps", None, limit)
                yield replace(
                    usage,
                    container=container["name"],
                    service=container["service"],
                    error=error,
                    refused_s_ago=0.0,
                )
                return


# -- Cgroup and process limits

CGROUPS = "/sys/fs/cgroup"
UNLIMITED_BYTES = 1 << 60  # cgroup v1 writes a number near 2**63 for no limit
MAX_PROCESSES = 64  # of one container, whose open files are counted
MIN_ZOMBIES = 20  # of one container; fewer may be about to be reaped
LOW_FILE_LIMIT = 4096  # above it, only the first process is examined until there is an error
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
        """Whether this is the program's own cgroup. Without the controller, it is in a parent."""
        return self.writer in cgroup.path


def read_cgroups(context: Context, pid: int) -> tuple[Cgroup, ...]:
    """Return a process's cgroups for the controllers pids and memory, as cgroups(7) lists them."""
    paths = paths_by_controller(counters.read(context, f"/proc/{pid}/cgroup"))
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
    lists = [counters.read(context, path) for path in (f"{cgroup.directory}/cgroup.procs", *below)]
    return [int(pid) for pid in re.findall(r"\d+", "\n".join(lists))]


def _tasks(context: Context, cgroup: Cgroup, program: Program | None) -> Iterator[Usage]:
    directory = cgroup.directory
    limit = counters.read_number(context, f"{directory}/pids.max")
    if not limit:
        return
    used = counters.read_number(context, f"{directory}/pids.current")
    refusals = counters.find_number(
        r"^max (\d+)", counters.read(context, f"{directory}/pids.events")
    )
    if program and program.owner.container and not refusals:
        return  # a container may have been given exactly as many as it needs
    error = find_error(context, "tasks", program.writer if program else "")
    refused_s_ago = None
    if refusals and is_near(used + 1, limit):
        refused_s_ago = 0.0
    elif refusals and program and counters.read_number(context, f"{directory}/pids.peak") >= limit:
        refused_s_ago = 0.0 if error else program.age_s  # with a lower peak, it was raised since
    elif not is_near(used, limit):
        return
    members = _members(context, cgroup)
    threads = counters.count_by_process(context, partial(counters.count_threads, context), members)
    # A zombie counts against the limit, but is not listed in cgroup.procs.
    zombies = used - sum(threads.values()) if program and len(threads) == len(members) else 0
    has_zombies = bool(members) and 2 * zombies > used
    holders = counters.describe_holders(context, threads)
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


def count_zombies(context: Context, program: Program) -> tuple[int, dict[int, int]]:
    """Return how many zombies a container has, and how many were found of each parent's pid.

    A zombie counts in pids.current, but is not in its cgroup's list of threads. Processes are
    scanned only if these two differ.
    """
    for cgroup in filter(program.owns, program.cgroups):
        if cgroup.controller != "pids":
            continue
        used = counters.read_number(context, f"{cgroup.directory}/pids.current")
        if used < MIN_ZOMBIES:
            break
        threads = f"{cgroup.directory}/{'tasks' if cgroup.is_v1 else 'cgroup.threads'}"
        zombies = used - len(counters.read(context, threads, counters.MAX_TABLE_BYTES).split())
        if zombies < MIN_ZOMBIES:
            break
        parents = Counter(context.cached(_parents_of_zombies).values())
        own = {pid: parents[pid] for pid in _members(context, cgroup) if parents[pid]}
        if sum(own.values()) >= MIN_ZOMBIES:  # the difference may be the tasks of child cgroups
            return zombies, own
    return 0, {}


def _parents_of_zombies(context: Context) -> dict[int, int]:
    def parent_if_zombie(pid: int) -> int:
        fields = counters.read(context, f"/proc/{pid}/stat").rpartition(") ")[2]
        return counters.find_number(r"\AZ (\d+)", fields)  # proc_pid_stat(5)

    return counters.count_by_process(context, parent_if_zombie)


def _memory(context: Context, cgroup: Cgroup, program: Program | None) -> Iterator[Usage]:
    files = {"memory": "memory.max", "memory-high": "memory.high"}
    if cgroup.is_v1:
        files = {"memory": "memory.limit_in_bytes"}
    for kind, name in files.items():
        source = f"{cgroup.directory}/{name}"
        limit = counters.read_number(context, source)
        if not 0 < limit < UNLIMITED_BYTES:
            continue
        used = _memory_without_cache(context, cgroup)
        usage = Usage(kind=kind, limit=limit, used=used, source=source)
        if kind == "memory":
            usage = _with_last_kill(context, cgroup, usage, program)
        if is_near(used, limit):
            pressure = counters.read(context, f"{cgroup.directory}/memory.pressure")
            percent = counters.find_number(r"^full avg10=(\d+)", pressure)
            if percent >= STALLED_PERCENT:
                refusal = f"it waits for memory {percent} % of the time"
                usage = replace(usage, refused_s_ago=0.0, refusal=refusal)
        if usage.refusal or is_near(used, limit):
            members = _members(context, cgroup)
            sizes = counters.count_by_process(context, partial(_resident_mib, context), members)
            holders = [f"{each[:-1]} MiB)" for each in counters.describe_holders(context, sizes)]
            yield replace(usage, holders=holders)


def _resident_mib(context: Context, pid: int) -> int:
    return (
        counters.find_number(r"^VmRSS:\s+(\d+)", counters.read(context, f"/proc/{pid}/status"))
        // 1024
    )


def _memory_without_cache(context: Context, cgroup: Cgroup) -> int:
    """Return the bytes in use, without the caches that the kernel drops when it needs to."""
    name = "memory.usage_in_bytes" if cgroup.is_v1 else "memory.current"
    prefix = "total_" if cgroup.is_v1 else ""
    caches = re.findall(
        rf"^{prefix}(?:active_file|inactive_file|slab_reclaimable) (\d+)",
        counters.read(context, f"{cgroup.directory}/memory.stat"),
        re.MULTILINE,
    )
    return max(
        counters.read_number(context, f"{cgroup.directory}/{name}") - sum(map(int, caches)),
        0,
    )


def _with_last_kill(
    context: Context, cgroup: Cgroup, usage: Usage, program: Program | None
) -> Usage:
    """Add when the kernel last killed a process for this limit, if it has."""
    events, peak = ("memory.events", "memory.peak")
    if cgroup.is_v1:
        events, peak = ("memory.oom_control", "memory.max_usage_in_bytes")
    events_text = counters.read(context, f"{cgroup.directory}/{events}")
    if not counters.find_number(r"^oom_kill (\d+)", events_text):
        return usage
    peak_bytes = counters.read_number(context, f"{cgroup.directory}/{peak}")  # since Linux 5.19
    if "oom 0" in events_text.splitlines() or (peak_bytes and not is_near(peak_bytes, usage.limit)):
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
    limits = counters.read(context, f"/proc/{pid}/limits")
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
        slots = counters.find_number(
            r"^FDSize:\s+(\d+)", counters.read(context, f"/proc/{pid}/status")
        )
        used = _count_descriptors(context, pid) if is_near(slots, limit) else 0
        if is_near(used, limit):
            yield Usage(
                kind="open-files",
                limit=limit,
                hard_limit=hard_limit,
                used=used,
                source=f"/proc/{pid}/limits",
                holders=counters.describe_holders(context, {pid: used}),
                error=error,
                pid=pid,
                container_id=program.writer[:12] if program.owner.container else "",
            )
            return


def _memory_maps(context: Context, program: Program) -> Iterator[Usage]:
    error = find_error(context, "maps", program.writer)
    if not error:
        return
    limit = _read_limit(context, "maps")
    for pid in _processes(context, program):
        used = counters.read(context, f"/proc/{pid}/maps", counters.MAX_TABLE_BYTES).count("\n")
        if is_near(used, limit):
            holders = counters.describe_holders(context, {pid: used})
            yield replace(_make_usage(context, "maps", used, limit), holders=holders, error=error)
            return


# -- Address pools and bridges

# The Engine's libnetwork/ipamutils/utils.go
DEFAULT_POOLS = (
    *({"base": f"172.{second}.0.0/16", "size": 16} for second in range(17, 32)),
    {"base": "192.168.0.0/16", "size": 20},
)
MAX_SUBNETS = 1 << 16  # of one pool; more do not run out
MAX_BRIDGE_PORTS = 1023  # BR_MAX_PORTS of the kernel's net/bridge/br_private.h, without port 0
RESERVED_ADDRESSES = 3  # the network's, the gateway's, and that for broadcasts


def address_usages(context: Context) -> Iterator[Usage]:
    """Measure the Engine's address pools, and the addresses of its bridge networks.

    Each such network has a route and a bridge, so the Engine is queried only if these show a
    shortage.
    """
    routes = _link_routes(context)
    yield from _subnets(context, routes)
    yield from _bridge_addresses(context, routes)


def _link_routes(context: Context) -> list[Route]:
    """Return the routes without a gateway. The Engine takes no subnet that overlaps one."""
    routes = parse_routes(counters.read(context, ROUTE_TABLE))
    return [route for route in routes if route.network.prefixlen and not route.has_gateway]


def _subnets(context: Context, routes: list[Route]) -> Iterator[Usage]:
    given = daemon_options(context).get("default-address-pools")
    limit = 0
    takers: dict[int, str] = {}  # interfaces, by the first address of a subnet
    for pool in given if given and isinstance(given, list) else DEFAULT_POOLS:
        with contextlib.suppress(ValueError, TypeError, LookupError):  # IPv6, or see eng.cfg.value
            base = IPv4Network(pool["base"], strict=False)
            step = min(1 << (32 - int(str(pool["size"]))), base.num_addresses)
            if base.num_addresses // step > MAX_SUBNETS:
                return
            limit += base.num_addresses // step
            for route in routes:
                first = max(int(base.network_address), int(route.network.network_address))
                last = min(int(base.broadcast_address), int(route.network.broadcast_address))
                if first <= last:
                    subnets = range(first - first % step, last + 1, step)
                    takers.update(dict.fromkeys(subnets, route.interface))
    if not is_near(len(takers), limit):
        return
    holders = Counter(
        "bridge networks" if name.startswith(("br-", "docker")) else f"the route of {name}"
        for name in takers.values()
    )
    yield Usage(
        kind="subnets",
        limit=limit,
        used=len(takers),
        source=f"default-address-pools in {paths.DAEMON_JSON}" if given else "the default pools",
        holders=counters.describe_biggest(holders),
        error=find_error(context, "subnets"),
    )


def _bridge_addresses(context: Context, routes: list[Route]) -> Iterator[Usage]:
    error = find_error(context, "addresses")
    containers = [each for each in context.cached(read_containers) if each["pid"]]
    for route in routes:
        interface, subnet = route.interface, route.network
        limit = min(subnet.num_addresses - RESERVED_ADDRESSES, MAX_BRIDGE_PORTS)
        if not error and not is_near(len(containers) + 1, limit):  # one is the ingress sandbox
            continue
        used = len(context.probes.glob(f"/sys/class/net/{interface}/brif/*"))
        if not used or not (error or is_near(used, limit)):
            continue
        name, ip_range = _network_of(context, subnet)
        if ip_range is not None and ip_range != subnet:
            has_gateway = ip_range.network_address == subnet.network_address
            limit = min(limit, ip_range.num_addresses - (2 if has_gateway else 0))
        if name and is_near(used, limit):
            members = [each for each in containers if name in each["networks"]]
            yield Usage(
                kind="addresses",
                limit=limit,
                used=used,
                source=f"{ip_range or subnet} on {interface}",
                subject=name,
                holders=counters.describe_biggest(Counter(map(container_title, members))),
                error=error,
            )


def _network_of(context: Context, subnet: IPv4Network) -> tuple[str, IPv4Network | None]:
    """Return the name of the network with this subnet, or "", and its `--ip-range`."""
    for network in try_engine_query(context, "/networks", driver=["bridge"]) or ():
        with contextlib.suppress(ValueError, TypeError, LookupError, AttributeError):
            for config in network["IPAM"]["Config"]:
                if config["Subnet"] == str(subnet):
                    text = config.get("IPRange")
                    return str(network["Name"]), IPv4Network(text, strict=False) if text else None
    return "", None


# -- tmpfs and volumes

SHM = "/dev/shm"
DEFAULT_SHM_BYTES = 64 * MIB  # of a container
# runc writes to /tmp for each `docker exec` and each health check.
HOST_TMPFS = ("/run", "/tmp", SHM)
MAX_FREE_BYTES = 512 * MIB  # with more, a file system is not near its limit, whatever its size
MAX_FILES = 200  # that are examined on each of two levels


def host_tmpfs_usages(context: Context) -> Iterator[Usage]:
    for path in HOST_TMPFS:
        for usage in _measure(context, path, ""):
            if path in _tmpfs_mount_points(context, 1):
                holders = _biggest_files(context, "", path)
                yield replace(usage, subject=path, is_tmpfs=True, holders=holders)


def container_space_usages(context: Context, container: StoredContainer) -> Iterator[Usage]:
    """Measure a container's /dev/shm and volumes, and after an error each tmpfs that it has."""
    root = f"/proc/{container['pid']}/root"
    targets = [SHM, *container["written"]]
    if find_error(context, "space", container["id"]):
        targets += _tmpfs_mount_points(context, container["pid"])
    for target in dict.fromkeys(targets):
        for usage in _measure(context, f"{root}{target}", container["id"]):
            yield replace(
                usage,
                subject=target,
                host_path=container["mounts"].get(target, ""),
                is_tmpfs=target in _tmpfs_mount_points(context, container["pid"]),
                holders=_biggest_files(context, root, target),
            )


def _space(context: Context, path: str) -> Space | None:
    try:
        return context.probes.space(path)
    except (HostError, PermissionError):
        return None


def _node_disk_sizes(context: Context) -> set[tuple[int, int]]:
    """Return bytes and inodes of the file systems that the check host.disk.space reports."""
    spaces = [_space(context, path) for path in ("/", data_root(context), "/run")]
    return {(space.size_bytes, space.files) for space in spaces if space}


def _measure(context: Context, path: str, container_id: str) -> Iterator[Usage]:
    space = _space(context, path)
    if space is None or space.is_read_only:
        return
    size = space.size_bytes
    if container_id and (size, space.files) in context.cached(_node_disk_sizes):
        return
    source = shell_command("df", path)
    usage = Usage(kind="space", limit=size, used=size - space.free_bytes, source=source)
    used_files = space.files - space.free_files
    is_default_shm = bool(container_id) and path.endswith(SHM) and size <= DEFAULT_SHM_BYTES
    if is_near(size - space.free_bytes, size) and space.free_bytes < MAX_FREE_BYTES:
        yield replace(usage, error=find_error(context, "space", container_id))
    elif is_near(used_files, space.files):
        error = find_error(context, "inodes", container_id)
        source = shell_command("df", "-i", path)
        yield Usage(kind="inodes", limit=space.files, used=used_files, source=source, error=error)
    elif is_default_shm and (error := find_error(context, "shm", container_id)):
        yield replace(usage, kind="shm", error=error, refused_s_ago=0.0)


def _tmpfs_mount_points(context: Context, pid: int) -> list[str]:
    mounts = parse_mount_table(counters.read(context, f"/proc/{pid}/mounts", MIB))
    return [
        mount.mount_point
        for mount in mounts
        if mount.file_system == "tmpfs" and "rw" in mount.options
    ]


def _biggest_files(context: Context, root: str, directory: str) -> list[str]:
    sizes = []
    for pattern in ("*", "*/*"):
        for path in context.probes.glob(f"{root}{directory}/{pattern}")[:MAX_FILES]:
            with contextlib.suppress(HostError, PermissionError):
                file = context.probes.stat(path)
                if file and not file.link and file.size_bytes >= MIB:
                    sizes.append((file.size_bytes // MIB, path.removeprefix(root)))
    sizes.sort(reverse=True)
    return [f"{path} ({size_mib} MiB)" for size_mib, path in sizes[: counters.MAX_HOLDERS]]

"""Measures the limits that the kernel has for the whole machine, or for each of its users."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from ipaddress import IPv4Address

from nodeagent.core.errors import HostError
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.engine.containers import read_containers
from nodeagent.diagnose.limits import proc_counters
from nodeagent.diagnose.limits.kinds_and_thresholds import LIMITS, NAMESPACES, Usage, is_near
from nodeagent.diagnose.limits.log_errors import find_error
from nodeagent.machine.linux.proc import parse_mount_table
from nodeagent.machine.linux.proc_net import parse_sockets

MAX_DESCRIPTORS = 5000  # of one process, whose links are read
CONNTRACK_SAMPLE_BYTES = 1 << 20
ListHolders = Callable[[], list[str]]


def kernel_usages(context: Context) -> Iterator[Usage]:
    yield from _counters(context)
    yield from _neighbours(context)
    yield from _keys(context)
    yield from ephemeral_ports(context)
    # The kernel has no counters for the rest, so they are counted only after an error.
    yield from _inotify(context)
    yield from _mounts(context)
    yield from _namespaces(context)
    yield from _maps_of_ended_containers(context)


def _read_limit(context: Context, kind: str) -> int:
    return proc_counters.read_number(context, proc_counters.sysctl_path(LIMITS[kind].setting))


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
    return lambda: proc_counters.describe_holders(
        context, proc_counters.count_by_process(context, partial(count, context))
    )


def _counters(context: Context) -> Iterator[Usage]:
    tasks = proc_counters.find_number(
        r"/(\d+) ", proc_counters.read(context, "/proc/loadavg")
    )  # running/all
    for kind in ("threads", "pids"):
        yield from _if_near(context, kind, tasks, _holders_by(context, proc_counters.count_threads))
    files = proc_counters.find_number(
        r"^(\d+)", proc_counters.read(context, "/proc/sys/fs/file-nr")
    )
    yield from _if_near(context, "files", files, _holders_by(context, _count_descriptors))
    connections = proc_counters.read_number(context, "/proc/sys/net/netfilter/nf_conntrack_count")
    yield from _if_near(context, "conntrack", connections, partial(_busiest_addresses, context))
    # Containers have their own instances of devpts, which cannot use the reserve.
    ptys = proc_counters.read_number(context, "/proc/sys/kernel/pty/nr")
    if ptys:
        ptys += proc_counters.read_number(context, "/proc/sys/kernel/pty/reserve")
    yield from _if_near(context, "ptys", ptys, _holders_by(context, _count_ptys))
    yield from _aio(context)


def _count_descriptors(context: Context, pid: int) -> int:
    return len(proc_counters.list_descriptors(context, pid))


def _descriptors_of(context: Context, pid: int, target: str) -> list[str]:
    descriptors = proc_counters.list_descriptors(context, pid)[:MAX_DESCRIPTORS]
    return [path for path in descriptors if proc_counters.read_link(context, path).endswith(target)]


def _count_ptys(context: Context, pid: int) -> int:
    return len(_descriptors_of(context, pid, "/ptmx"))


def _count_aio_contexts(context: Context, pid: int) -> int:
    return proc_counters.read(context, f"/proc/{pid}/maps", proc_counters.MAX_TABLE_BYTES).count(
        "/[aio]"
    )


def _aio(context: Context) -> Iterator[Usage]:
    """Programs reserve thousands of requests at once, so they are refused well below the limit."""
    used = proc_counters.read_number(context, "/proc/sys/fs/aio-nr")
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
    table = proc_counters.read(context, "/proc/net/nf_conntrack", CONNTRACK_SAMPLE_BYTES)
    flows = re.findall(r"^.*?src=(\S+) dst=(\S+) sport=\d+ dport=(\d+)", table, re.MULTILINE)
    sources = Counter(f"those from {source}" for source, _, _ in flows)
    targets = Counter(f"those to {address}:{port}" for _, address, port in flows)
    biggest = (*sources.most_common(1), *targets.most_common(1))
    return [f"{name} ({100 * count // len(flows)} %)" for name, count in biggest]


def _neighbours(context: Context) -> Iterator[Usage]:
    """Permanent entries do not count against the limit, so the table must also have overflowed."""
    for kind, name in (("neighbours", "arp_cache"), ("neighbours6", "ndisc_cache")):
        header, _, rows = proc_counters.read(context, f"/proc/net/stat/{name}").partition("\n")
        by_processor = re.findall(r"^([0-9a-f]+) .* ([0-9a-f]+) *$", rows, re.MULTILINE)
        if "table_fulls" in header and any(int(fulls, 16) for _, fulls in by_processor):
            entries = int(by_processor[0][0], 16)
            yield from _if_near(context, kind, entries, partial(_busiest_interfaces, context))


def _busiest_interfaces(context: Context) -> list[str]:
    rows = proc_counters.read(context, "/proc/net/arp", proc_counters.MAX_TABLE_BYTES).splitlines()[
        1:
    ]
    return proc_counters.describe_biggest(
        Counter(f"interface {row.rpartition(' ')[2]}" for row in rows)
    )


def _keys(context: Context) -> Iterator[Usage]:
    """runc makes a key for each container. Another user's quota matters only after an error."""
    quotas = re.findall(
        r"^ *(\d+): +\d+ \d+/\d+ (\d+)/\d+ (\d+)/",
        proc_counters.read(context, "/proc/key-users"),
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
    path = proc_counters.sysctl_path(LIMITS["ports"].setting)
    try:
        enter = ("nsenter", f"--target={pid}", "--net")
        text = context.probes.run(*enter, "cat", path) if pid else proc_counters.read(context, path)
        first, last = map(int, text.split())
    except (HostError, ValueError):
        return
    limit = last - first + 1
    sockets = proc_counters.read(context, f"{network}/sockstat")
    allocated = proc_counters.find_number(r"^TCP:.* alloc (\d+)", sockets)
    if not is_near(allocated + proc_counters.find_number(r"^TCP:.* tw (\d+)", sockets), limit):
        return
    destinations: Counter[tuple[IPv4Address, int]] = Counter()
    for name in ("tcp", "tcp6"):
        for socket in parse_sockets(
            proc_counters.read(context, f"{network}/{name}", proc_counters.MAX_TABLE_BYTES)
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
            proc_counters.read(context, path, proc_counters.MAX_TABLE_BYTES).count("inotify wd:")
            for path in details
        )
        return len(instances)

    instances = proc_counters.count_by_process(context, count_instances)
    pids_by_user: dict[int, list[int]] = {}
    for pid in instances:
        uid = proc_counters.find_number(
            r"^Uid:\s+\d+\s+(\d+)", proc_counters.read(context, f"/proc/{pid}/status")
        )
        pids_by_user.setdefault(uid, []).append(pid)
    for kind, counts in (("inotify-instances", instances), ("inotify-watches", watches)):
        for uid, pids in pids_by_user.items():
            held = {pid: counts[pid] for pid in pids}
            holders = partial(proc_counters.describe_holders, context, held)
            yield from _if_near(context, kind, sum(held.values()), holders, f"user {uid}")


def _mounts(context: Context) -> Iterator[Usage]:
    """A mount that propagates back into itself doubles the table, so half of it is enough."""
    if not find_error(context, "mounts"):
        return
    mounts = parse_mount_table(
        proc_counters.read(context, "/proc/1/mounts", proc_counters.MAX_TABLE_BYTES)
    )
    directories = Counter("/".join(mount.mount_point.split("/")[:4]) for mount in mounts)
    used = len(mounts)
    limit = _read_limit(context, "mounts")
    if 0 < limit <= 2 * used:
        holders = [f"those below {each}" for each in proc_counters.describe_biggest(directories)]
        yield replace(_make_usage(context, "mounts", used, limit), holders=holders, refused_s_ago=0)


def _namespaces(context: Context) -> Iterator[Usage]:
    if not find_error(context, "net-namespaces"):
        return
    pids = context.cached(proc_counters.list_processes)
    for name in NAMESPACES:
        kind = f"{name}-namespaces"
        text = proc_counters.read(context, proc_counters.sysctl_path(LIMITS[kind].setting)).strip()
        if not text.isdecimal() or int(text) > len(pids):
            continue
        members = {proc_counters.read_link(context, f"/proc/{pid}/ns/{name}"): pid for pid in pids}
        members.pop("", None)
        members.pop(proc_counters.read_link(context, f"/proc/1/ns/{name}"), None)
        if int(text) == 0 or is_near(len(members), int(text)):
            usage = _make_usage(context, kind, len(members), int(text))
            holders = proc_counters.describe_holders(context, dict.fromkeys(members.values(), 1))
            yield replace(usage, holders=holders)


def _maps_of_ended_containers(context: Context) -> Iterator[Usage]:
    """Find programs that do not start with a low vm.max_map_count, and say so, as Elasticsearch."""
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

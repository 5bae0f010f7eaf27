"""Facts about the machine itself: disks, memory, clock, identity and kernel.

Each function reads one source of `SOURCES` and returns plain JSON, which diagnose/host/checks.py
judges. The keys are part of the format of bundles (`diagnose --bundle`), which other releases read:
add some, and rename none.

What is absent on a machine is left out or empty. Only a failure to read raises HostError, and the
whole source is unknown then.
"""

from __future__ import annotations

import contextlib
import email.utils
import os
import re
from pathlib import Path
from typing import Any, TypedDict, cast

from nodeagent.agent.steps.node import check_data_mounts, enable_memory_cgroup
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.diagnose.engine.find_data_root import data_root
from nodeagent.machine.linux.mount_table import parse_mount_table
from nodeagent.machine.systemd.mount_units import (
    parse_mounts,
    possible_mount_points,
    show_mounts_command,
)

JOURNAL = "/var/log/journal"
LOW_SPACE_SHARE = 0.1  # with less free space than this, find out what takes the space
MAX_DESCRIPTORS = 20_000  # of open files that are looked at
MAX_DELETED = 5
MAX_FILES = 500  # that are looked at in each directory of logs
# Files that daemons of a node write to all the time: the newest is a lower bound for the time.
OFTEN_WRITTEN_FILES = (
    f"{JOURNAL}/*/system.journal",
    f"{paths.CONSUL_DATA}/serf/local.snapshot",
    f"{paths.CONSUL_DATA}/raft/raft.db",
    f"{paths.CONSUL_DATA}/raft/wal/*",
    f"{paths.STATE}/*",
    f"{paths.RUN}/*",
)
CERTIFICATES = (
    str(paths.CONSUL_AUTHORITIES),
    str(paths.CONSUL_CERTIFICATE),
    str(paths.ENGINE_AUTHORITIES),
    str(paths.ENGINE_CERTIFICATE),
)
SWARM_CERTIFICATES = "swarm/certificates/*.crt"  # below the Engine's data-root
# The cloud's metadata service, whose Date header gives the time.
METADATA_URL = "http://169.254.169.254/"

# The kernel's two lines on each kill, of mm/oom_kill.c: which limit was reached and by whom, then
# what was killed. The number is the process's id.
OOM_LIMIT = re.compile(r"oom-kill:constraint=(\w+).*task_memcg=([^,]*),.*pid=(\d+)")
OOM_KILL = re.compile(r"Killed process (\d+) \(([^)]*)\)")

MODULES = ("overlay", "vxlan", "bridge", "br_netfilter", "veth")
MODULE_BLACKLISTING = re.compile(  # modprobe.d(5)
    r"^[ \t]*(?:blacklist[ \t]+(\S+)|install[ \t]+(\S+)[ \t]+(?:/usr)?/bin/(?:false|true)).*$", re.M
)
MAX_MODULE_LIST_BYTES = 4_194_304  # for modules.dep; by default Probes.read returns only 256 KiB
# proc(5) and Documentation/admin-guide/sysctl
SYSCTLS = {
    "ip_forward": "net/ipv4/ip_forward",
    "bridge_iptables": "net/bridge/bridge-nf-call-iptables",
}


class FileSystem(TypedDict):
    """The fields of `probes.Space`."""

    size_bytes: int
    free_bytes: int
    files: int
    free_files: int
    is_read_only: bool


class AbsentDisk(TypedDict):
    place: str
    disk: str


class Disks(TypedDict):
    places: dict[str, FileSystem]  # by each directory that a node writes to
    biggest: list[list[Any]]  # logs, as path and size in bytes, if a disk is short of space
    not_mounted: list[AbsentDisk]


def _disk_facts(context: Context) -> Disks:
    file_systems = _file_systems(context)
    biggest = []
    if any(map(_is_low_on_space, file_systems.values())):
        biggest = _biggest_logs(context)
    return {"places": file_systems, "biggest": biggest, "not_mounted": _unmounted_disks(context)}


def _file_systems(context: Context) -> dict[str, FileSystem]:
    roots = ("/", data_root(context), _containerd_root(context))
    file_systems = {}
    logs = (JOURNAL, f"{data_root(context)}/containers")
    for directory in (*roots, str(paths.STATE), *logs, "/run", str(paths.RUN)):
        space = context.probes.space(directory)
        if space is not None:
            file_systems[directory] = cast(FileSystem, vars(space))
    return file_systems


def _is_low_on_space(space: FileSystem) -> bool:
    return space["free_bytes"] < LOW_SPACE_SHARE * space["size_bytes"]


def _unmounted_disks(context: Context) -> list[AbsentDisk]:
    """Return the disks that belong at or above containerd's directory, and are not there."""
    mount_points = possible_mount_points(Path(_containerd_root(context)))
    try:
        if not context.is_active(paths.CONTAINERD_UNIT):  # or systemd does not answer
            return []
        output = context.probes.run(*show_mounts_command(mount_points))
    except HostError:
        return []
    mounts = parse_mounts(mount_points, output)
    return [
        {"place": str(mount.mount_point), "disk": mount.disk}
        for mount in mounts
        if not mount.is_mounted
    ]


def _containerd_root(context: Context) -> str:
    """Return the directory in which containerd keeps images."""
    config = context.read_text(check_data_mounts.CONTAINERD_CONFIG)
    return str(check_data_mounts.parse_containerd_root(config))


def _biggest_logs(context: Context) -> list[list[Any]]:
    """Return path and size in bytes of the three biggest, of containers, journal and /var/log."""
    patterns = (f"{data_root(context)}/containers/*/*.log", f"{JOURNAL}/*/*.journal", "/var/log/*")
    logs = context.files(*patterns, limit=MAX_FILES)
    sizes = sorted(((file.size_bytes, path) for path, file in logs.items()), reverse=True)
    return [[path, size_bytes] for size_bytes, path in sizes[:3]]


class DeletedFile(TypedDict):
    """A file without a name, which takes its space for as long as a process has it open."""

    path: str  # before it was deleted
    size_bytes: int
    disk_bytes: int  # the size of its file system, which identifies it
    inode: int
    pid: int
    program: str
    descriptor: str  # /proc/PID/fd/NUMBER
    is_log: bool  # the process writes to it, and cannot read it


def _open_deleted_files(context: Context) -> list[DeletedFile]:
    """Return the biggest deleted files that are still open, if a disk is short of space."""
    if not any(map(_is_low_on_space, _file_systems(context).values())):
        return []
    sizes = []
    for descriptor in context.probes.glob("/proc/[0-9]*/fd/*")[:MAX_DESCRIPTORS]:
        with contextlib.suppress(HostError, PermissionError):  # we may not see it
            file = context.probes.stat(descriptor)
            if file and file.link.endswith(" (deleted)") and not file.link.startswith("/memfd:"):
                sizes.append((file.size_bytes, descriptor, file.link.removesuffix(" (deleted)")))
    sizes.sort(reverse=True)
    files = [
        _deleted_file(context, descriptor, path) for _, descriptor, path in sizes[:MAX_DELETED]
    ]
    return [file for file in files if file is not None]


def _deleted_file(context: Context, descriptor: str, path: str) -> DeletedFile | None:
    """Return None for a file that has another name, or was closed meanwhile."""
    pid = int(descriptor.split("/")[2])
    space = context.probes.space(descriptor)
    flags = re.search(
        r"^flags:\s+(\d+)", context.read_text(descriptor.replace("fd", "fdinfo")), re.M
    )
    if space is None or flags is None:
        return None
    output = context.probes.run("stat", "-L", "-c", "%h %i %b %B", descriptor)
    link_count, inode, blocks, block_bytes = map(int, output.split())
    if link_count:
        return None
    return {
        "path": path,
        "size_bytes": blocks * block_bytes,  # without its holes
        "disk_bytes": space.size_bytes,
        "inode": inode,
        "pid": pid,
        "program": context.read_text(f"/proc/{pid}/comm").strip(),
        "descriptor": descriptor,
        "is_log": int(flags[1], 8) & os.O_ACCMODE == os.O_WRONLY,
    }


class OomKill(TypedDict):
    """A program that the kernel's OOM killer has killed."""

    at: float  # in s since 1970
    program: str
    unit: str  # "" if it was in no unit
    cgroup: str  # likewise
    is_machine: bool  # False: it reached its container's limit, and the machine had memory left


class Memory(TypedDict):
    total_kib: int
    available_kib: int
    killed: list[OomKill]  # since boot, oldest first


def _memory_facts(context: Context) -> Memory:
    """Return how much memory there is, and which programs were OOM-killed since boot."""
    sizes = dict(re.findall(r"^(\w+):\s+(\d+) kB", context.read_text("/proc/meminfo"), re.M))
    return {
        "total_kib": int(sizes.get("MemTotal", 0)),
        "available_kib": int(sizes.get("MemAvailable", 0)),
        "killed": context.cached(read_oom_kills),
    }


def read_oom_kills(context: Context) -> list[OomKill]:
    """Return the OOM kills since boot, oldest first.

    The kernel counts its kills. The journal, which takes longer, is only read if there are any.
    """
    if not re.search(r"^oom_kill [1-9]", context.read_text("/proc/vmstat"), re.M):
        return []
    pattern = "oom-kill:constraint|Killed process"
    return _parse_oom_kills(context.journal("-k", "-g", pattern, lines=40, form="short-unix"))


def _parse_oom_kills(journal: list[str]) -> list[OomKill]:
    """Return the OOM kills in lines of the kernel's journal."""
    limits = {pid: (kind, cgroup) for kind, cgroup, pid in OOM_LIMIT.findall("\n".join(journal))}
    kills = []
    for line in journal:
        kill = OOM_KILL.search(line)
        if kill is None:
            continue
        pid, program = kill.groups()
        constraint, cgroup = limits.get(pid, ("", ""))
        units = re.findall(r"([^/]+\.service)", cgroup) or [""]
        at = float(line.split()[0])
        is_machine = constraint != "CONSTRAINT_MEMCG"
        kills.append(
            OomKill(at=at, program=program, unit=units[-1], cgroup=cgroup, is_machine=is_machine)
        )
    return kills


class ValidFrom(TypedDict):
    path: str  # of a certificate
    not_before: float


class TimeBounds(TypedDict):
    """The evidence by which a wrong clock is detected."""

    newest: list[Any]  # when the latest file was written, and its path; [] for none
    certificates: list[ValidFrom]
    their_lead_s: float | None  # how far the metadata service's clock is ahead


def _time_bounds(context: Context) -> TimeBounds:
    """Return evidence of the real time: the newest file, certificates, the metadata service."""
    written = [(file.mtime_s, path) for path, file in context.files(*OFTEN_WRITTEN_FILES).items()]
    swarm_certificates = context.probes.glob(f"{data_root(context)}/{SWARM_CERTIFICATES}")
    certificates = []
    for path in (*CERTIFICATES, *swarm_certificates):
        for certificate in context.certificates(path):
            certificates.append(ValidFrom(path=path, not_before=certificate["not_before"]))
    return {
        "newest": list(max(written, default=())),
        "certificates": certificates,
        "their_lead_s": _metadata_clock_lead_s(context),
    }


def _metadata_clock_lead_s(context: Context) -> float | None:
    """Return how far the metadata service's clock is ahead of ours; None if that is unknown."""
    try:
        answer = context.probes.get(METADATA_URL, timeout_s=0.3)
        date = answer.headers.get("date", "")
        their_time = email.utils.parsedate_to_datetime(date)
    except (HostError, ValueError, TypeError):
        return None
    own_time = float(context.probes.clock()["now"])
    return round(their_time.timestamp() - own_time, 1)


class MachineNames(TypedDict):
    machine_id: str
    product: str
    instance: str
    hostname: str  # for the next boot, hostname(5)


def _machine_names(context: Context) -> MachineNames:
    """Return what the machine is called by itself, its firmware and its provider; "" for unknown.

    The source `identity` has what the node recorded of the same.
    """

    def text(path: object) -> str:
        try:
            return context.read_text(path).strip()
        except HostError:
            return ""

    return {
        "machine_id": text(paths.MACHINE_ID),
        "product": text(paths.PRODUCT_UUID),
        "instance": text(paths.INSTANCE_ID),
        "hostname": text("/etc/hostname"),
    }


class KernelFacts(TypedDict):
    release: str
    is_container: bool
    is_modular: bool  # a kernel with everything built in has nothing to load
    has_modules: bool  # the module directory of this release exists
    modules: dict[str, str]
    refused: dict[str, list[str]]
    cgroups: int  # hierarchies that are mounted


def _kernel_facts(context: Context) -> KernelFacts:
    release = context.read_text("/proc/sys/kernel/osrelease").strip()
    modules_root = "/lib/modules"
    if not context.exists(modules_root) and context.exists("/usr/lib/modules"):
        modules_root = "/usr/lib/modules"
    modules_directory = f"{modules_root}/{release}"
    module_lines = context.read_text("/proc/modules").splitlines()
    loaded = {line.split()[0] for line in module_lines}
    mounts = parse_mount_table(context.read_text("/proc/mounts"))
    return {
        "release": release,
        "is_container": any(
            context.exists(marker) for marker in enable_memory_cgroup.CONTAINER_MARKERS
        ),
        "is_modular": bool(loaded),
        "has_modules": context.exists(modules_directory),
        "modules": _module_states(context, modules_directory, loaded),
        "refused": _blacklisted_modules(context),
        "cgroups": sum(mount.file_system in ("cgroup", "cgroup2") for mount in mounts),
    }


def _module_states(context: Context, directory: str, loaded: set[str]) -> dict[str, str]:
    """Return for each of MODULES: loaded | built in | there (it can be loaded) | missing."""
    built_in = context.probes.read(f"{directory}/modules.builtin", MAX_MODULE_LIST_BYTES) or ""
    loadable = context.probes.read(f"{directory}/modules.dep", MAX_MODULE_LIST_BYTES) or ""
    states = {}
    for name in MODULES:
        file = re.compile(rf"/{name.replace('_', '[_-]')}\.ko")
        if name in loaded or context.exists(f"/sys/module/{name}"):
            states[name] = "loaded"
        elif file.search(built_in):
            states[name] = "built in"
        elif file.search(loadable):
            states[name] = "there"
        else:
            states[name] = "missing"
    return states


def _blacklisted_modules(context: Context) -> dict[str, list[str]]:
    """Return those of MODULES that a file forbids to load, each with the file and its line."""
    configs = (
        *context.probes.glob("/etc/modprobe.d/*.conf"),
        *context.probes.glob("/lib/modprobe.d/*.conf"),
    )
    refused = {}
    for path in configs:
        for refusal in MODULE_BLACKLISTING.finditer(context.read_text(path)):
            written_name = refusal[1] or refusal[2]
            name = written_name.replace("-", "_")
            if name in MODULES:
                line = refusal[0].strip()
                refused[name] = [path, line]
    return refused


def _kernel_settings(context: Context) -> dict[str, int]:
    """Return the kernel's settings, as far as this kernel has them."""
    numbers = {}
    for name, path in SYSCTLS.items():
        text = context.read_text(f"/proc/sys/{path}").strip()
        if text.isdigit():
            numbers[name] = int(text)
    return numbers


DISKS = FactSource("host.disks", _disk_facts)
DELETED_FILES = FactSource("host.deleted", _open_deleted_files)
MEMORY = FactSource("host.memory", _memory_facts)
TIME_BOUNDS = FactSource("host.clock", _time_bounds)
MACHINE_NAMES = FactSource("host.identity", _machine_names)
KERNEL = FactSource("host.kernel", _kernel_facts)
KERNEL_SETTINGS = FactSource("host.settings", _kernel_settings)
SOURCES = (DISKS, DELETED_FILES, MEMORY, TIME_BOUNDS, MACHINE_NAMES, KERNEL, KERNEL_SETTINGS)

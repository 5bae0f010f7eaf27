"""Lists whatever can run out for a daemon or a container, and records how much of it is in use.

The limits and their errors are those of proc(5), getrlimit(2), inotify(7), keyrings(7),
namespaces(7), arp(7), systemd.resource-control(5), and the kernel's admin-guide/sysctl and
admin-guide/cgroup-v2.
"""

from __future__ import annotations

import math
from dataclasses import field
from typing import NamedTuple

from nodeagent.core.error_texts import (
    ADDRESS_NOT_AVAILABLE,
    NO_KEYS,
    NO_MEMORY,
    NO_NAMESPACES,
    NO_OPEN_FILES,
    NO_PROCESSES,
    NO_SPACE,
)
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import MIB

NEAR_SHARE = 0.9  # of a limit: a lower use is not recorded, unless something was refused
RECENT_S = 300.0  # an error or a kill that is older says nothing of now
REFUSAL_WARNS_S = 3600.0  # how long a limit that was reached stays a warning

# The Engine's libnetwork/ipamapi/contract.go (since 27) and network.go, and its endpoint.go.
_NO_SUBNET = r"have been fully subnetted|non-overlapping IPv4 address pool"
_NO_ADDRESS = r"no available (IPv4 )?addresses|exchange full"


class Limit(NamedTuple):
    """One kind of limit."""

    content: str  # what is counted
    setting: str  # a sysctl, or else the property of a unit; "" if there is neither
    error: str = ""  # a pattern for what a program logs when it is refused, in any case of letters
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
    """Whose limit it is: a unit's, a container's, or else the machine's."""

    unit: str = ""  # or slice
    container: str = ""
    service: str = ""


@frozen_dataclass(kw_only=True)
class Usage(Owner):
    """A limit that is near or reached. The fields are keys in bundles: add some, rename none."""

    kind: str  # a key of LIMITS
    limit: int
    used: int | None  # None if it is not known any more
    source: str  # the file or the command that shows it
    subject: str = ""  # the mount point, the network or the user that it applies to
    holders: list[str] = field(default_factory=list)  # with their shares, the biggest first
    error: str = ""  # who has recently logged which error that fits it
    refused_s_ago: float | None = None  # at most; None if no refusal or kill is known
    refusal: str = ""  # what is known of it
    is_down: bool = False  # the owner has ended because of it
    pid: int = 0  # for a limit of one process
    container_id: str = ""  # likewise; its first 12 digits
    hard_limit: int = 0  # of a resource limit
    first_port: int = 0  # of the ephemeral ones
    is_tmpfs: bool = False
    host_path: str = ""  # of a container's volume
    has_zombies: bool = False  # most of its tasks are processes that nobody has waited for


def is_near(used: int, limit: int) -> bool:
    return limit > 0 and used >= NEAR_SHARE * limit

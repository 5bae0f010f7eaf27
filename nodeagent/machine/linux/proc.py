"""Parses mount tables and a process's cgroups, as /proc reports them."""

from __future__ import annotations

import re
from typing import NamedTuple

# -- Mount tables
#
# /proc/PID/mounts has the format of fstab(5). Callers choose the file, because each mount namespace
# has its own table, and the agent's table differs from the machine's.


class MountEntry(NamedTuple):
    mount_point: str
    file_system: str  # its type, such as tmpfs
    options: list[str]


def parse_mount_table(table: str) -> list[MountEntry]:
    """Return a table's entries in their order; of stacked mounts, the topmost is the last."""
    entries = []
    for line in table.split("\n"):
        fields = re.findall(r"[^ \t]+", line)  # other white space is part of a name
        if len(fields) < 3 or fields[0].startswith("#"):
            continue
        options = fields[3].split(",") if len(fields) > 3 else []
        entries.append(MountEntry(_unescape(fields[1]), fields[2], options))
    return entries


class MountInfo(NamedTuple):
    """A line of /proc/PID/mountinfo: proc_pid_mountinfo(5)."""

    id: str
    parent_id: str
    device: str  # MAJOR:MINOR, which all mounts of one file system have in common
    root: str  # the directory of that file system that is mounted
    mount_point: str
    file_system: str


def parse_mountinfo(table: str) -> list[MountInfo]:
    mounts = []
    for line in table.split("\n"):
        head, _, tail = line.partition(" - ")
        fields = [_unescape(field) for field in head.split(" ")]
        if len(fields) >= 6 and tail:
            mount_id, parent_id, device, root, mount_point = fields[:5]
            file_system = tail.partition(" ")[0]
            mounts.append(MountInfo(mount_id, parent_id, device, root, mount_point, file_system))
    return mounts


def mounted_at_boot(fstab: str) -> list[str]:
    """Return the mount points in /etc/fstab, except for swap and `noauto` entries."""
    return [
        entry.mount_point
        for entry in parse_mount_table(fstab)
        if entry.mount_point.startswith("/") and "noauto" not in entry.options
    ]


def _unescape(field: str) -> str:
    """Decode the octal escapes of space, tab, newline and backslash."""
    return re.sub(r"\\([0-7]{3})", lambda escape: chr(int(escape[1], 8)), field)


# -- Control groups
#
# These functions find a process's unit or container; see cgroups(7). `cgroups` is the text of
# /proc/PID/cgroup, or the path of one cgroup.


def paths_by_controller(cgroups: str) -> dict[str, str]:
    """Return the process's cgroup in each hierarchy; the key for cgroup v2 is ""."""
    return dict(re.findall(r"(?m)^\d+:([^:]*):(/.*)$", cgroups))


def own_service(cgroups: str, below: str = "/") -> str:
    """Return the service whose cgroup directly contains the process; "" if there is none.

    The programs that a user's systemd starts in scopes do not count as `user@1000.service`.
    """
    for path in paths_by_controller(cgroups).values():
        if path.endswith(".service") and below in path:
            return path.rpartition("/")[2]
    return ""


def innermost_unit(cgroups: str) -> str:
    """Return the nearest service or scope that contains the process; "" for none."""
    units = re.findall(r"(?m)[^/\n]+\.(?:service|scope)(?=/|$)", cgroups)
    return units[-1] if units else ""


def container_ids(cgroups: str) -> list[str]:
    """Return the ids of the containers that contain the process, with either cgroup driver."""
    return re.findall(r"[0-9a-f]{64}", cgroups)

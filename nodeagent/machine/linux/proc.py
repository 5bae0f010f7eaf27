"""Parses what /proc says of mounts and of a process's cgroups."""

from __future__ import annotations

import re
from typing import NamedTuple

# -- Parses tables of mounts in the format of fstab(5), which /proc/PID/mounts has too.
#
# Callers choose the file: each mount namespace has its own table, and the agent's is not that of
# the machine.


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


def mounted_at_boot(fstab: str) -> list[str]:
    """Return the mount points in /etc/fstab, without swap and those with `noauto`."""
    return [
        entry.mount_point
        for entry in parse_mount_table(fstab)
        if entry.mount_point.startswith("/") and "noauto" not in entry.options
    ]


def _unescape(field: str) -> str:
    """Decode the octal escapes of space, tab, newline and backslash."""
    return re.sub(r"\\([0-7]{3})", lambda escape: chr(int(escape[1], 8)), field)


# -- Tells from a process's cgroups which unit or container it belongs to, by cgroups(7).
#
# `cgroups` is the text of /proc/PID/cgroup, or the path of one cgroup.


def paths_by_controller(cgroups: str) -> dict[str, str]:
    """Return the process's cgroup in each hierarchy; that of cgroup v2 has the key ""."""
    return dict(re.findall(r"(?m)^\d+:([^:]*):(/.*)$", cgroups))


def own_service(cgroups: str, below: str = "/") -> str:
    """Return the service in whose own cgroup the process is; "" if it is in no such cgroup.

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

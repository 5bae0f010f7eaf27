"""Tells from a process's cgroups which unit or container it belongs to, by cgroups(7).

`cgroups` is the text of /proc/PID/cgroup, or the path of one cgroup.
"""

from __future__ import annotations

import re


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

"""Finds out from /proc which TCP connections this node's Engine has opened.

The user's id is not enough, because a container with the host's network may run as root, and can
give its process any name. So the process must also be in the cgroup of the Engine's own units.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterator
from pathlib import Path

from nodeagent.core import paths
from nodeagent.machine.linux import proc_net

PROC = Path("/proc")
PROGRAMS = ("dockerd", "containerd")
UNITS = (paths.ENGINE_UNIT, paths.CONTAINERD_UNIT)


def engine_clients(server: tuple[str, int]) -> set[tuple[str, int]]:
    """Return the address and port of each connection from the Engine to this IPv4 endpoint."""
    links = {link for process in _engine_processes() for link in _open_files(process)}
    clients = proc_net.parse_clients(_read(PROC / "self/net/tcp"), server)
    return {client for inode, client in clients.items() if f"socket:[{inode}]" in links}


def _engine_processes() -> Iterator[Path]:
    # Not "" if this machine is itself a container, and has no cgroup namespace.
    root = re.sub(r"(/[^/]+\.slice)*/[^/]+\.service$", "", _cgroup(PROC / "self"))
    # Only slices may be above the unit. A container or a user can have a docker.service, too.
    units = "|".join(map(re.escape, UNITS))
    engine_cgroup = re.compile(rf"{re.escape(root)}(/[^/]+\.slice)*/({units})")
    for pid in filter(str.isdigit, os.listdir(PROC)):
        process = PROC / pid
        if _read(process / "comm").strip() not in PROGRAMS:
            continue
        if engine_cgroup.fullmatch(_cgroup(process)):
            yield process


def _cgroup(process: Path) -> str:
    """Return a process's path in systemd's hierarchy; with cgroup v1, that has a name."""
    cgroups = _read(process / "cgroup")
    found = re.search(r"(?m)^\d+:name=systemd:(.*)", cgroups) or re.search("(?m)^0::(.*)", cgroups)
    return found[1] if found else ""


def _open_files(process: Path) -> Iterator[str]:
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it has exited
        for descriptor in os.listdir(process / "fd"):
            with contextlib.suppress(FileNotFoundError):  # it was closed
                yield os.readlink(f"{process}/fd/{descriptor}")


def _read(path: Path) -> str:
    try:
        return path.read_text("utf-8", "replace")
    except (FileNotFoundError, ProcessLookupError):
        return ""

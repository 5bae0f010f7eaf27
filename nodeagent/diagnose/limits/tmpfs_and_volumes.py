"""Measures the machine's file systems in memory, and those that only containers write to."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import replace

from nodeagent.core.errors import HostError
from nodeagent.core.quantities import MIB
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.engine.find_data_root import data_root
from nodeagent.diagnose.limits import proc_counters
from nodeagent.diagnose.limits.kinds_and_thresholds import Usage, is_near
from nodeagent.diagnose.limits.log_errors import find_error
from nodeagent.machine.docker.stored_containers import StoredContainer
from nodeagent.machine.linux.proc import parse_mount_table
from nodeagent.machine.probes.protocol import Space

SHM = "/dev/shm"
DEFAULT_SHM_BYTES = 64 * MIB  # of a container
# runc writes to /tmp for each `docker exec` and each health check.
HOST_TMPFS = ("/run", "/tmp", SHM)
MAX_FREE_BYTES = 512 * MIB  # with more, a file system is not near its limit, whatever its size
MAX_FILES = 200  # that are looked at on each of two levels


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
    usage = Usage(kind="space", limit=size, used=size - space.free_bytes, source=f"df {path}")
    used_files = space.files - space.free_files
    is_default_shm = bool(container_id) and path.endswith(SHM) and size <= DEFAULT_SHM_BYTES
    if is_near(size - space.free_bytes, size) and space.free_bytes < MAX_FREE_BYTES:
        yield replace(usage, error=find_error(context, "space", container_id))
    elif is_near(used_files, space.files):
        error = find_error(context, "inodes", container_id)
        source = f"df -i {path}"
        yield Usage(kind="inodes", limit=space.files, used=used_files, source=source, error=error)
    elif is_default_shm and (error := find_error(context, "shm", container_id)):
        yield replace(usage, kind="shm", error=error, refused_s_ago=0.0)


def _tmpfs_mount_points(context: Context, pid: int) -> list[str]:
    mounts = parse_mount_table(proc_counters.read(context, f"/proc/{pid}/mounts", MIB))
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
    return [f"{path} ({size_mib} MiB)" for size_mib, path in sizes[: proc_counters.MAX_HOLDERS]]

"""Checks for disks that are read-only, not mounted, or out of space or inodes."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Collection, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any, TypedDict, cast

from nodeagent.agent.steps import mounts
from nodeagent.core import paths
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import HostError
from nodeagent.core.quantities import GIB, format_size, is_disk_full, is_disk_nearly_full
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.diagnose.engine.containers import BIG_LOGS, BigLog
from nodeagent.diagnose.engine.data_root import data_root
from nodeagent.diagnose.engine.facts import running_info, try_engine_query
from nodeagent.machine.systemd import parse_mounts, possible_mount_points, show_mounts_command
from nodeagent.shared.findings import Check, Facts, Finding, failure
from nodeagent.shared.fixes import Fix, loses_data, restarts_engine
from nodeagent.spec.engine_options import GRAPH_DRIVERS

JOURNAL = "/var/log/journal"
NEARLY_FULL_SHARE = 0.1
MAX_DESCRIPTORS = 20_000  # open files that are examined
MAX_DELETED = 5
MIN_LOG_BYTES = 1 << 20  # a smaller log is not worth a line
IMAGES_TIMEOUT_S = 3.0
MAX_FILES = 500  # that are examined in each log directory

# The checks that fail because a daemon cannot write. Not eng.cfg.*: a wrong file is wrong on any
# disk.
BROKEN_WITHOUT_DISK = (
    *("unit.*", "consul.*", "swarm.*", "ag.status", "ag.silent", "use.disks"),
    *("eng.socket", "eng.dataroot", "eng.storage", "eng.containers", "eng.containerd"),
)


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
    biggest: list[list[Any]]  # logs on nearly full disks: path, bytes, the disk's bytes
    not_mounted: list[AbsentDisk]


def _disk_facts(context: Context) -> Disks:
    file_systems = _read_file_systems(context)
    low = {space["size_bytes"] for space in file_systems.values() if _is_low_on_space(space)}
    biggest = _biggest_logs(context, low) if low else []
    return {"places": file_systems, "biggest": biggest, "not_mounted": _unmounted_disks(context)}


def _read_file_systems(context: Context) -> dict[str, FileSystem]:
    roots = ("/", data_root(context), _containerd_root(context))
    file_systems = {}
    logs = (JOURNAL, f"{data_root(context)}/containers")
    for directory in (*roots, str(paths.STATE), *logs, "/run", str(paths.RUN)):
        space = context.probes.space(directory)
        if space is not None:
            file_systems[directory] = cast(FileSystem, vars(space))
    return file_systems


def _is_low_on_space(space: FileSystem) -> bool:
    return space["free_bytes"] < NEARLY_FULL_SHARE * space["size_bytes"]


def _unmounted_disks(context: Context) -> list[AbsentDisk]:
    """Return the disks that should be mounted at or above containerd's directory, but are not."""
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
    config = context.read_text(mounts.CONTAINERD_CONFIG)
    return str(mounts.parse_containerd_root(config))


def _biggest_logs(context: Context, disk_sizes: Collection[int]) -> list[list[Any]]:
    """Return the three biggest logs on these disks, from containers, the journal and /var/log."""
    patterns = (f"{data_root(context)}/containers/*/*.log", f"{JOURNAL}/*/*.journal", "/var/log/*")
    logs = context.files(*patterns, limit=MAX_FILES)
    biggest: list[list[Any]] = []
    for path in sorted(logs, key=lambda path: -logs[path].size_bytes):
        space = context.probes.space(path) if logs[path].size_bytes >= MIN_LOG_BYTES else None
        if space and space.size_bytes in disk_sizes and len(biggest) < 3:
            biggest.append([path, logs[path].size_bytes, space.size_bytes])
    return biggest


class UnusedImages(TypedDict):
    count: int
    size_bytes: int  # without the layers that they share
    disk_bytes: int  # the size of their file system


def _unused_images(context: Context) -> UnusedImages | None:
    """Return the images that no container uses; None unless their disk is low on space."""
    places = _read_file_systems(context)
    if not any(map(_is_low_on_space, places.values())):
        return None
    driver = (try_engine_query(context, "/info") or {}).get("Driver")
    space = places.get(data_root(context) if driver in GRAPH_DRIVERS else _containerd_root(context))
    if space is None or not _is_low_on_space(space):
        return None
    usage = try_engine_query(context, "/system/df?type=image", IMAGES_TIMEOUT_S) or {}
    unused = [image for image in usage.get("Images") or () if not image.get("Containers")]
    size_bytes = sum(image["Size"] - max(image.get("SharedSize", 0), 0) for image in unused)
    return {"count": len(unused), "size_bytes": size_bytes, "disk_bytes": space["size_bytes"]}


class DeletedFile(TypedDict):
    """A deleted file, which takes up space for as long as a process has it open."""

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
    if not any(map(_is_low_on_space, _read_file_systems(context).values())):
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
    """Describe an open deleted file; None if it has another hard link, or has been closed."""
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


DISKS = FactSource("host.disks", _disk_facts)
DELETED_FILES = FactSource("host.deleted", _open_deleted_files)
UNUSED_IMAGES = FactSource("host.images", _unused_images)


def _file_systems(facts: Facts) -> Iterator[tuple[str, FileSystem]]:
    """Yield each file system once, with the first of our directories that is on it.

    The facts are collected per directory. Two directories count as one file system if they agree in
    size, and roughly in free space, which changes between two measurements.
    """
    known = set()
    for directory, space in facts[DISKS]["places"].items():
        fingerprint = (
            space["size_bytes"],
            space["files"],
            space["is_read_only"],
            space["free_bytes"] // (128 << 20),
            space["free_files"] // 1024,
        )
        if fingerprint not in known:
            known.add(fingerprint)
            yield directory, space


def _check_read_only(facts: Facts) -> Iterator[Finding]:
    """Find read-only file systems. The kernel remounts one read-only after a disk error."""
    for directory, space in _file_systems(facts):
        if space["is_read_only"]:
            yield failure(
                cause=f"{directory} is mounted read-only: nothing can be written there",
                evidence=(f"statvfs {directory}: ST_RDONLY",),
                look=("dmesg | grep -i -E 'error|remount'",),
                explains=BROKEN_WITHOUT_DISK,
            )


def _check_space(facts: Facts) -> Iterator[Finding]:
    """Find disks that are full, or will be soon."""
    for directory, space in _file_systems(facts):
        size = space["size_bytes"]
        free = space["free_bytes"]
        is_full = is_disk_full(free, size)
        is_nearly_full = is_disk_nearly_full(free, size)
        if space["is_read_only"] or not (is_full or is_nearly_full):
            continue
        finding = Finding(
            cause=f"the disk of {directory} {'is full' if is_full else 'is nearly full'}",
            evidence=(f"{shell_command('df', directory)}: {100 * free / size:.1f} % free",),
            look=(shell_command("du", "-xh", "-d2", directory) + " | sort -h | tail",),
            severity="fail" if is_full else "warn",
            explains=BROKEN_WITHOUT_DISK if is_full else (),
        )
        yield _with_space_users(finding, facts, space)


def _with_space_users(finding: Finding, facts: Facts, space: FileSystem) -> Finding:
    """Add what uses the disk's space. There is a fix only if that is a single log."""
    deleted = _big_deleted_file(facts, space["size_bytes"])
    if deleted is not None:
        show_holder = f"ps -fp {int(deleted['pid'])}  # the space is free when it ends"
        holder = f"{deleted['program']} (pid {deleted['pid']})"
        held = f"{holder} holds a deleted file of {format_size(deleted['size_bytes'])} open"
        return replace(
            finding,
            cause=f"{finding.cause}: {held}",
            evidence=(f"{deleted['descriptor']}: {deleted['path']} (deleted)", *finding.evidence),
            fix=(_truncate_command(deleted),) if deleted["is_log"] else (),
            look=() if deleted["is_log"] else (show_holder,),
        )
    log = _big_container_log(facts, space)
    if log is not None:
        return replace(
            finding,
            cause=f"{finding.cause}: the log of container {log['name']} "
            f"has {format_size(log['size_bytes'])}",
            evidence=(
                *finding.evidence,
                "the fix empties that log; it grows again until the container is recreated, "
                "with a limit such as --log-opt max-size=10m",
            ),
            fix=(loses_data(shell_command("truncate", "--no-create", "--size", "0", log["path"])),),
            explains=(*finding.explains, "eng.log"),
        )
    # A bundle of an earlier release does not say on which disk a log is.
    sizes = [
        (size_bytes, path)
        for path, size_bytes, *disk in facts[DISKS]["biggest"]
        if disk in ([], [space["size_bytes"]])
    ]
    images = facts.known(UNUSED_IMAGES)
    if images and images["count"] and images["disk_bytes"] == space["size_bytes"]:
        sizes.append((images["size_bytes"], f"images that no container uses ({images['count']})"))
        finding = replace(finding, look=("docker system df -v", *finding.look))
    biggest = [f"{what}: {format_size(size)}" for size, what in sorted(sizes, reverse=True)]
    left = f"{format_size(space['free_bytes'])} of {format_size(space['size_bytes'])} are free"
    evidence = (*finding.evidence, *biggest)
    return replace(finding, cause=f"{finding.cause}: {left}", evidence=evidence)


def _big_container_log(facts: Facts, space: FileSystem) -> BigLog | None:
    """Return the biggest log of a container, if it is big and on this disk."""
    for log in facts.known(BIG_LOGS) or ():
        for directory, other in facts[DISKS]["places"].items():
            is_in_directory = directory.endswith("/containers") and log["path"].startswith(
                directory
            )
            if is_in_directory and other["size_bytes"] == space["size_bytes"]:
                return log
    return None


def _big_deleted_file(facts: Facts, disk_bytes: int) -> DeletedFile | None:
    """Return the biggest deleted file on the disk of this size, if it alone keeps the disk full."""
    min_bytes = min(disk_bytes / 20, GIB / 2)
    files = [file for file in facts.known(DELETED_FILES) or () if file["disk_bytes"] == disk_bytes]
    big_files = [file for file in files if file["size_bytes"] >= min_bytes]
    return max(big_files, key=lambda file: (file["size_bytes"], file["is_log"]), default=None)


def _truncate_command(file: DeletedFile) -> Fix:
    """Return the command that truncates a deleted log. Another kind of file may still be needed."""
    # By the time this is typed, the descriptor may refer to another file.
    same_file = (file["descriptor"], "-maxdepth", 0, "-links", 0, "-inum", int(file["inode"]))
    return loses_data(shell_command("find", "-L", *same_file) + " -exec truncate -s 0 {} +")


def _check_image_disk(facts: Facts) -> Iterator[Finding]:
    """Find that the disk with containerd's images is not mounted (the default since Engine 29).

    The step `identity` reports the same for the rest of a node's data.
    """
    driver = running_info(facts).get("driver")
    if not driver or driver in GRAPH_DRIVERS:
        return
    restart = "systemctl restart containerd.service docker.service"
    for mount in facts[DISKS].get("not_mounted", ()):
        mount_point = mount["place"]
        command = shell_command("systemctl", "start", mount_point)
        yield failure(
            cause="the disk with images and containers is not mounted: "
            f"{mount['disk']} at {mount_point}",
            evidence=(shell_command("systemctl", "status", mount_point),),
            fix=(restarts_engine(f"{command} && {restart}"),),
            explains=("ag.status", "eng.*", "swarm.containers"),
        )


def _check_inodes(facts: Facts) -> Iterator[Finding]:
    """Find disks that have free space but no free inodes. The error is the same, ENOSPC."""
    for directory, space in _file_systems(facts):
        if not space["files"]:
            continue  # it has no limit, as on Btrfs
        free_share = space["free_files"] / space["files"]
        if free_share >= 0.05:
            continue
        is_full = free_share < 0.01
        left = f"{space['free_files']} of {space['files']} are left"
        percent, df = f"{100 * free_share:.1f} % free", shell_command("df", "-i", directory)
        yield Finding(
            cause=f"the disk of {directory} can hold no more files: {left}",
            evidence=(f"{df}: {percent}, and space is not the problem",),
            look=(shell_command("du", "-x", "--inodes", "-d3", directory) + " | sort -n | tail",),
            severity="fail" if is_full else "warn",
            explains=BROKEN_WITHOUT_DISK if is_full else (),
        )


CHECKS = (
    Check("host.disk.readonly", "host", "disks can be written to", _check_read_only),
    Check("host.disk.mounted", "host", "the disk with images is mounted", _check_image_disk),
    Check("host.disk.space", "host", "disks have space left", _check_space),
    Check("host.disk.inodes", "host", "disks have free inodes", _check_inodes),
)

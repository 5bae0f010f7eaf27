"""The checks `host.disk.*`: disks that are read-only, not mounted, or full."""

from __future__ import annotations

import shlex
from collections.abc import Iterator

from nodeagent.core.sizes import GIB
from nodeagent.diagnose.engine.docker_info import running_info
from nodeagent.diagnose.host.facts import DELETED_FILES, DISKS, DeletedFile, FileSystem
from nodeagent.shared.findings import Facts, Finding, Severity, failure
from nodeagent.spec.daemon_json_schema import GRAPH_DRIVERS

# The checks that fail because a daemon cannot write. Not eng.cfg.*: a wrong file is wrong on any
# disk.
BROKEN_WITHOUT_DISK = (
    *("unit.*", "consul.*", "swarm.*", "ag.status", "ag.silent", "use.disks"),
    *("eng.socket", "eng.dataroot", "eng.storage", "eng.containers", "eng.containerd"),
)
VACUUM_JOURNAL = "journalctl --vacuum-size=200M"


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


def check_read_only(facts: Facts) -> Iterator[Finding]:
    """Find read-only file systems. The kernel remounts one so after a disk error, and runs on."""
    for directory, space in _file_systems(facts):
        if space["is_read_only"]:
            yield failure(
                cause=f"{directory} is mounted read-only: nothing can be written there",
                evidence=(f"statvfs {directory}: ST_RDONLY",),
                fix=(f"mount -o remount,rw {directory}",),
                look=("dmesg | grep -i -E 'error|remount'",),
                explains=BROKEN_WITHOUT_DISK,
            )


def check_space(facts: Facts) -> Iterator[Finding]:
    """Find disks that are full, or will be soon.

    Full means less than 5 % and less than 512 MiB free; the second limit is the lower one for disks
    from 10 GiB. Likewise, nearly full means less than 10 % and less than 10 GiB.
    """
    for directory, space in _file_systems(facts):
        size = space["size_bytes"]
        free = space["free_bytes"]
        is_full = free < min(size / 20, GIB / 2)
        is_nearly_full = free < min(size / 10, 10 * GIB)
        if space["is_read_only"] or not (is_full or is_nearly_full):
            continue
        severity: Severity = "fail" if is_full else "warn"
        explains = BROKEN_WITHOUT_DISK if is_full else ()
        state = "is full" if is_full else "is nearly full"
        evidence = f"df {directory}: {100 * free / size:.1f} % free"
        deleted = _big_deleted_file(facts, size)
        if deleted is not None:
            show_holder = f"ps -fp {int(deleted['pid'])}  # the space is free when it ends"
            holder = f"{deleted['program']} (pid {deleted['pid']})"
            held = f"{holder} holds a deleted file of {format_size(deleted['size_bytes'])} open"
            yield Finding(
                cause=f"the disk of {directory} {state}: {held}",
                evidence=(f"{deleted['descriptor']}: {deleted['path']} (deleted)", evidence),
                fix=(_truncate_command(deleted),) if deleted["is_log"] else (),
                look=() if deleted["is_log"] else (show_holder,),
                severity=severity,
                explains=explains,
            )
            continue
        biggest_logs = facts[DISKS]["biggest"]
        logs = [f"{path}: {format_size(size_bytes)}" for path, size_bytes in biggest_logs]
        yield Finding(
            cause=f"the disk of {directory} {state}: "
            f"{format_size(free)} of {format_size(size)} are free",
            evidence=(evidence, *logs),
            fix=(VACUUM_JOURNAL, "docker image prune"),
            look=(f"du -xh -d2 {directory} | sort -h | tail",),
            severity=severity,
            explains=explains,
        )


def _big_deleted_file(facts: Facts, disk_bytes: int) -> DeletedFile | None:
    """Return the biggest deleted file on the disk of this size, if it alone keeps the disk full."""
    min_bytes = min(disk_bytes / 20, GIB / 2)
    files = [file for file in facts.known(DELETED_FILES) or () if file["disk_bytes"] == disk_bytes]
    big_files = [file for file in files if file["size_bytes"] >= min_bytes]
    return max(big_files, key=lambda file: (file["size_bytes"], file["is_log"]), default=None)


def _truncate_command(file: DeletedFile) -> str:
    """Return the command that truncates a deleted log. Another kind of file may still be needed."""
    # By the time this is typed, the descriptor may be another file's.
    same_file = f"{shlex.quote(file['descriptor'])} -maxdepth 0 -links 0 -inum {int(file['inode'])}"
    return f"find -L {same_file} -exec truncate -s 0 {{}} +"


def check_image_disk(facts: Facts) -> Iterator[Finding]:
    """Find that the disk with containerd's images is not mounted (the default since Engine 29).

    The step `identity` reports the same for the rest of a node's data.
    """
    driver = running_info(facts).get("driver")
    if not driver or driver in GRAPH_DRIVERS:
        return
    restart = "systemctl restart containerd.service docker.service"
    for mount in facts[DISKS].get("not_mounted", ()):
        mount_point = mount["place"]
        yield failure(
            cause="the disk with images and containers is not mounted: "
            f"{mount['disk']} at {mount_point}",
            evidence=(f"systemctl status {mount_point}",),
            fix=(f"systemctl start {shlex.quote(mount_point)} && {restart}",),
            explains=("ag.status", "eng.*", "swarm.containers"),
        )


def check_inodes(facts: Facts) -> Iterator[Finding]:
    """Find disks that have space left and no inodes: the error is the same, ENOSPC."""
    for directory, space in _file_systems(facts):
        if not space["files"]:
            continue  # it has no limit, as Btrfs
        free_share = space["free_files"] / space["files"]
        if free_share >= 0.05:
            continue
        is_full = free_share < 0.01
        left = f"{space['free_files']} of {space['files']} are left"
        percent = f"{100 * free_share:.1f} % free"
        yield Finding(
            cause=f"the disk of {directory} can hold no more files: {left}",
            evidence=(f"df -i {directory}: {percent}, and space is not the problem",),
            fix=("docker image prune",),
            look=(f"du -x --inodes -d3 {directory} | sort -n | tail",),
            severity="fail" if is_full else "warn",
            explains=BROKEN_WITHOUT_DISK if is_full else (),
        )


def format_size(count: float) -> str:
    """Return a number of bytes as `5.0 GiB` or `100 MiB`."""
    for unit in ("B", "KiB", "MiB"):
        if count < 1024:
            return f"{count:.0f} {unit}"
        count /= 1024
    return f"{count:.1f} GiB"

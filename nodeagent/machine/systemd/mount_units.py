"""Finds which disks are mounted where, or are configured to be, from systemd's mount units."""

from __future__ import annotations

import functools
import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path

from nodeagent.core.errors import HostError
from nodeagent.machine.model import Mount
from nodeagent.machine.systemd.show_output import parse_show

MOUNT_PROPERTIES = (
    "LoadState",
    "ActiveState",
    "What",
    "SourcePath",
    "FragmentPath",
    "Job",
    "ActiveEnterTimestampMonotonic",
)
MOUNTINFO = "/proc/self/mountinfo"  # the SourcePath of a mount that no file configures
UDEV = Path("/run/udev/data")  # what udev knows of each device, by its number


def possible_mount_points(path: Path) -> Sequence[Path]:
    """Return the directories at which a mount would affect access to a path, outermost first."""
    target = Path(os.path.realpath(path))  # it may be a link to a disk
    return _with_parents(path, target)


@functools.lru_cache(maxsize=16)
def _with_parents(path: Path, target: Path) -> tuple[Path, ...]:
    directories = {path, *path.parents, target, *target.parents}
    return tuple(sorted(directories - {Path("/")}))


def show_mounts_command(directories: Sequence[Path]) -> Sequence[str]:
    """Return the command that shows each mount point's unit; systemctl accepts paths as names."""
    shown_properties = ",".join(MOUNT_PROPERTIES)
    return ("systemctl", "show", "--property", shown_properties, "--", *map(str, directories))


def parse_mounts(directories: Sequence[Path], output: str) -> tuple[Mount, ...]:
    """Return the actual and the configured mounts in the output of `show_mounts_command`."""
    units = parse_show(output)
    if len(units) != len(directories):
        raise HostError("inspect", "mounts", f"systemctl shows {len(units)} of {len(directories)}")
    mounts = []
    for directory, unit in zip(directories, units, strict=True):
        values = dict.fromkeys(MOUNT_PROPERTIES, "") | dict(unit)
        mount = _parse_mount(directory, values)
        is_known = mount.is_mounted or (values["LoadState"] == "loaded" and mount.source_file != "")
        if is_known and not _is_bound_to_itself(mount):
            mounts.append(mount)
    return tuple(mounts)


def _is_bound_to_itself(mount: Mount) -> bool:
    """Whether a program has bind-mounted a directory on itself, which changes none of its files.

    The Engine does that with its data-root if / is not a shared mount, as in some containers (moby
    daemon/daemon_unix.go, `setupDaemonRootPropagation`).
    """
    if not mount.is_mounted or mount.source_file:
        return False
    try:
        return mount.mount_point.stat().st_dev == mount.mount_point.parent.stat().st_dev
    except OSError:
        return False


def _parse_mount(directory: Path, values: Mapping[str, str]) -> Mount:
    is_mounted = values["ActiveState"] in ("active", "reloading")
    disk = values["What"]
    if is_mounted:
        disk = _file_system_uuid(directory) or disk
    since_us = int(values["ActiveEnterTimestampMonotonic"] or 0)
    file = values["SourcePath"] or values["FragmentPath"]
    return Mount(
        directory,
        disk,
        source_file="" if file == MOUNTINFO else file,
        is_mounted=is_mounted,
        is_pending=values["Job"] != "",
        mounted_at_s=since_us / 1e6,
    )


def _file_system_uuid(directory: Path) -> str:
    """Return the file system that is mounted there as `UUID=…`; "" if udev does not know it.

    That is the case for btrfs and ZFS, whose files have device numbers that udev has not seen.
    """
    try:
        device = directory.stat().st_dev
        file = UDEV / f"b{os.major(device)}:{os.minor(device)}"
        known = file.read_text("utf-8", "replace")
    except OSError:
        return ""
    uuid = re.search(r"^E:ID_FS_UUID=(\S+)$", known, re.M)
    return f"UUID={uuid[1]}" if uuid else ""

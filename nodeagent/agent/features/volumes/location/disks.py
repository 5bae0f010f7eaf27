"""Keeps services from starting on the empty mount point of a directory whose disk is absent.

A node records the disk of each directory that its tasks write to. While that disk is absent, the
directory that the mount point shows instead is renamed, because the Engine starts no task whose
source is missing. That happens at boot before Docker starts, and right after an unmount.

mount(8) needs the mount point, though. So the servers also change the directory's label, which
keeps pinned services pending, and the directory is put back once they have confirmed that.
"""

from __future__ import annotations

import itertools
import logging
import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from nodeagent.core import json_records, paths
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine import polling
from nodeagent.machine.linux.proc import MountInfo, parse_mountinfo
from nodeagent.machine.protocols import Files, Host
from nodeagent.shared.records.directory_records import DirectoryDisk
from nodeagent.shared.volumes.node_paths import NodePaths, is_within

log = logging.getLogger(__name__)

HIDDEN_SUFFIX = ".without-its-disk"
BOOT_WAIT_S = 15.0  # for a disk that is being mounted; Docker starts afterwards
_NOT_DISKS = ("tmpfs", "ramfs", "devtmpfs", "autofs", "nsfs")
_WITH_STABLE_ID = ("ext2", "ext3", "ext4")  # others derive f_fsid from a device number


@frozen_dataclass
class HiddenDirectories:
    """The content of paths.HIDDEN_DIRECTORIES."""

    places: tuple[str, ...] = ()


@frozen_dataclass
class Disks:
    """The recorded disks of this node's directories. Its methods raise HostError."""

    files: Files
    node: NodePaths
    recorded: Sequence[DirectoryDisk]

    @classmethod
    def read(cls, files: Files, node: NodePaths) -> Disks:
        texts = [files.read(paths.DIRECTORY_DISKS / n) for n in files.names(paths.DIRECTORY_DISKS)]
        found = [json_records.parse(DirectoryDisk, text) for text in texts]
        return cls(files, node, [each for each in found if each])

    def absent(self, sources: Iterable[str] = ()) -> list[DirectoryDisk]:
        """Return the absent disks, each with those of its own sources and of these that need it."""
        found = []
        for disk in self.recorded:
            mount = self.node.mount_at(disk.mount_point)
            if mount is None or self._is_another(disk, mount):
                names = sorted({*disk.sources, *sources})
                own = tuple(name for name in names if self._needs(name, disk))
                found.append(replace(disk, sources=own, is_replaced=mount is not None))
        return [disk for disk in found if disk.sources]

    def absent_for(self, source: str) -> DirectoryDisk | None:
        return next((each for each in self.absent([source]) if source in each.sources), None)

    def to_record(self, sources: Iterable[str]) -> list[DirectoryDisk]:
        """Return the disks of these sources. The record of an absent disk stays as it is."""
        absent = {disk.mount_point for disk in self.absent()}
        found = {disk.mount_point: disk for disk in self.recorded if disk.mount_point in absent}
        for source in sorted(sources):
            place = self.node.place(source)
            for mount in self._disks_of(place) if self.node.resolved(source).exists else ():
                if mount.mount_point in absent:
                    continue
                disk = found.get(mount.mount_point) or self._describe(mount)
                places = [place] if is_within(place, mount.mount_point) else []
                found[mount.mount_point] = replace(
                    disk,
                    sources=(*disk.sources, source),
                    places=tuple(sorted({*disk.places, *places})),
                )
        return list(found.values())

    def to_hide(self, held: Collection[str] = ()) -> list[str]:
        """Return the places on which a task could start, because its disk is absent.

        The services of the `held` sources cannot start anyway.
        """
        places: set[str] = set()
        for disk in self.absent():
            if not disk.is_replaced and not set(disk.sources) <= set(held):
                places.update(disk.places)
        outermost = [a for a in places if not any(a != b and is_within(a, b) for b in places)]
        return sorted(place for place in outermost if not self.node.mounts_within(place))

    def is_guarded(self, held: Collection[str]) -> bool:
        """Whether `guard` has nothing to do."""
        places = self.to_hide(held)
        is_exposed = any(self.node.resolved(place).exists for place in places)
        return not is_exposed and set(read_hidden(self.files)) <= set(places)

    def _needs(self, source: str, disk: DirectoryDisk) -> bool:
        if not self.node.path_of(source):  # at boot, no Engine can be asked about a volume
            return source in disk.sources and not self.node.volumes
        place = self.node.place(source)
        contains_it = source in disk.sources and is_within(disk.mount_point, place)
        return contains_it or is_within(place, disk.mount_point)

    def _disks_of(self, place: str) -> Iterator[MountInfo]:
        """Yield the disk that a place is on, and those that fstab mounts inside it."""
        node = self.node
        inside = [each for each in node.expected_mount_points if is_within(each, place)]
        of_volumes = {volume.mount_point for volume in node.volumes.values()}
        for mount in dict.fromkeys([node.mount_of(place), *map(node.mount_at, inside)]):
            if mount is None or mount.mount_point in ("/", *of_volumes):
                continue
            is_lasting = mount.mount_point in node.expected_mount_points or not (
                mount.file_system.startswith("fuse")  # a container may have mounted it
            )
            if is_lasting and mount.file_system not in _NOT_DISKS:
                yield from () if node.is_bound_to_itself(mount) else (mount,)

    def _describe(self, mount: MountInfo) -> DirectoryDisk:
        properties = self.files.read(paths.UDEV_DATA / f"b{mount.device}") or ""
        uuid = re.search(r"^E:ID_FS_UUID=(\S+)$", properties, re.MULTILINE)
        has_id = mount.file_system in _WITH_STABLE_ID
        return DirectoryDisk(
            mount.mount_point,
            sources=(),
            uuid=uuid[1] if uuid else "",
            file_system_id=self.node.resolved(mount.mount_point).file_system_id if has_id else "",
            is_in_fstab=mount.mount_point in self.node.expected_mount_points,
        )

    def _is_another(self, disk: DirectoryDisk, mount: MountInfo) -> bool:
        now = self._describe(mount)
        pairs = ((disk.uuid, now.uuid), (disk.file_system_id, now.file_system_id))
        return any(before and after and before != after for before, after in pairs)


def mounted_disks(files: Files) -> frozenset[tuple[str, str]]:
    """Return a value that changes when a disk is mounted or unmounted, but not with each task."""
    return frozenset(
        (mount.mount_point, mount.device)
        for mount in parse_mountinfo(files.read(paths.MOUNT_INFO) or "")
        if mount.file_system not in (*_NOT_DISKS, "overlay")
    )


def read_hidden(files: Files) -> Sequence[str]:
    record = json_records.parse(HiddenDirectories, files.read(paths.HIDDEN_DIRECTORIES))
    return record.places if record else ()


# -- Renaming; this must run outside the agent's sandbox


@frozen_dataclass
class PutBackDirectories:
    def __str__(self) -> str:
        return "put back the directories that were renamed because their disks are absent"

    def apply(self, host: Host) -> None:
        hide_only(host, ())


def guard_at_boot(host: Host) -> None:
    """Hide the directories of the disks that do not appear in time; raises HostError."""
    for _ in polling.attempts(host.clock, interval_s=0.2, timeout_s=BOOT_WAIT_S):
        places = Disks.read(host.files, NodePaths.read(host.files, {})).to_hide()
        if not places:
            break
    hide_only(host, places)


def hide_only(host: Host, places: Collection[str]) -> list[Path]:
    """Hide these places, and put all others back; return the new paths of those it has hidden."""
    files = host.files
    before = read_hidden(files)
    if not (before or places):
        return []
    _write_hidden(files, {*before, *places})  # first, so that a kill loses no directory
    for place in set(before).difference(places):
        _put_back(host, Path(place))
    hidden = [_hide(host, Path(place)) for place in places if files.exists(Path(place))]
    _write_hidden(files, places)
    return hidden


def _hide(host: Host, place: Path) -> Path:
    """A failed mount creates the mount point again, so an earlier one may be hidden already."""
    first = Path(f"{place}{HIDDEN_SUFFIX}")
    names = itertools.chain([first], (Path(f"{first}-{n}") for n in itertools.count(2)))
    hidden = next(each for each in names if not host.files.exists(each))
    log.warning("the disk of %s is not mounted, so that directory is now %s", place, hidden)
    host.files.move(place, hidden)
    return hidden


def _put_back(host: Host, place: Path) -> None:
    """If the disk has been mounted on a new directory, the old one stays unless it is empty."""
    files, hidden = host.files, Path(f"{place}{HIDDEN_SUFFIX}")
    if not files.exists(place):
        host.files.move(hidden, place)
    for name in files.names(place.parent):
        if re.fullmatch(rf"{re.escape(hidden.name)}(-\d+)?", name):
            files.remove_if_empty(place.parent / name)


def _write_hidden(files: Files, places: Collection[str]) -> None:
    text = json_records.dump(HiddenDirectories(tuple(sorted(places))))
    files.write(paths.HIDDEN_DIRECTORIES, text, 0o600)

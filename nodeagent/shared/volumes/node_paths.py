"""Says which directory a path or a volume really is on one node, however it is spelled.

Extra slashes, symbolic links and bind mounts give one directory several paths, and a volume's
directory can be mounted by its path too. Writers, backups, moves and restores all compare the
result of `NodePaths.directory`. The agent reads the node itself, and `deploy` reads it over SSH.
"""

from __future__ import annotations

import posixpath
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import field
from functools import cached_property
from pathlib import Path

from nodeagent.core import paths
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.linux.proc import MountInfo, mounted_at_boot, parse_mountinfo
from nodeagent.machine.model import ResolvedPath
from nodeagent.machine.protocols import Files
from nodeagent.machine.swarm.services import data_name
from nodeagent.machine.volumes.listings import ListedContainer, Volume
from nodeagent.shared.volumes.mounts import classify_path, is_shared_file_system

# A blocked directory is a dangling link to its own name with one of these: see blocking.py.
AWAITED_SUFFIX = ".awaits-a-restore"
SET_ASIDE_SUFFIX = ".has-moved"  # a restore or a move has set the data aside


@frozen_dataclass
class NodePaths:
    """One node's file systems at one moment. Without any arguments, paths are compared as text."""

    mountinfo: str = ""
    fstab: str = ""
    volumes: Mapping[str, Volume] = field(default_factory=dict)  # by name
    look_up: Callable[[str], ResolvedPath | None] = lambda _path: None  # None: it is not known

    @classmethod
    def read(cls, files: Files, volumes: Mapping[str, Volume]) -> NodePaths:
        """Return those of this machine; raises HostError."""
        mountinfo, fstab = files.read(paths.MOUNT_INFO) or "", files.read(paths.FSTAB) or ""
        return cls(mountinfo, fstab, volumes, lambda path: files.resolve(Path(path)))

    # -- Sources

    def path_of(self, source: str) -> str:
        """Return the path that a mount's source stands for; "" for a volume that has none here."""
        if source.startswith("/"):
            return data_name(source) or "/"
        volume = self.volumes.get(source)
        is_local = volume is not None and volume.driver == "local" and volume.path.is_absolute()
        return str(volume.path) if volume and is_local else ""

    def resolved(self, source: str) -> ResolvedPath:
        """Follow a source's links. A file server is not asked, because it may hang."""
        path = self.path_of(source)
        if path not in self._resolved:
            found = self.look_up(path) if path and not self.is_shared(path) else None
            self._resolved[path] = found or ResolvedPath(path, exists=True)
        return self._resolved[path]

    def place(self, source: str) -> str:
        """Return a source's path without links, even if it is blocked."""
        return unblocked(self.resolved(source).path)

    def directory(self, source: str) -> str:
        """Return the one path for all sources with the same files; a volume's name if unknown."""
        place = self.place(source)
        return self.through_first_mount(place) if place else source

    def aliases(self, sources: Collection[str]) -> dict[str, str]:
        """Return the volume's name or the path that a source stands for, where that is another."""
        if not sources:
            return {}
        own = [name for name, volume in self.volumes.items() if not volume.is_bind]
        names = {self.directory(name): name for name in sorted(own, reverse=True)}
        directories = {source: self.directory(source) for source in sorted(sources)}
        found = {source: names.get(path, path) for source, path in directories.items()}
        return {source: alias for source, alias in found.items() if alias != source}

    def is_deleted(self, path: str) -> bool:
        """Whether nothing is at a path, and neither a disk nor a restore is expected there."""
        found = self.resolved(path)
        is_blocked = found.path.endswith((AWAITED_SUFFIX, SET_ASIDE_SUFFIX))
        return not (found.exists or is_blocked or self.unmounted_above(found.path))

    # -- Mounts

    @cached_property
    def mounts(self) -> Sequence[MountInfo]:
        return parse_mountinfo(self.mountinfo)

    def mount_of(self, path: str) -> MountInfo | None:
        """Return the mount that a path without links is on. A mount can hide earlier ones."""
        found, candidates = None, self._children.get("", [])
        while above := [each for each in candidates if is_within(path, each.mount_point)]:
            found = min(above, key=lambda each: len(each.mount_point))
            candidates = self._children.get(found.id, [])
        return found

    def mount_at(self, path: str) -> MountInfo | None:
        mount = self.mount_of(path)
        return mount if mount and mount.mount_point == path else None

    def is_shared(self, path: str) -> bool:
        mount = self.mount_of(path)
        return bool(mount and mount.mount_point != "/" and is_shared_file_system(mount.file_system))

    def through_first_mount(self, path: str) -> str:
        """Return a path as it is reached through the mount that shows most of its file system."""
        mount = self.mount_of(path)
        if mount is None:
            return path
        inner = _rebased(path, mount.mount_point, mount.root)
        for other in self._by_device[mount.device]:
            if is_within(inner, other.root):
                candidate = _rebased(inner, other.root, other.mount_point)
                if self.mount_of(candidate) == other:
                    return candidate
        return path

    def mounts_within(self, directory: str) -> list[MountInfo]:
        """Return the mounts at or in a `directory`, by whichever path they were mounted."""
        return [each for each in self.mounts if is_within(self._covered_by(each), directory)]

    def mounts_from(self, directory: str) -> list[MountInfo]:
        """Return the bind mounts that show a `directory`, or a part of it, at another path."""
        mount = self.mount_of(directory)
        if mount is None:
            return []
        inner = _rebased(directory, mount.mount_point, mount.root)
        others = [each for each in self._by_device[mount.device] if each != mount]
        return [each for each in others if is_within(each.root, inner)]

    def is_bound_to_itself(self, mount: MountInfo) -> bool:
        """Whether a mount shows the files that it covers, as the Engine's of its data-root does."""
        parent = self._by_id.get(mount.parent_id)
        if parent is None or parent.device != mount.device:
            return False
        return _rebased(mount.mount_point, parent.mount_point, parent.root) == mount.root

    @cached_property
    def expected_mount_points(self) -> list[str]:
        """Those that fstab mounts at boot."""
        return [self.place(each) for each in mounted_at_boot(self.fstab)]

    def unmounted_above(self, path: str) -> str:
        """Return the mount point of a path without links, if fstab has one that is not mounted."""
        above = (each for each in self.expected_mount_points if is_within(path, each))
        return next((each for each in above if not self.mount_at(each)), "")

    def _covered_by(self, mount: MountInfo) -> str:
        """Return the directory that a mount covers."""
        above, name = posixpath.split(mount.mount_point)
        return posixpath.join(self.through_first_mount(above), name)

    @cached_property
    def _resolved(self) -> dict[str, ResolvedPath]:
        return {}

    @cached_property
    def _by_id(self) -> dict[str, MountInfo]:
        return {mount.id: mount for mount in self.mounts}

    @cached_property
    def _children(self) -> dict[str, list[MountInfo]]:
        """By the id of their parent; the root is under ""."""
        found: dict[str, list[MountInfo]] = {}
        for mount in self.mounts:
            has_parent = mount.parent_id in self._by_id and mount.parent_id != mount.id
            found.setdefault(mount.parent_id if has_parent else "", []).append(mount)
        return found

    @cached_property
    def _by_device(self) -> dict[str, list[MountInfo]]:
        found: dict[str, list[MountInfo]] = {}
        for mount in sorted(self.mounts, key=lambda it: (len(it.root), len(it.mount_point), it)):
            found.setdefault(mount.device, []).append(mount)
        return found


AS_TEXT = NodePaths()


def is_within(path: str, directory: str) -> bool:
    """Whether a path is a directory itself, or is inside it."""
    return path == directory or path.startswith(f"{directory.rstrip('/')}/")


def unblocked(path: str) -> str:
    """Return the path at which a blocked directory belongs, or something inside one."""
    parts = path.split("/")
    return "/".join(it.removesuffix(AWAITED_SUFFIX).removesuffix(SET_ASIDE_SUFFIX) for it in parts)


def same_directory(source: str, aliases: Mapping[str, str]) -> set[str]:
    """Return all names of a source's directory, according to a result of `NodePaths.aliases`."""
    directory = aliases.get(source, source)
    return {source, directory, *(name for name, alias in aliases.items() if alias == directory)}


def bind_sources(sources: Iterable[str]) -> set[str]:
    """Return the names of the paths among the sources of some mounts."""
    return {data_name(each) or "/" for each in sources if each.startswith("/") and "{{" not in each}


def container_paths(
    containers: Iterable[ListedContainer], volumes: Mapping[str, Volume]
) -> set[str]:
    """Return the sources that may have an alias: the containers' paths, and bind volumes."""
    found = bind_sources(mount.source for each in containers for mount in each.mounts)
    own = {path for path in found if classify_path(path) != "machine"}
    return own | {name for name, volume in volumes.items() if volume.is_bind}


def _rebased(path: str, old: str, new: str) -> str:
    return posixpath.normpath(posixpath.join(new, path.removeprefix(old).lstrip("/")))

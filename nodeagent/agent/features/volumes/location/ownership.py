"""Checks on a node that a directory belongs wholly to the services of a move or a restore.

Both replace a directory by renaming it, which also takes away whatever else is in it. The command
asks for this check before it changes anything, and the job repeats it just before each swap. It
needs root outside the agent's sandbox.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

from nodeagent.agent.features.volumes.location.disks import Disks
from nodeagent.agent.steps import swarm_mode
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.protocols import Host
from nodeagent.machine.volumes import directories, machine_uses
from nodeagent.machine.volumes.containers import VolumeEngine
from nodeagent.machine.volumes.listings import ListedContainer
from nodeagent.shared.records.directory_records import Obstacle, ObstacleKind, Replacement
from nodeagent.shared.volumes.mounts import classify_path
from nodeagent.shared.volumes.node_paths import NodePaths, is_within

# The directories of the Filesystem Hierarchy Standard that hold those of many programs. A service
# can keep its data directly in one, so they are backed up, but they are never replaced.
_STANDARD_PARENTS = re.compile(
    r"/(home|media|mnt|root|srv|var/(backups|cache|local|mail|opt|spool|tmp))"
)


class Use(NamedTuple):
    """Something other than the plan's services that mounts a path or a volume."""

    user: str  # such as `service web`
    source: str
    is_read_only: bool
    may_run: bool
    is_record: bool = False  # nothing mounts it, but it is the live copy of a removed service


@frozen_dataclass
class Ownership:
    """One check of this node. Its methods raise HostError."""

    host: Host
    replacement: Replacement
    node: NodePaths
    containers: Sequence[ListedContainer]

    @classmethod
    def read(cls, host: Host, engine: VolumeEngine, replacement: Replacement) -> Ownership:
        node = NodePaths.read(host.files, engine.volumes_by_name())
        return cls(host, replacement, node, engine.containers())

    def require(self) -> None:
        """Raise HostError if a directory must not be replaced."""
        for each in self.obstacles():
            raise HostError("replace", each.name, each.reason)

    def obstacles(self) -> list[Obstacle]:
        """Return the first obstacle of each name that has one."""
        found = (next(self._obstacles_of(name), None) for name in self.replacement.names)
        return [each for each in found if each]

    def has_files(self, name: str) -> bool:
        source = self._source_of(name)
        place = Path(self.node.place(source))
        return (
            place.is_absolute() and directories.is_plain(place) and not directories.is_empty(place)
        )

    def _source_of(self, name: str) -> str:
        """An existing volume keeps its directory, whatever a spec says."""
        return name if name in self.node.volumes else self.replacement.devices.get(name, name)

    def _obstacles_of(self, name: str) -> Iterator[Obstacle]:
        source, role = self._source_of(name), self.replacement.role
        place = self.node.place(source)
        if not place:
            return
        if problem := self._disk_problem(name):
            # Nothing is taken from such a source: a move cannot begin, and a restore leaves it.
            yield from [Obstacle(name, "disk", problem)] if role != "source" else []
            return
        if role != "in place" and self.node.is_shared(place):
            yield Obstacle(name, "machine", "it is on storage that other nodes share")
        if not directories.is_plain(Path(place)):
            return
        directory = self.node.directory(source)
        volume = self.node.volumes.get(source)
        yield from self._other_spellings(name, directory)
        yield from self._other_users(name, directory)
        yield from (Obstacle(name, *each) for each in self._mounts(place, directory))
        if volume is None or volume.is_bind:
            yield from (Obstacle(name, *each) for each in self._of_machine(place, directory))

    def _disk_problem(self, name: str) -> str:
        source = self._source_of(name)
        if disk := Disks.read(self.host.files, self.node).absent_for(source):
            return disk.problem
        mount_point = self.node.unmounted_above(self.node.place(source))
        if mount_point and not self.has_files(name):
            return f"{paths.FSTAB} has a disk for {mount_point}, which is not mounted"
        return ""

    # -- Other services and containers

    def _other_spellings(self, name: str, directory: str) -> Iterator[Obstacle]:
        """Two names of the plan would become two copies on a node that lacks their link."""
        for other in (each for each in self.replacement.names if each != name):
            inner = self.node.directory(self._source_of(other))
            if is_within(inner, directory) and not self._is_plainly_inside(other, name):
                reason = f"its services also mount these files as {other}"
                yield Obstacle(name, "spelling", reason, other, _respelled(name, inner, directory))

    def _is_plainly_inside(self, inner: str, outer: str) -> bool:
        """Whether one name's path continues the other's, and leads through no further link."""
        node, sources = self.node, (self._source_of(inner), self._source_of(outer))
        rest = node.path_of(sources[0]).removeprefix(node.path_of(sources[1]))
        return bool(rest) and node.place(sources[0]) == node.place(sources[1]) + rest

    def _other_users(self, name: str, directory: str) -> Iterator[Obstacle]:
        is_target = self.replacement.role == "target"
        for use in (each for each in self._uses if self._is_in_the_way(each, directory)):
            used = self.node.directory(use.source)
            if use.is_record:
                reason = f"it contains the only live copy of {use.source}"
                yield Obstacle(name, "record", reason, use.source)
            elif is_target or not is_within(used, directory) or is_within(use.source, name):
                yield Obstacle(name, "used", f"{use.user} uses {use.source}")
            else:
                reason = f"{use.user} uses these files as {use.source}"
                respelled = _respelled(name, used, directory)
                yield Obstacle(name, "spelling", reason, use.source, respelled)

    def _is_in_the_way(self, use: Use, directory: str) -> bool:
        """On the node with the live copy, a use of the same directory is one of the same data."""
        role, used = self.replacement.role, self.node.directory(use.source)
        if not self._leads_into(self.node.path_of(use.source), directory):
            is_above = is_within(directory, used) and classify_path(used) == "data"
            return is_above and use.may_run and not use.is_read_only
        if role == "target":
            return True
        if role == "in place" and use.is_read_only:  # a reader is restarted
            return False
        return use.may_run or used != directory

    def _leads_into(self, path: str, directory: str) -> bool:
        """Whether a path ends in a directory, or passes through a link that is in it."""
        if not path:
            return False
        links = map(self.node.through_first_mount, self._links_of(path))
        return any(is_within(each, directory) for each in (self.node.directory(path), *links))

    def _links_of(self, path: str) -> list[str]:
        return [] if self.node.is_shared(path) else directories.links_on_the_way(Path(path))

    @cached_property
    def _uses(self) -> list[Use]:
        uses = []
        for container in self.containers:
            if self._is_foreign(container):
                user = f"service {container.service}" if container.service else ""
                for mount in filter(lambda each: each.source, container.mounts):
                    uses.append(
                        Use(
                            user or f"container {container.name}",
                            mount.source,
                            is_read_only=not mount.is_writable,
                            may_run=container.may_run,
                        )
                    )
        for other in self.replacement.others:
            is_service = bool(other.service)
            user = f"service {other.service}"
            uses.append(Use(user, other.source, other.is_read_only, is_service, not is_service))
        return uses

    def _is_foreign(self, container: ListedContainer) -> bool:
        """An ended task never starts again, and only the servers know if its service exists."""
        planned = self.replacement.services
        if not container.service:
            return True
        return container.may_run and planned is not None and container.service not in planned

    # -- The machine

    def _mounts(self, place: str, directory: str) -> Iterator[tuple[ObstacleKind, str]]:
        """The Engine's own mounts are left out, because their containers count."""
        if self.node.mount_at(place):
            yield "mount point", "it is a mount point"
        of_volumes = {volume.mount_point for volume in self.node.volumes.values()}
        for mount in self.node.mounts_within(directory):
            if mount.mount_point not in of_volumes:
                yield "machine", f"a file system is mounted at {mount.mount_point}"
        for mount in self.node.mounts_from(directory):
            if mount.mount_point not in of_volumes:
                yield "machine", f"files in it are also mounted at {mount.mount_point}"
        for mount_point in self.node.expected_mount_points:
            if is_within(self.node.directory(mount_point), directory):
                yield "machine", f"{paths.FSTAB} mounts a file system at {mount_point}"

    def _homes(self, directory: str) -> Iterator[tuple[ObstacleKind, str]]:
        for account, home in machine_uses.homes():
            if self._leads_into(home, directory) and self.node.resolved(home).exists:
                verb = "is" if self.node.directory(home) == directory else "contains"
                yield "machine", f"it {verb} the home of the account {account}"
            elif is_within(directory, f"{self.node.directory(home)}/.ssh"):
                yield "machine", f"it has the SSH keys of the account {account}"

    def _of_machine(self, place: str, directory: str) -> Iterator[tuple[ObstacleKind, str]]:
        yield from self._homes(directory)
        for path in (place, directory):
            if classify_path(path) == "machine" or _STANDARD_PARENTS.fullmatch(path):
                yield "machine", f"{path} is a directory of the system"
        for path in map(str, (swarm_mode.data_root(self.host), paths.STATE, paths.LAUNCHER)):
            if self._leads_into(path, directory):
                yield "machine", f"it contains {path}"
        for process, file in machine_uses.written_files():
            if is_within(self.node.through_first_mount(file), directory):
                yield "used", f"{process} writes to {file}"
        if package := machine_uses.package_of(place):
            yield "machine", f"it belongs to the package {package}"


def _respelled(name: str, inner: str, directory: str) -> str:
    """Return a source for `inner` that begins with the name of `directory`; "" if there is none."""
    rest = inner.removeprefix(directory)
    return name + rest if name.startswith("/") or not rest else ""

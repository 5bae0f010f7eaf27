"""Sets volumes aside and backs them up, on the source node of a restore or a move.

A dangling symbolic link takes the place of each directory, so that no container can start on it.
The backup starts once the running containers have stopped, and therefore contains every write. If
the restore fails, the directories are put back. Each method can be repeated after a kill.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from nodeagent.agent.features.volumes import local_volumes
from nodeagent.agent.features.volumes.backup.group_backup import GroupBackup, Stored, watch_writers
from nodeagent.agent.features.volumes.location.disks import Disks
from nodeagent.agent.features.volumes.location.ownership import Ownership
from nodeagent.agent.features.volumes.transfer import blocking
from nodeagent.core.errors import HostError
from nodeagent.machine import polling
from nodeagent.machine.protocols import Host
from nodeagent.machine.volumes import directories
from nodeagent.machine.volumes.containers import VolumeEngine
from nodeagent.machine.volumes.listings import ListedContainer
from nodeagent.shared.records.directory_records import Replacement, Role
from nodeagent.shared.records.volume_records import (
    BackupRole,
    GrantedSave,
    SaveResult,
    VolumeBackup,
)
from nodeagent.shared.volumes.node_paths import SET_ASIDE_SUFFIX, NodePaths

POLL_S = 0.2
STOP_DELAY_S = 5.0  # for the Swarm to begin stopping a task


@dataclass
class NodeSave:
    """The source node's work on a restore. `record` persists progress; methods raise HostError."""

    host: Host
    engine: VolumeEngine
    granted: GrantedSave
    result: SaveResult
    record: Callable[[SaveResult], None]
    # Opens the repository, and returns the backup of these directories.
    prepare_backup: Callable[[Mapping[str, Path], BackupRole], GroupBackup]

    def copy(self) -> None:
        """Back up the volumes of a move while they are in use, to leave little for `save`."""
        places = self._find_places()
        self._check_ownership()
        backup = self.prepare_backup(places, "precopy")
        since = watch_writers(self.host, places)
        stored = backup.store(places, "inconsistent")
        self._update(state="copied", copied_at=since, backups=_described(backup, stored))

    def save(self) -> None:
        if self.result.state != "saving":
            places = self._find_places()
            inner = blocking.enclosing(places)
            places = {name: place for name, place in places.items() if name not in inner}
            self._update(
                state="saving",
                places={name: str(place) for name, place in places.items()},
                inodes={name: directories.inode(place) for name, place in places.items()},
            )
        places = {name: Path(place) for name, place in self.result.places.items()}
        with blocking.exchange_lock(self.host):
            self._check_ownership()
            for place in places.values():
                self._set_aside(place)
        sources = {name: self._find_aside(name) or self._asides(places[name])[0] for name in places}
        backups = self._back_up(sources | self._parts_of(sources)) if sources else {}
        node = self.host.network.hostname()
        lines = [f"{node} keeps the old copy of {name} in {sources[name]}" for name in sources]
        message = "\n".join(lines) if self.granted.changes_node else ""
        self._update(state="saved", backups=backups, message=message)

    def put_back(self) -> None:
        """Put the volumes back. Anything that is now in a volume's place is kept next to it."""
        with blocking.exchange_lock(self.host):
            for name, text in self.result.places.items():
                place, aside = Path(text), self._find_aside(name)
                if aside is not None:
                    directories.exchange(aside, place)
                nested, flat = self._asides(place)
                if directories.inode(place) != self.result.inodes[name]:
                    raise HostError("put back", name, f"{nested} was removed")
                if not directories.is_plain(nested):
                    self.host.files.remove_tree(nested.parent)
                if not directories.is_plain(flat):
                    self.host.files.remove(flat)
        self._update(state="returned", message="")

    def _find_places(self) -> dict[str, Path]:
        """Return the volumes' directories. A restore skips those that are missing or empty."""
        volumes, places = self.engine.volumes_by_name(), {}
        disks = Disks.read(self.host.files, NodePaths.read(self.host.files, volumes))
        for name in self.granted.names:
            volume = volumes.get(name)
            is_there = volume is not None or local_volumes.is_bind(name)
            place = blocking.place_of(volume.path if volume else Path("/", name))
            if volume and volume.is_device:
                raise HostError("set aside", name, "it is a device")
            if is_there and not disks.absent_for(name) and directories.is_plain(place):
                if self.granted.is_move or not directories.is_empty(place):
                    places[name] = place
            elif self.granted.is_move:
                raise HostError("find", name, "this node does not have it")
        return places

    def _check_ownership(self) -> None:
        granted = self.granted
        role: Role = "source" if granted.changes_node else "in place"
        replacement = Replacement(granted.names, role, granted.planned)
        Ownership.read(self.host, self.engine, replacement).require()

    def _parts_of(self, sources: Mapping[str, Path]) -> dict[str, Path]:
        """Return the bind mounts that were set aside as a part of these, with their new paths."""
        parts = {}
        for name in filter(local_volumes.is_bind, self.granted.names):
            place = blocking.place_of(Path(name))
            for outer, source in sources.items():
                outer_place = Path(self.result.places[outer])
                if name not in sources and outer_place in place.parents:
                    parts[name] = source / place.relative_to(outer_place)
        return {name: path for name, path in parts.items() if directories.is_plain(path)}

    def _set_aside(self, place: Path) -> None:
        if not blocking.is_set_aside(place):
            aside, flat = self._asides(place)
            try:
                self.host.files.make_private_directory(aside.parent)
            except HostError:  # a full disk has no block for a directory, but a link needs none
                aside = flat
            self.host.files.link(aside, Path(place.name + SET_ASIDE_SUFFIX))
            directories.exchange(aside, place)

    def _asides(self, place: Path) -> tuple[Path, Path]:
        """Return where a volume is set aside, and where instead on a full disk.

        The first path keeps the directory's name, so that restic finds its unchanged files.
        """
        purpose = "before-move" if self.granted.changes_node else "before-restore"
        holder = blocking.beside(place, purpose, self.granted.id)
        return holder / place.name, holder.with_name(f"{holder.name}.data")

    def _find_aside(self, name: str) -> Path | None:
        asides = self._asides(Path(self.result.places[name]))
        inode = self.result.inodes[name]
        return next((each for each in asides if directories.inode(each) == inode), None)

    def _back_up(self, sources: Mapping[str, Path]) -> dict[str, VolumeBackup]:
        """Stop the tasks and take the snapshots. The repository is opened while the tasks stop."""
        backup = self.prepare_backup(sources, "" if self.granted.is_move else "replaced")
        self._stop_tasks()
        if not self.granted.is_move:
            writer_ids = tuple(each.id for each in self._containers() if each.state == "running")
            stored = (
                replace(backup, writer_ids=writer_ids).run() if writer_ids else backup.at_rest()
            )
            return _described(backup, stored)
        self._refuse_other_containers()
        for source in sources.values():  # a write through mmap can leave a file's times unchanged
            directories.mark_as_changed(directories.changes_since(source, self.result.copied_at))
        parent_ids = {name: each.snapshot_id for name, each in self.result.backups.items()}
        stored = replace(backup, parent_ids=parent_ids).at_rest()
        if self._containers():
            raise HostError("back up", ", ".join(sources), "a container has started on it")
        return _described(backup, stored)

    def _stop_tasks(self) -> None:
        """Wait for the Swarm to stop the tasks, then stop any that remain, as with start-first."""
        timeout_s = self.granted.stop_timeout_s
        for _ in polling.attempts(
            self.host.clock, interval_s=POLL_S, timeout_s=timeout_s + STOP_DELAY_S
        ):
            tasks = [each for each in self._containers() if each.service in self.granted.services]
            if not tasks:
                return
        for task in tasks:
            self.engine.stop(task, timeout_s)

    def _refuse_other_containers(self) -> None:
        for container in self._containers():
            if container.service not in self.granted.services:
                name = container.service or f"container {container.id[:12]}"
                raise HostError("move", "the volumes", f"{name} uses them, too", "stop that first")

    def _containers(self) -> list[ListedContainer]:
        """Return the containers that mount one of the volumes."""
        containers = self.engine.containers()
        node = NodePaths.read(self.host.files, self.engine.volumes_by_name())
        users = (local_volumes.users(name, containers, node) for name in self.granted.names)
        return list({each.id: each for found in users for each in found}.values())

    def _update(self, **values: Any) -> None:
        self.result = replace(self.result, **values)
        self.record(self.result)


def _described(backup: GroupBackup, stored: Stored) -> dict[str, VolumeBackup]:
    return {
        name: replace(
            backup.described[name],
            snapshot_id=result.snapshot_id,
            taken_at=int(stored.taken_at),
            size=result.size,
            consistency=stored.consistency,
        )
        for name, result in stored.results.items()
    }

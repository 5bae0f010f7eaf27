"""Replaces the directories of volumes with restored snapshots, on the target node of a restore.

Each snapshot is first downloaded next to its volume, and nothing is exchanged until all downloads
are complete. All volumes are then blocked, and only then does each receive its new directory. A
container therefore sees either all of the old files or all of the new ones, even after a power cut.
The old files are kept. After a kill, the inode of a volume's directory shows whether it has already
been exchanged.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from nodeagent.agent.features.volumes import local_volumes
from nodeagent.agent.features.volumes.backup.group_backup import MIN_FREE_BYTES
from nodeagent.agent.features.volumes.location import identity
from nodeagent.agent.features.volumes.location.ownership import Ownership
from nodeagent.agent.features.volumes.transfer import blocking
from nodeagent.core.errors import CommandFailed, HostError
from nodeagent.core.quantities import format_size, format_time
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.services import Mount
from nodeagent.machine.volumes import directories
from nodeagent.machine.volumes.containers import VolumeEngine
from nodeagent.machine.volumes.listings import Volume
from nodeagent.machine.volumes.restic import SPARSE_SINCE, UPDATE_SINCE, Restic
from nodeagent.shared.records.directory_records import Replacement, Role
from nodeagent.shared.records.volume_records import (
    Download,
    GrantedRestore,
    RestoreResult,
    VolumeBackup,
    WantedVolume,
)
from nodeagent.shared.reports.restore_list import consequence
from nodeagent.shared.volumes.node_paths import NodePaths

log = logging.getLogger(__name__)

_VOLUME_NAME = re.compile(r"[a-zA-Z0-9][\w.-]+", re.ASCII)  # moby daemon/names
_BY_HAND = "restore it with restic itself"


class DamagedBackup(HostError):
    """The storage is reachable, but a snapshot cannot be restored from it."""


@dataclass
class NodeRestore:
    """The target node's work on one restore. `save` persists progress; methods raise HostError."""

    host: Host
    engine: VolumeEngine
    id: str
    result: RestoreResult
    save: Callable[[RestoreResult], None]

    def download(self, granted: GrantedRestore, restic: Restic) -> None:
        """Download the snapshots, keeping any downloads that a killed job has completed."""
        wanted = [(volume, volume.backup) for volume in granted.volumes if volume.backup]
        existing = self.engine.volumes_by_name()
        all_places = {volume.name: self._find_place(volume) for volume, _ in wanted}
        inner = blocking.enclosing(all_places)
        places = {name: place for name, place in all_places.items() if name not in inner}
        wanted = [(volume, backup) for volume, backup in wanted if volume.name in places]
        outdated = [(volume, b) for volume, b in wanted if not self._has_download(volume.name, b)]
        for name, place in places.items():
            if name not in self.result.downloads:
                is_created = name not in existing and not local_volumes.is_bind(name)
                self._record_download(name, Download(str(place), 0, "", is_created=is_created))
        if granted.keeps_existing and all(
            self._is_snapshot_of(backup, existing.get(v.name), places[v.name])
            for v, backup in wanted
        ):
            lines = [f"{name} is still there, and is newer than its backup" for name in places]
            self._record(state="done", message="\n".join(lines), downloads={})
            return
        self.check_ownership(granted)
        if outdated and self.result.state != "downloaded":  # otherwise it answered a moment ago
            restic.try_reading()
        for volume, backup in outdated:
            if not volume.former_name:
                path = NodePaths(volumes=self.engine.volumes_by_name()).path_of(volume.name)
                directories.make_parents(Path(path), backup.parents)
            self._download(volume.name, backup, restic, granted)
        for name, outer in inner.items():
            self._check_is_part(all_places[name], outer)
        for image, registry_auth in granted.images.items():
            try:
                self.engine.pull_if_missing(image, registry_auth)
            except HostError as error:  # the Swarm tries again, perhaps with a login that we lack
                log.warning("%s", error)
        self._record(state="downloaded")

    def check_ownership(self, granted: GrantedRestore) -> None:
        names = tuple(volume.name for volume in granted.volumes if volume.backup)
        role: Role = "target" if granted.relocates else "in place"
        Ownership.read(self.host, self.engine, Replacement(names, role, granted.planned)).require()

    def _check_is_part(self, place: Path, outer: str) -> None:
        """Raise HostError unless a bind mount has arrived inside another, and not as a link."""
        download = self.result.downloads[outer]
        if download.inode:
            top = directories.resolve(self._downloaded(outer, Path(download.place)))
            path = top / place.relative_to(download.place)
            if directories.resolve(path) != path or not directories.is_plain(path):
                cause = f"the backup of {outer} does not contain it"
                raise HostError("restore", place, cause, f"add --keep {place}, and {_BY_HAND}")

    def _is_snapshot_of(self, backup: VolumeBackup, volume: Volume | None, place: Path) -> bool:
        """Whether a directory is the one that was backed up, and has not been emptied since."""
        if not directories.is_plain(place) or directories.is_empty(place):
            return False
        created = identity.of_directory(self.host.files, volume, place)
        return created == backup.created if backup.created else float(created) < backup.taken_at + 1

    def _has_download(self, name: str, backup: VolumeBackup) -> bool:
        download = self.result.downloads.get(name)
        return bool(
            download and download.inode and download.snapshot_id in ("", backup.snapshot_id)
        )

    def _find_place(self, volume: WantedVolume) -> Path:
        name, mount = volume.name, Mount(volume.mount)
        if local_volumes.is_bind(name):
            path = blocking.place_of(Path(name))
        elif _VOLUME_NAME.fullmatch(name):
            existing = self.engine.volumes_by_name().get(name)
            if existing and not mount.volume_labels.items() <= existing.labels.items():
                self._create_again_if_blocked(name, mount, existing.path)
            existing = self.engine.create_volume(name, mount) if existing is None else existing
            if existing.is_device:
                raise HostError("restore", name, "it is a device", _BY_HAND)
            path = blocking.place_of(existing.path)
        else:
            raise HostError("restore", repr(name), "it is not a valid volume name")
        return path

    def _create_again_if_blocked(self, name: str, mount: Mount, path: Path) -> None:
        """Recreate a blocked volume, which only has the labels that workers may read."""
        with blocking.exchange_lock(self.host):
            others = set(self.host.files.names(path.parent)) - {path.name}
            if blocking.is_blocked(path) and others == {path.name + blocking.EMPTY_SUFFIX}:
                self.engine.remove_volume(name)
                self.engine.create_volume(name, mount)
                blocking.block_if_empty(self.host, path)

    def _download(
        self, name: str, backup: VolumeBackup, restic: Restic, granted: GrantedRestore
    ) -> None:
        """Download one snapshot. restic 0.17 and later update an earlier download in place."""
        earlier, version = self.result.downloads[name], restic.version()
        files, download = self.host.files, self._beside(Path(earlier.place), "download")
        self._record_download(name, replace(earlier, inode=0, snapshot_id=backup.snapshot_id))
        options = ["--delete"]
        if not earlier.inode or version < UPDATE_SINCE:
            files.remove_tree(download)
            options = ["--sparse"] if version >= SPARSE_SINCE else []
            size = backup.size if options and backup.size >= 0 else restic.size(backup.snapshot_id)
            missing = size + MIN_FREE_BYTES - files.free_bytes(download)
            if missing > 0:
                cause = f"it needs {format_size(missing)} more in {download.parent}"
                raise HostError("restore", name, cause)
        if granted.is_precopy and version < UPDATE_SINCE:
            return
        files.make_private_directory(download)
        try:
            restic.restore(backup.snapshot_id, download, *options)
        except CommandFailed as error:
            restic.try_reading()  # which raises if the storage is the cause
            is_full = files.free_bytes(download) < MIN_FREE_BYTES
            raise (HostError if is_full else DamagedBackup)("restore", name, error.cause) from error
        stored = [download / each for each in files.names(download)]
        if len(stored) != 1 or not directories.is_plain(stored[0]):
            raise DamagedBackup("restore", name, "its snapshot does not contain exactly one volume")
        directories.flush(download)
        line = f"{name} is back, as it was on {format_time(backup.taken_at)}"
        if granted.is_move:
            line = f"{name} has arrived from {backup.node}"
        elif backup.consistency != "consistent":
            line += f"; that backup {consequence(backup)}"
        done = replace(self.result.downloads[name], inode=directories.inode(stored[0]), line=line)
        self._record_download(name, done)

    def exchange(self) -> dict[str, str]:
        """Swap the downloads into place; return each volume's `VolumeBackup.created`, by name."""
        if self.result.state != "exchanging":
            self._record(state="exchanging", exchanged_at=self.host.clock.now())
        downloads = self.result.downloads
        places = {name: Path(download.place) for name, download in downloads.items()}
        with blocking.exchange_lock(self.host):
            left = [
                name for name in places if directories.inode(places[name]) != downloads[name].inode
            ]
            new = {name: self._downloaded(name, places[name]) for name in left}
            for name in left:
                self._set_aside(places[name])
            for name in left:
                directories.exchange(new[name], places[name])
        node = NodePaths.read(self.host.files, self.engine.volumes_by_name())
        for name in places:  # a container keeps the directory that it has mounted
            for container in local_volumes.users(name, self.engine.containers(), node):
                self.engine.restart(container)
        lines = [self._clean_up(places[name], downloads[name].line) for name in places]
        self.result = replace(self.result, message="\n".join(lines))
        return {name: directories.created(place) for name, place in places.items()}

    def _downloaded(self, name: str, place: Path) -> Path:
        download = self._beside(place, "download")
        names = self.host.files.names(download)
        if not names:
            raise HostError("restore", name, "its download was removed")
        return download / names[0]

    def _set_aside(self, place: Path) -> None:
        if not blocking.is_blocked(place):
            host, aside = self.host, self._beside(place, "before-restore")
            host.files.make_private_directory(aside)
            host.files.move(place, aside / place.name)
            blocking.block_volume(host, place)

    def _clean_up(self, place: Path, line: str) -> str:
        """Remove the temporary directories, and return the result line for the owner."""
        files, aside = self.host.files, self._beside(place, "before-restore")
        files.remove_tree(self._beside(place, "download"))
        if files.exists(aside / place.name) and not directories.is_empty(aside / place.name):
            return f"{line}. What it had before is in {aside / place.name}"
        files.remove_tree(aside)
        return line

    def discard(self) -> None:
        """Remove the downloads, and the empty volumes that were created for them."""
        for name, download in self.result.downloads.items():
            place = Path(download.place)
            self.host.files.remove_tree(self._beside(place, "download"))
            is_unused = directories.is_empty(place) or blocking.is_blocked(place)
            if download.is_created and is_unused:
                self.engine.remove_volume(name)

    def _record_download(self, name: str, download: Download) -> None:
        self._record(downloads={**self.result.downloads, name: download})

    def _beside(self, place: Path, purpose: str) -> Path:
        return blocking.beside(place, purpose, self.id)

    def _record(self, **values: Any) -> None:
        self.result = replace(self.result, **values)
        self.save(self.result)

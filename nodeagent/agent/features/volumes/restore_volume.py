"""Puts the volumes of a `RestoreOrder` back on this node.

Each is downloaded beside its place, and then exchanged with what is there in one atomic rename. So
a task has either all of the old files or all of the new ones, and the old ones are kept. After a
kill, the inode of the volume's directory shows whether the exchange has happened.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from nodeagent.agent.features.volumes import find_and_group_volumes, snapshot_tags
from nodeagent.agent.features.volumes.consistent_copy import MIN_FREE_BYTES
from nodeagent.core.durations import DAY_S
from nodeagent.core.errors import HostError
from nodeagent.core.sizes import format_size
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.task_template import Mount
from nodeagent.machine.volumes import directories
from nodeagent.machine.volumes.containers import VolumeEngine
from nodeagent.machine.volumes.restic import Restic, Snapshot
from nodeagent.shared.backups.mounts_to_back_up import is_source_of
from nodeagent.shared.records.volume_records import GrantedOrder, RestoreResult
from nodeagent.shared.reports.backup_description import format_time

#: A consistent snapshot is restored in place of a newer one that is not, up to this much newer.
PREFER_CONSISTENT_S = DAY_S

_VOLUME_NAME = re.compile(r"[a-zA-Z0-9][\w.-]+", re.ASCII)  # moby daemon/names
_CONSEQUENCES = {
    "dump": "; it was copied while it was written to, so load the dump that is in it",
    "inconsistent": "; that backup is NOT consistent, so check its data",
}


@dataclass
class VolumeRestore:
    """One attempt at an order. `save` makes the result so far durable."""

    host: Host
    engine: VolumeEngine
    restic: Restic
    granted: GrantedOrder
    result: RestoreResult
    save: Callable[[RestoreResult], None]

    def run(self) -> dict[str, str]:
        """Return a line for the owner on each restored volume, by its name; raises HostError."""
        order = self.granted.order
        mounts = [Mount(each) for each in self.granted.mounts]
        if order.volume and not mounts:  # its service is gone
            mounts = [Mount({"Source": order.volume})]
        places = {}
        for name, snapshot in choose_snapshots(self.restic.snapshots(), order.before).items():
            mount = next((each for each in mounts if is_source_of(each.source, name)), None)
            if mount is not None and order.volume in ("", name):
                places[name] = self._find_place(name, mount)
                self._download(name, snapshot, places[name])
        if order.volume and not places:
            raise HostError("restore", order.volume, f"{order.repository} has no such backup")
        return {name: self._exchange(name, place) for name, place in places.items()}

    def _find_place(self, name: str, mount: Mount) -> Path:
        if find_and_group_volumes.is_bind(name):
            path = directories.resolve(Path(name))
        elif _VOLUME_NAME.fullmatch(name):
            volume = self.engine.volumes_by_name().get(name)
            volume = volume or self.engine.create_volume(name, mount)
            if volume.is_device:
                raise HostError("restore", name, "it is a device", "restore it with restic itself")
            path = directories.resolve(volume.path)
        else:
            raise HostError("restore", repr(name), "it is no name of a volume")
        if directories.is_mount_point(path):
            raise HostError("restore", path, "it is a mount point", "restore it with restic itself")
        return path

    def _beside(self, place: Path, purpose: str) -> Path:
        return place.with_name(f"{place.name}.{purpose}-{self.granted.order.id}")

    def _download(self, name: str, snapshot: Snapshot, place: Path) -> None:
        if name in self.result.inodes:
            return
        files, download = self.host.files, self._beside(place, "download")
        files.remove_tree(download)
        missing = self.restic.size(snapshot) + MIN_FREE_BYTES - files.free_bytes(download)
        if missing > 0:
            cause = f"it needs {format_size(missing)} more in {download.parent}"
            raise HostError("restore", name, cause)
        files.make_private_directory(download)
        try:
            self.restic.restore(snapshot, download)
            stored = [download / each for each in files.names(download)]
            if len(stored) != 1 or not directories.is_plain(stored[0]):
                raise HostError("restore", name, "its snapshot is not that of one volume")
        except HostError:
            files.remove_tree(download)
            raise
        directories.flush(download)
        consequence = _CONSEQUENCES.get(snapshot_tags.consistency(snapshot), "")
        line = f"{name} is back, as it was on {format_time(snapshot.taken_at)}{consequence}"
        inodes = {**self.result.inodes, name: directories.inode(stored[0])}
        self._record(replace(self.result, inodes=inodes, lines={**self.result.lines, name: line}))

    def _exchange(self, name: str, place: Path) -> str:
        """Return the line for the owner.

        A container keeps the directory that it has mounted, so its users are started anew.
        """
        host, aside = self.host, self._beside(place, "before-restore")
        if directories.inode(place) != self.result.inodes[name]:
            host.files.move(self._beside(place, "download"), aside)
            stored_names = host.files.names(aside)
            if not stored_names:
                raise HostError("restore", name, "its download was removed")
            directories.exchange(aside / stored_names[0], place)
        for container in find_and_group_volumes.users(name, self.engine.containers()):
            self.engine.restart(container)
        former = [aside / each for each in host.files.names(aside)]
        if all(map(directories.is_empty, former)):
            host.files.remove_tree(aside)
            return self.result.lines[name]
        return f"{self.result.lines[name]}. What it had before is in {former[0]}"

    def _record(self, result: RestoreResult) -> None:
        self.result = result
        self.save(result)


def choose_snapshots(snapshots: Sequence[Snapshot], before: float) -> dict[str, Snapshot]:
    """Return the snapshot to restore for each volume; with `before`, none that is later.

    One whose group was not stored whole is left out, or a database could get the log of another
    hour.
    """
    stored = {
        (snapshot_tags.volume(each), each.taken_at, snapshot_tags.consistency(each))
        for each in snapshots
    }

    def is_usable(snapshot: Snapshot) -> bool:
        others = snapshot_tags.others_in_group(snapshot)
        is_whole = all(
            (name, snapshot.taken_at, snapshot_tags.consistency(snapshot)) in stored
            for name in others
        )
        return is_whole and snapshot.taken_at <= (before or math.inf)

    def rank(snapshot: Snapshot) -> float:
        is_inconsistent = snapshot_tags.consistency(snapshot) == "inconsistent"
        return snapshot.taken_at - (PREFER_CONSISTENT_S if is_inconsistent else 0)

    best_last = sorted(filter(is_usable, snapshots), key=rank)
    return {
        snapshot_tags.volume(snapshot): snapshot
        for snapshot in best_last
        if snapshot_tags.volume(snapshot)
    }

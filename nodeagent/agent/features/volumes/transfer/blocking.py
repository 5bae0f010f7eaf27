"""Prevents containers from mounting a volume until it has been restored.

A constraint is not enough, because `docker stack deploy` removes it. The volume's empty directory
is therefore moved aside, and a dangling symbolic link takes its place. The Engine then fails to
start any container with that volume, and its error shows the link's target,
`_data.awaits-a-restore`. A volume that contains data is blocked only while it is being exchanged.

A volume's *place* is the path at which the Engine expects its directory.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from nodeagent.agent.features.volumes.local_volumes import users
from nodeagent.agent.features.volumes.schedule import Blocked, BlockedVolumes, read_blocked
from nodeagent.core import json_records, paths
from nodeagent.core.errors import HostError
from nodeagent.machine import polling
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.services import Mount
from nodeagent.machine.volumes import directories
from nodeagent.machine.volumes.containers import VolumeEngine
from nodeagent.shared.records.volume_records import AwaitedVolume
from nodeagent.shared.volumes.node_paths import (
    AWAITED_SUFFIX,
    SET_ASIDE_SUFFIX,
    NodePaths,
    unblocked,
)

log = logging.getLogger(__name__)

EMPTY_SUFFIX = ".empty-before-restore"  # of the empty directory that was moved aside
LOCK_TIMEOUT_S = 600.0


def update_blocks(host: Host, engine: VolumeEngine, awaited: Sequence[AwaitedVolume]) -> None:
    """Block these volumes, and release all others; raises HostError."""
    with exchange_lock(host):
        handled = dict(read_blocked(host.files))

        def save() -> None:
            text = json_records.dump(BlockedVolumes(handled))
            host.files.write(paths.BLOCKED_VOLUMES, text, 0o600)

        for name in handled.keys() - {volume.source for volume in awaited}:
            if handled[name].is_pending:
                blocked = _block(host, engine, AwaitedVolume(name))
                handled[name] = replace(blocked, is_created=True)
            _release(host, engine, name, handled.pop(name))
            save()
        for volume in awaited:
            before = handled.get(volume.source, Blocked())
            place = Path(before.place)
            if not before.has_link or place.name not in host.files.names(place.parent):
                is_new = not volume.path and volume.name not in engine.volumes_by_name()
                if is_new:  # record it first, so that a kill leaves no orphaned volume
                    before = handled[volume.source] = Blocked(is_pending=True, is_created=True)
                    save()
                blocked = _block(host, engine, volume)
                handled[volume.source] = replace(blocked, is_created=before.is_created)
                save()


def _block(host: Host, engine: VolumeEngine, volume: AwaitedVolume) -> Blocked:
    """Block one volume. A missing directory needs no link, since no task can start without it."""
    existing = engine.volumes_by_name().get(volume.name)
    if existing is None and not volume.path:
        mount = Mount({"VolumeOptions": {"Labels": dict(volume.labels)}})
        existing = engine.create_volume(volume.name, mount)
    if existing is not None and (existing.is_device or existing.driver != "local"):
        return Blocked()
    place = place_of(existing.path if existing else Path("/", *volume.path))
    node = NodePaths.read(host.files, engine.volumes_by_name())
    if is_set_aside(place) or users(volume.source, engine.containers(), node):
        return Blocked()
    if node.unmounted_above(str(place)):  # a link there would keep the disk from being mounted
        return Blocked()
    try:
        block_if_empty(host, place)
    except HostError as error:  # the node must join its Swarm anyway
        log.warning("%s", error)
    if host.files.exists(place):
        return Blocked()
    return Blocked(str(place), is_blocked(place))


def _release(host: Host, engine: VolumeEngine, name: str, blocked: Blocked) -> None:
    """Put the empty directory back, unless the volume has been restored."""
    if not blocked.has_link:
        return
    place = Path(blocked.place)
    empty = _with_suffix(place, EMPTY_SUFFIX)
    # Remove our own volume while it is blocked, or it would pass for a copy of the real one.
    has_nothing = {*host.files.names(place.parent)} <= {place.name, empty.name}  # nor a download
    has_link = is_blocked(place) and not is_set_aside(place)
    if blocked.is_created and has_nothing and directories.is_empty(empty if has_link else place):
        with contextlib.suppress(HostError):  # the Engine may be off
            engine.remove_volume(name)
    if has_link:
        host.files.remove(place)
    if host.files.exists(place) or is_set_aside(place):
        host.files.remove_tree(empty)
    else:
        host.files.move(empty, place)


# -- Helpers shared with restores


@contextlib.contextmanager
def exchange_lock(host: Host) -> Iterator[None]:
    error = HostError("lock", paths.EXCHANGE_LOCK, "another process is still moving volumes")
    with polling.file_lock(host, paths.EXCHANGE_LOCK, timeout_s=LOCK_TIMEOUT_S, on_timeout=error):
        yield


def block_if_empty(host: Host, place: Path) -> None:
    empty = _with_suffix(place, EMPTY_SUFFIX)
    if directories.is_empty(place) and not directories.is_mount_point(place):
        host.files.remove_tree(empty)
        host.files.move(place, empty)
    if host.files.exists(empty) and not host.files.exists(place):
        block_volume(host, place)


def block_volume(host: Host, place: Path) -> None:
    """Create the dangling link in a volume's place."""
    host.files.link(place, Path(f"{place.name}{AWAITED_SUFFIX}"))


def place_of(path: Path) -> Path:
    """Return the place of a volume or a bind mount, even if it is blocked."""
    return Path(unblocked(str(directories.resolve(path))))


def enclosing(places: Mapping[str, Path]) -> dict[str, str]:
    """Return the outermost volume for each one that is inside another, and is replaced with it."""
    found = {}
    for name, place in places.items():
        outer = [other for other in places if places[other] in place.parents]
        if outer:
            found[name] = min(outer, key=lambda other: len(places[other].parts))
    return found


def is_blocked(place: Path) -> bool:
    return directories.resolve(place).name.endswith((AWAITED_SUFFIX, SET_ASIDE_SUFFIX))


def is_set_aside(place: Path) -> bool:
    return directories.resolve(place).name.endswith(SET_ASIDE_SUFFIX)


def beside(place: Path, purpose: str, restore_id: str) -> Path:
    """Return the directory next to a volume in which a restore keeps data for this purpose."""
    return _with_suffix(place, f".{purpose}-{restore_id}")


def _with_suffix(place: Path, suffix: str) -> Path:
    return place.with_name(f"{place.name}{suffix}")

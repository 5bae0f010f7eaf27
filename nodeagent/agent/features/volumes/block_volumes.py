"""Keeps containers from mounting a volume, until it is restored.

A constraint cannot ensure that, since `docker stack deploy` removes it. So the volume's empty
directory is moved aside, and a link that leads nowhere takes its place. The Engine then fails to
start any container with it, and its error has the link's target, `_data.awaits-a-restore`. A volume
that has data is blocked only for its exchange.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator, Sequence
from pathlib import Path

from nodeagent.agent.features.volumes import node_files
from nodeagent.agent.features.volumes.find_and_group_volumes import users
from nodeagent.agent.features.volumes.node_files import Blocked, BlockedVolumes
from nodeagent.core import json_records, paths
from nodeagent.core.errors import HostError
from nodeagent.machine import polling
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.services import Mount
from nodeagent.machine.volumes import directories
from nodeagent.machine.volumes.containers import VolumeEngine
from nodeagent.shared.records.volume_records import AwaitedVolume

log = logging.getLogger(__name__)

TARGET_SUFFIX = ".awaits-a-restore"  # of the link's target, which does not exist
EMPTY_SUFFIX = ".empty-before-restore"  # of the directory that was there
LOCK_TIMEOUT_S = 600.0


def update(host: Host, engine: VolumeEngine, awaited: Sequence[AwaitedVolume]) -> None:
    """Block these volumes, and release all others; raises HostError."""
    with exchange_lock(host):
        handled = dict(node_files.read_blocked(host.files))

        def save() -> None:
            text = json_records.dump(BlockedVolumes(handled))
            host.files.write(paths.BLOCKED_VOLUMES, text, 0o600)

        for name in handled.keys() - {volume.source for volume in awaited}:
            _release(host, engine, name, handled.pop(name))
            save()
        for volume in awaited:
            before = handled.get(volume.source, Blocked())
            place = Path(before.place)
            if not before.has_link or place.name not in host.files.names(place.parent):
                handled[volume.source] = _block(host, engine, volume)
                save()


def _block(host: Host, engine: VolumeEngine, volume: AwaitedVolume) -> Blocked:
    """A directory that is missing needs nothing: the Engine starts no task without it."""

    existing = engine.volumes_by_name().get(volume.name)
    is_created = existing is None and not volume.path
    if is_created:
        mount = Mount({"VolumeOptions": {"Labels": dict(volume.labels)}})
        existing = engine.create_volume(volume.name, mount)
    if existing is not None and (existing.is_device or existing.driver != "local"):
        return Blocked()
    place = place_of(existing.path if existing else Path("/", *volume.path))
    if users(volume.source, engine.containers()):
        return Blocked()
    try:
        block_if_empty(host, place)
    except HostError as error:  # the node has to join its Swarm nevertheless
        log.warning("%s", error)
    if host.files.exists(place):
        return Blocked()
    return Blocked(str(place), is_blocked(place), is_created)


def _release(host: Host, engine: VolumeEngine, name: str, blocked: Blocked) -> None:
    """Put the empty directory back, unless the volume has been restored."""
    if not blocked.has_link:
        return
    place = Path(blocked.place)
    empty = _with_suffix(place, EMPTY_SUFFIX)
    if is_blocked(place):
        host.files.remove(place)
    if host.files.exists(place):
        host.files.remove_tree(empty)
        return
    host.files.move(empty, place)
    if blocked.is_created and not host.files.names(place.parent)[1:]:  # and has no download
        with contextlib.suppress(HostError):  # the Engine may be off
            engine.remove_volume(name)


# -- what a restore needs, too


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
        block(host, place)


def block(host: Host, place: Path) -> None:
    """Put the link where a volume's directory has been."""
    host.files.link(place, Path(f"{place.name}{TARGET_SUFFIX}"))


def place_of(path: Path) -> Path:
    """Return where the directory of a volume or a bind mount is, or is blocked."""
    return Path(str(directories.resolve(path)).removesuffix(TARGET_SUFFIX))


def is_blocked(place: Path) -> bool:
    return directories.resolve(place).name.endswith(TARGET_SUFFIX)


def _with_suffix(place: Path, suffix: str) -> Path:
    return place.with_name(f"{place.name}{suffix}")

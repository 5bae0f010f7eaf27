"""This node's volumes: which are backed up together, and which are blocked until a restore."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path, PurePosixPath

from nodeagent.agent.features.volume_backups import schedule
from nodeagent.agent.features.volume_backups.schedule import Blocked, BlockedVolumes
from nodeagent.core import json_records, paths
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine import polling
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.services import Mount
from nodeagent.machine.volumes import directories
from nodeagent.machine.volumes.containers import ListedContainer, Volume, VolumeEngine
from nodeagent.shared.backups.backup_volumes import DUMP_LABEL, backed_up_mounts, backup_labels
from nodeagent.shared.disruption import SharedStorage
from nodeagent.shared.records.volume_records import AwaitedVolume, VolumeState

# -- Decides which of a node's volumes are backed up, and which have to be copied at one instant.

Labels = Mapping[str, Mapping[str, str]]  # by the service's name


@frozen_dataclass
class VolumeGroup:
    """Volumes that share a writer, such as those for a database's tables and for its log."""

    names: tuple[str, ...]
    writers: tuple[ListedContainer, ...]


def labels_by_service(containers: Sequence[ListedContainer], of_services: Labels) -> Labels:
    """Return each service's own labels, together with those of its newest container."""
    return {
        each.service: {**backup_labels(each.labels), **of_services.get(each.service, {})}
        for each in containers
        if each.service
    }


def select(
    known: Iterable[VolumeState],
    containers: Sequence[ListedContainer],
    volumes: Mapping[str, Volume],
    labels: Labels,
    shared: SharedStorage,
    now: float,
    strays: Collection[str] = (),
) -> tuple[VolumeState, ...]:
    """Return the known volumes, with those that the tasks' containers add.

    One that has no container any more, as after `docker service scale`, is still backed up. A stray
    copy is backed up only while a container uses it.
    """
    mounted: set[str] = set()
    services_by_name: dict[str, set[str]] = {}
    for container in containers:
        if container.service:
            mounted.update(mount.source for mount in container.mounts)
            service = container.as_service(labels[container.service], volumes)
            for mount in backed_up_mounts(service, shared):
                services_by_name.setdefault(mount.source, set()).add(container.service)
    states = {state.name: state for state in known}
    for name, state in states.items():
        is_gone = not is_bind(name) and name not in volumes
        if is_gone or name in mounted:
            states[name] = replace(state, is_active=False)
    for name, services in services_by_name.items():
        state = states.get(name) or VolumeState(name, (), now)
        states[name] = replace(state, services=tuple(sorted(services)), is_active=True)
    for name, state in states.items():
        is_unused_stray = name in strays and not users(name, containers)
        is_active = state.is_active and not is_unused_stray
        states[name] = replace(state, is_active=is_active, is_stray=name in strays)
    kept = [state for state in states.values() if state.is_active or state.taken_at]
    return tuple(sorted(kept, key=lambda state: state.name))


def is_bind(name: str) -> bool:
    return name.startswith("/")


def users(name: str, containers: Iterable[ListedContainer]) -> list[ListedContainer]:
    """Return the containers that have a volume, or a part of it, mounted now."""
    return [
        container
        for container in containers
        if container.state in ("running", "paused")
        and any(PurePosixPath(mount.source).is_relative_to(name) for mount in container.mounts)
    ]


def groups(names: Iterable[str], containers: Sequence[ListedContainer]) -> list[VolumeGroup]:
    found: list[VolumeGroup] = []
    for name in names:
        writers = [each for each in users(name, containers) if _writes_to(each, name)]
        group = VolumeGroup((name,), tuple(writers))
        for other in [each for each in found if any(map(each.writers.__contains__, writers))]:
            found.remove(other)
            further = [writer for writer in other.writers if writer not in group.writers]
            group = VolumeGroup((*other.names, *group.names), (*group.writers, *further))
        found.append(group)
    return found


def _writes_to(container: ListedContainer, name: str) -> bool:
    """One that the owner has paused is to stay so."""
    writable = [mount for mount in container.mounts if mount.is_writable]
    is_running = container.state == "running"
    return is_running and any(PurePosixPath(each.source).is_relative_to(name) for each in writable)


def dump_commands(group: VolumeGroup, labels: Labels) -> dict[str, str]:
    """Return the commands by the ids of the containers that they run in."""
    commands = {each.id: labels.get(each.service, {}).get(DUMP_LABEL) for each in group.writers}
    return {container_id: command for container_id, command in commands.items() if command}


# -- Keeps containers from mounting a volume, until it is restored.
#
# A constraint cannot ensure that, since `docker stack deploy` removes it. So the volume's empty
# directory is moved aside, and a link that leads nowhere takes its place. The Engine then fails to
# start any container with it, and its error has the link's target, `_data.awaits-a-restore`. A
# volume that has data is blocked only for its exchange.

log = logging.getLogger(__name__)

TARGET_SUFFIX = ".awaits-a-restore"  # of the link's target, which does not exist
SET_ASIDE_SUFFIX = ".has-moved"  # likewise, where a restore or a move has set the data aside
EMPTY_SUFFIX = ".empty-before-restore"  # of the directory that was there
LOCK_TIMEOUT_S = 600.0


def update_blocks(host: Host, engine: VolumeEngine, awaited: Sequence[AwaitedVolume]) -> None:
    """Block these volumes, and release all others; raises HostError."""
    with exchange_lock(host):
        handled = dict(schedule.read_blocked(host.files))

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
                if is_new:  # first, so that a kill leaves no volume that nothing removes
                    before = handled[volume.source] = Blocked(is_pending=True, is_created=True)
                    save()
                blocked = _block(host, engine, volume)
                handled[volume.source] = replace(blocked, is_created=before.is_created)
                save()


def _block(host: Host, engine: VolumeEngine, volume: AwaitedVolume) -> Blocked:
    """A directory that is missing needs nothing: the Engine starts no task without it."""
    existing = engine.volumes_by_name().get(volume.name)
    if existing is None and not volume.path:
        mount = Mount({"VolumeOptions": {"Labels": dict(volume.labels)}})
        existing = engine.create_volume(volume.name, mount)
    if existing is not None and (existing.is_device or existing.driver != "local"):
        return Blocked()
    place = place_of(existing.path if existing else Path("/", *volume.path))
    if is_set_aside(place) or users(volume.source, engine.containers()):
        return Blocked()
    try:
        block_if_empty(host, place)
    except HostError as error:  # the node has to join its Swarm nevertheless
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
    if is_blocked(place) and not is_set_aside(place):
        host.files.remove(place)
    if host.files.exists(place) or is_set_aside(place):
        host.files.remove_tree(empty)
    else:
        host.files.move(empty, place)
    has_nothing = directories.is_empty(place) and not host.files.names(place.parent)[1:]
    if blocked.is_created and has_nothing:  # not even a download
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
        block_volume(host, place)


def block_volume(host: Host, place: Path) -> None:
    """Put the link where a volume's directory has been."""
    host.files.link(place, Path(f"{place.name}{TARGET_SUFFIX}"))


def place_of(path: Path) -> Path:
    """Return where the directory of a volume or a bind mount is, or is blocked."""
    resolved = str(directories.resolve(path))
    return Path(resolved.removesuffix(TARGET_SUFFIX).removesuffix(SET_ASIDE_SUFFIX))


def is_blocked(place: Path) -> bool:
    return directories.resolve(place).name.endswith((TARGET_SUFFIX, SET_ASIDE_SUFFIX))


def is_set_aside(place: Path) -> bool:
    return directories.resolve(place).name.endswith(SET_ASIDE_SUFFIX)


def beside(place: Path, purpose: str, restore_id: str) -> Path:
    """Return the directory in which a restore keeps something for the volume in this place."""
    return _with_suffix(place, f".{purpose}-{restore_id}")


def _with_suffix(place: Path, suffix: str) -> Path:
    return place.with_name(f"{place.name}{suffix}")

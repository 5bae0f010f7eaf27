"""Reads a node's images, tasks and data for `deploy`, and prepares the data for its services.

It runs there: see machine/ssh/calls.py.
"""

from __future__ import annotations

import contextlib
import json
import os
import posixpath
import re
import time
import urllib.parse
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import field, replace
from pathlib import Path
from typing import Any, Literal

from nodeagent.core import json_records, paths
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.json_text import JsonObject, nested_object
from nodeagent.machine.docker.engine_requests import (
    EngineRefusal,
    ask_engine,
    ask_engine_or_none,
    connect_to_engine,
)
from nodeagent.machine.docker.task_sockets import TaskSockets
from nodeagent.machine.linux.proc import mounted_at_boot
from nodeagent.machine.process.subprocesses import run
from nodeagent.machine.ssh.remote_programs import in_threads, read_text
from nodeagent.machine.swarm.services import data_name
from nodeagent.machine.volumes.listings import CARRY_LABEL, SERVICE_LABEL, ListedContainer, Volume
from nodeagent.machine.volumes.new_files import has_new_file, search_command

_PROBE_LABEL = "nodeagent.image-probe"  # of a container that shows what an image has in its volumes
_PLACEHOLDER = re.compile(r"\.(bash_logout|bash_profile|bashrc|gitignore|gitkeep|keep|profile)")
_NO_SPACE = re.compile(r"(?i)no space left on device|disk quota exceeded")
_CONTAINERD_ROOT = "/var/lib/containerd"
_MAX_DIRECTORIES = 1000  # that are searched for a file
_SEARCH_TIMEOUT_S = 10
_SCALE_TIMEOUT_S = 60
_PULL_SILENCE_S = 120  # without any progress
_PROBE_LIFETIME_S = 600  # an older one was left by a command that was killed


#: What a node has at a path, or in a volume. A tree of directories without a file is empty.
Contents = Literal["missing", "empty", "files"]


@frozen_dataclass
class ImageContents:
    volumes: tuple[str, ...] = ()  # the paths that the image declares
    filled: tuple[str, ...] = ()  # the service's anonymous volumes at which the image has files
    pulled_as: tuple[str, ...] = ()  # each is `REPOSITORY@DIGEST`
    is_retagged: bool = False  # the request's `compared_service` runs another image here
    health_check: JsonObject | None = None  # the image's own, or {}; None if no node was asked


@frozen_dataclass
class ImageRequest:
    """Asks a node what a service's image declares, and where it has files."""

    image: str
    login: str = field(default="", repr=False)
    may_pull: bool = False
    has_data: bool = False  # otherwise it does not matter where the image has files
    mounted: Sequence[str] = ()  # the targets of the service's mounts
    anonymous: Sequence[str] = ()  # those of them that are anonymous volumes
    service: str = ""  # if it has a running container, that container's image is meant
    compared_service: str = ""


@frozen_dataclass
class NodeImages:
    """By the service's name. An image that the node does not have is in neither mapping."""

    found: Mapping[str, ImageContents]
    errors: Mapping[str, str]
    full_disk: str = ""  # its mount point, if an error says that there is no space


@frozen_dataclass
class AnonymousVolume:
    """A volume of a task, which may have stopped."""

    service: str
    volume: str
    target: str
    image_id: str
    is_held: bool = False  # by a container of ours
    is_stopped: bool = False


@frozen_dataclass
class Disk:
    free_bytes: int
    size_bytes: int


@frozen_dataclass
class Listings:
    """A node's volumes and containers, and what it has found at the requested paths."""

    mounts: str
    volumes: tuple[JsonObject, ...]
    containers: tuple[JsonObject, ...]
    blocked: tuple[str, ...]
    created: Mapping[str, str]
    restored: Mapping[str, str]
    #: Of the requested paths and volumes, and of the anonymous volumes.
    contents: Mapping[str, Contents] = field(default_factory=dict)
    anonymous: tuple[AnonymousVolume, ...] = ()
    #: Where the requested paths and volumes that have no files yet would get them.
    disks: Mapping[str, Disk] = field(default_factory=dict)
    mountinfo: str = ""
    fstab: str = field(default="", repr=False)
    real_paths: Mapping[str, str] = field(default_factory=dict)  # of those that have links


# -- Images


def examine_images(requests: Mapping[str, ImageRequest]) -> NodeImages:
    found, errors = {}, {}
    # By the request, the image's id and contents: many services may have one image.
    known: dict[str, tuple[str, ImageContents]] = {}
    for key, request in requests.items():
        text = json_records.dump(replace(request, compared_service=""))
        try:
            if text not in known and (details := _find_image(request)):
                known[text] = details["Id"], _contents(details, request)
            if text in known:
                image_id, contents = known[text]
                running = _running_images(request.compared_service)
                found[key] = replace(contents, is_retagged=any(it != image_id for it in running))
        except OSError as error:
            errors[key] = str(error)
    is_full = any(_NO_SPACE.search(each) for each in errors.values())
    return NodeImages(found, errors, _fullest_disk() if is_full else "")


def ensure_image(image: str, login: str = "") -> None:
    if _inspect_image(image) is None:
        _pull(image, login)


def _fullest_disk() -> str:
    """Return the mount point with the least free space, of those that images are stored on."""
    data_root = (ask_engine_or_none("/info") or {}).get("DockerRootDir") or "/var/lib/docker"
    free_bytes = {}
    for directory in (data_root, _CONTAINERD_ROOT):
        with contextlib.suppress(OSError):
            space = os.statvfs(directory)
            has_inodes = space.f_ffree or not space.f_files
            free_bytes[directory] = space.f_bfree * space.f_frsize if has_inodes else 0
    path = os.path.realpath(min(free_bytes, key=free_bytes.__getitem__, default=data_root))
    while not os.path.ismount(path):
        path = os.path.dirname(path)
    return path


def _find_image(request: ImageRequest) -> Any:
    if request.may_pull:
        ensure_image(request.image, request.login)
    return _inspect_image(next(iter(_running_images(request.service)), request.image))


def _running_images(service: str) -> list[str]:
    """Return their ids. The node may have given their tag to another image since."""
    containers = _containers_with(f"{SERVICE_LABEL}={service}") if service else []
    return [each["ImageID"] for each in containers if each["State"] == "running"]


def _inspect_image(image: str) -> Any:
    try:
        return ask_engine(f"/images/{image}/json")
    except EngineRefusal as error:
        if error.status != 404:
            raise
        return None


def _pull(image: str, login: str) -> None:
    import http.client

    connection = connect_to_engine(_PULL_SILENCE_S)
    headers = {"X-Registry-Auth": login} if login else {}
    try:
        path = f"/images/create?fromImage={urllib.parse.quote(image)}"
        connection.request("POST", path, headers=headers)
        for line in filter(bytes.strip, connection.getresponse()):
            event = json.loads(line)
            message = (event.get("errorDetail") or event).get("message")
            if message:
                raise OSError(message)
    except (ValueError, http.client.HTTPException) as error:
        raise OSError(f"the Engine's answer is unclear: {error}") from error


def _contents(details: JsonObject, request: ImageRequest) -> ImageContents:
    declared = (details.get("Config") or {}).get("Volumes") or ()
    volumes = sorted({posixpath.normpath(posixpath.join("/", each)) for each in declared})
    anonymous = set(volumes).difference(request.mounted).union(request.anonymous)
    filled = _filled(details["Id"], anonymous) if anonymous and request.has_data else []
    pulled_as = tuple(details.get("RepoDigests") or ())
    check = nested_object(details, "Config", "Healthcheck")
    if check:  # its command is not needed, and may contain a password
        check = {**check, "Test": (check.get("Test") or [])[:1]}
    return ImageContents(tuple(volumes), tuple(filled), pulled_as, health_check=check)


def _filled(image_id: str, targets: set[str]) -> list[str]:
    """Return the paths at which an image has files. The Engine copies these to a new container."""
    for each in _containers_with(_PROBE_LABEL):
        if each["Created"] < time.time() - _PROBE_LIFETIME_S:
            _remove_container(each["Id"])
    mounts = [{"Type": "volume", "Target": target} for target in sorted(targets)]
    container_id = _create_container(image_id, {_PROBE_LABEL: ""}, mounts)
    try:
        return sorted(
            mount["Destination"]
            for mount in ask_engine(f"/containers/{container_id}/json")["Mounts"]
            if mount["Destination"] in targets and _has_content(mount["Source"])
        )
    finally:
        _remove_container(container_id)


def _has_content(directory: str) -> bool:
    """Empty files, and those that `useradd` puts into a home directory, do not count."""
    for parent, _, names in os.walk(directory):
        for name in names:
            if not _PLACEHOLDER.fullmatch(name) and os.lstat(os.path.join(parent, name)).st_size:
                return True
    return False


# -- Tasks


def listening_tasks() -> Sequence[str]:
    """Return the ids of this node's tasks that accept connections from outside their container."""
    sockets = TaskSockets()
    return [
        task.id
        for task in sockets.tasks(Path(ask_engine("/info")["DockerRootDir"]))
        if not all(each.address.is_loopback for each in sockets.listeners(task) or ())
    ]


# -- Volumes and directories


def volumes_and_containers(sources: Sequence[str], other_paths: Sequence[str]) -> Listings:
    """Look into the paths and volumes of `sources`. Of `other_paths`, only the links matter."""
    # The containers come first, so that a task that is starting has its volumes in the list.
    containers = list(map(ListedContainer, ask_engine("/containers/json?all=1")))
    volumes = {each.name: each for each in map(Volume, ask_engine("/volumes")["Volumes"] or ())}
    local = [each for each in volumes.values() if each.driver == "local"]
    created = {}
    for volume in local:
        file = os.path.join(os.path.dirname(volume.mount_point), paths.VOLUME_IDENTITY_NAME)
        if os.path.exists(file):
            created[volume.name] = read_text(file)
    anonymous = [each for it in containers for each in _anonymous_volumes(it, volumes)]
    directories = {name: volume.mount_point or "/" for name, volume in volumes.items()}
    names = [*sources, *(each.volume for each in anonymous)]
    places = {each: each if each.startswith("/") else directories.get(each, "") for each in names}
    states = in_threads(_state_of, places.values(), _SEARCH_TIMEOUT_S)
    listings = Listings(
        mounts=read_text(paths.MOUNT_TABLE),
        volumes=tuple(each.data for each in volumes.values()),
        containers=tuple(map(_container, containers)),
        blocked=tuple(each.name for each in local if not os.path.exists(directories[each.name])),
        created=created,
        restored=json.loads(read_text(paths.VOLUMES_REPORT) or "{}").get("restored") or {},
        # A file system that does not answer may well have files.
        contents={source: states.get(place, "files") for source, place in places.items()},
        anonymous=tuple(anonymous),
        disks=_disks({each: places[each] for each in sources}, states, local),
    )
    mounted = [mount.source for each in containers for mount in each.mounts if mount.kind == "bind"]
    wanted = {data_name(it) or "/" for it in (*sources, *other_paths, *mounted) if it[:1] == "/"}
    wanted.update(str(each.path) for each in volumes.values() if each.is_bind)
    return _with_real_paths(listings, wanted, local) if wanted else listings


def _with_real_paths(listings: Listings, wanted: set[str], local: Sequence[Volume]) -> Listings:
    """Add what `NodePaths` needs to know about these paths."""
    fstab = read_text(paths.FSTAB)
    mount_points = [data_name(each) or "/" for each in mounted_at_boot(fstab)]
    real = in_threads(os.path.realpath, [*wanted, *mount_points], _SEARCH_TIMEOUT_S)
    real |= {each.mount_point: os.path.realpath(each.mount_point) for each in local}
    links = {path: found for path, found in real.items() if found != path}
    return replace(listings, mountinfo=read_text(paths.MOUNT_INFO), fstab=fstab, real_paths=links)


def _disks(
    places: Mapping[str, str], states: Mapping[str, Contents], local: Sequence[Volume]
) -> dict[str, Disk]:
    """Return the disk of each source without files. A volume that does not exist has no place."""
    new = {key: it for key, it in places.items() if states.get(it, "files") != "files"}
    if "" in new.values():
        # `/info` is slow, because it runs several programs.
        parents = [posixpath.dirname(posixpath.dirname(each.mount_point)) for each in local]
        directory = parents[0] if parents else ask_engine("/info")["DockerRootDir"] + "/volumes"
        new = {source: place or directory for source, place in new.items()}
    found = in_threads(_disk_of, new.values(), _SEARCH_TIMEOUT_S)
    return {source: found[place] for source, place in new.items() if found.get(place)}


def _disk_of(path: str) -> Disk | None:
    while not os.path.exists(path):
        path = os.path.dirname(path) or "/"
    with contextlib.suppress(OSError):
        disk = os.statvfs(path)
        return Disk(disk.f_bavail * disk.f_frsize, disk.f_blocks * disk.f_frsize)
    return None


def _container(listed: ListedContainer) -> JsonObject:
    """Add the restart policy of a stopped container, which `always` starts again at boot."""
    container = {key: listed.data.get(key) for key in ("Id", "Names", "State", "Labels", "Mounts")}
    if listed.state == "exited" and listed.mounts and not listed.service:
        details = ask_engine_or_none(f"/containers/{listed.id}/json") or {}
        policy = (details.get("HostConfig") or {}).get("RestartPolicy")
        container["HostConfig"] = {"RestartPolicy": policy}
    return container


def _anonymous_volumes(
    container: ListedContainer, volumes: Mapping[str, Volume]
) -> Iterator[AnonymousVolume]:
    """Yield those of a task, or the one that a container holds.

    Those of a stopped task matter only if it has written to them.
    """
    if label := container.labels.get(CARRY_LABEL):
        yield replace(json_records.load(AnonymousVolume, label), is_held=True)
        return
    if not container.service or container.state not in ("running", "paused", "exited"):
        return
    is_stopped, image_id = container.state == "exited", container.data["ImageID"]
    for mount in container.mounts:
        volume = volumes.get(mount.volume, Volume())
        if not (volume.is_anonymous and volume.driver == "local"):
            continue
        if not is_stopped or _has_written(container, volume):
            target = posixpath.normpath(mount.target)
            yield AnonymousVolume(
                container.service, volume.name, target, image_id, is_stopped=is_stopped
            )


def _has_written(container: ListedContainer, volume: Volume) -> bool:
    command = search_command(container, volume)
    return os.path.exists(volume.mount_point) and has_new_file(command, _SEARCH_TIMEOUT_S)


def _state_of(path: str) -> Contents:
    if not os.path.exists(path):
        return "missing"
    if not os.path.isdir(path):
        return "files"
    for count, (parent, directories, names) in enumerate(os.walk(path)):
        has_link = any(os.path.islink(os.path.join(parent, name)) for name in directories)
        if names or has_link or count == _MAX_DIRECTORIES:
            return "files"
    return "empty"


def make_directories(directories: Sequence[str]) -> None:
    """Create them for root, as the Engine does for Compose."""
    os.umask(0o022)
    for directory in directories:
        os.makedirs(directory, exist_ok=True)


# -- Carrying the data of an anonymous volume into a named one
#
# The Engine removes a task's anonymous volumes together with its container. `hold` prevents that,
# and its container tells the next command about the volume if this one is killed.


def hold(anonymous: AnonymousVolume) -> None:
    volume = anonymous.volume
    if not _holders(volume):
        ask_engine(f"/volumes/{volume}")  # or the container would create an empty one
        mount: JsonObject = {"Type": "volume", "Source": volume, "Target": anonymous.target}
        mount["VolumeOptions"] = {"NoCopy": True}
        _create_container(anonymous.image_id, {CARRY_LABEL: json_records.dump(anonymous)}, [mount])


def scale_to_zero(service: str) -> None:
    run("docker", "service", "scale", "--detach", f"{service}=0", timeout_s=_SCALE_TIMEOUT_S)


def carry(volume: str, destination: str, labels: Mapping[str, str]) -> None:
    """Rename one volume's directory to that of the other, so that it is never in both or neither.

    Without a destination, the anonymous volume only loses its holder.
    """
    source = ask_engine(f"/volumes/{volume}")["Mountpoint"]
    if destination and _state_of(source) == "files":
        for name in (volume, destination):
            filters = urllib.parse.quote(json.dumps({"volume": [name]}))
            if ask_engine(f"/containers/json?filters={filters}"):
                raise OSError(f"a running container uses the volume {name}")
        created = ask_engine("/volumes/create", {"Name": destination, "Labels": labels})
        if _state_of(created["Mountpoint"]) != "empty":
            raise OSError(f"the volume {destination} is no longer empty")
        for parent, directories, _ in os.walk(created["Mountpoint"], topdown=False):
            for name in directories:
                os.rmdir(os.path.join(parent, name))
        os.rename(source, created["Mountpoint"])
        os.mkdir(source)
        _sync_directory(os.path.dirname(created["Mountpoint"]))
    for holder in _holders(volume):
        _remove_container(holder["Id"])
    if _state_of(source) != "files":
        with contextlib.suppress(OSError):  # the task's container has it, and will remove it
            ask_engine(f"/volumes/{volume}", method="DELETE")


def _sync_directory(path: str) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _holders(volume: str) -> list[JsonObject]:
    return [each for each in _containers_with(CARRY_LABEL) if volume in each["Labels"][CARRY_LABEL]]


# -- Containers that are never started


def _create_container(image_id: str, labels: Mapping[str, str], mounts: list[Any]) -> str:
    body = {
        "Image": image_id,
        "Entrypoint": ["/never-started"],
        "Labels": labels,
        "HostConfig": {"Mounts": mounts, "NetworkMode": "none"},
    }
    return str(ask_engine("/containers/create", body)["Id"])


def _containers_with(label: str) -> Any:
    filters = urllib.parse.quote(json.dumps({"label": [label]}))
    return ask_engine(f"/containers/json?all=1&filters={filters}")


def _remove_container(container_id: str) -> None:
    """The Engine removes the volumes that it has created for it, and none that it names."""
    ask_engine(f"/containers/{container_id}?v=1", method="DELETE")

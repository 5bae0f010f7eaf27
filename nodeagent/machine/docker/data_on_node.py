"""Reads a node's images, volumes and directories for `deploy`, and prepares them for its services.

It runs there: see machine/ssh/calls.py.
"""

import contextlib
import json
import os
import posixpath
import re
import time
import urllib.parse
from typing import Any

from nodeagent.core import paths
from nodeagent.machine.docker.engine_requests import (
    EngineRefusal,
    ask_engine,
    ask_engine_or_none,
    connect_to_engine,
)
from nodeagent.machine.ssh.remote_programs import in_threads, read_text

#: Of a container that is never started. The Engine cannot remove a volume that it mounts.
CARRY_LABEL = "nodeagent.carry"
_PROBE_LABEL = "nodeagent.image-probe"  # of a container that shows what an image has in its volumes
_SERVICE_LABEL = "com.docker.swarm.service.name"
_ANONYMOUS_VOLUME = re.compile(r"[0-9a-f]{64}")
_PLACEHOLDER = re.compile(r"\.(bash_logout|bash_profile|bashrc|gitignore|gitkeep|keep|profile)")
_NO_SPACE = re.compile(r"(?i)no space left on device|disk quota exceeded")
_CONTAINERD_ROOT = "/var/lib/containerd"
_MAX_DIRECTORIES = 1000  # that are searched for a file
_SEARCH_TIMEOUT_S = 10
_PULL_SILENCE_S = 120  # without any progress
_PROBE_LIFETIME_S = 600  # an older one was left by a command that was killed


# -- Images


def examine_images(requests: "dict[str, dict[str, Any]]") -> "dict[str, Any]":
    """Return the fields of `NodeImages` for these `ImageRequest`s, by the same keys."""
    found, errors = {}, {}
    known: dict[str, Any] = {}  # by the request: many services may have one image
    for key, request in requests.items():
        image, text = request["image"], json.dumps(request)
        if text in known:
            found[key] = known[text]
            continue
        try:
            if request["may_pull"] and _inspect_image(image) is None:
                _pull(image, request["login"])
            running = _running_image(request["service"]) if request["service"] else ""
            details = _inspect_image(running or image)
            if details is not None:
                found[key] = known[text] = _contents(details, request)
        except OSError as error:
            errors[key] = str(error)
    is_full = any(_NO_SPACE.search(each) for each in errors.values())
    return {"found": found, "errors": errors, "full_disk": _fullest_disk() if is_full else ""}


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


def _running_image(service: str) -> str:
    """Return its id. The node may have given its tag to another image since."""
    containers = _containers_with(f"{_SERVICE_LABEL}={service}")
    return next((each["ImageID"] for each in containers if each["State"] == "running"), "")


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


def _contents(details: "dict[str, Any]", request: "dict[str, Any]") -> "dict[str, Any]":
    declared = (details.get("Config") or {}).get("Volumes") or ()
    volumes = sorted({posixpath.normpath(posixpath.join("/", each)) for each in declared})
    anonymous = set(volumes).difference(request["mounted"]).union(request["anonymous"])
    filled = _filled(details["Id"], anonymous) if anonymous and request["has_data"] else []
    return {"volumes": volumes, "filled": filled, "pulled_as": details.get("RepoDigests") or []}


def _filled(image_id: str, targets: "set[str]") -> "list[str]":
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


# -- Volumes and directories


def volumes_and_containers(sources: "list[str]", other_paths: "list[str]") -> "dict[str, Any]":
    """Return the fields of `NodeListings`.

    `sources` are the paths and volumes to look into. Of `other_paths`, only the links matter.
    """
    volumes = ask_engine("/volumes")["Volumes"] or []
    containers = ask_engine("/containers/json?all=1")
    blocked, created, directories = [], {}, {}
    for volume in volumes:
        directory = directories[volume["Name"]] = volume.get("Mountpoint") or "/"
        if volume["Driver"] == "local":
            file = os.path.join(os.path.dirname(directory), paths.VOLUME_IDENTITY_NAME)
            if os.path.exists(file):
                created[volume["Name"]] = read_text(file)
            if not os.path.exists(directory):
                blocked.append(volume["Name"])
    anonymous = [each for container in containers for each in _anonymous_volumes(container)]
    names = [*sources, *(each["volume"] for each in anonymous)]
    places = {each: each if each.startswith("/") else directories.get(each, "") for each in names}
    states = in_threads(_state_of, places.values(), _SEARCH_TIMEOUT_S)
    report = json.loads(read_text(paths.VOLUMES_REPORT) or "{}")
    return {
        "mounts": read_text(paths.MOUNT_TABLE),
        "volumes": volumes,
        "containers": list(map(_container, containers)),
        "blocked": blocked,
        "created": created,
        "restored": report.get("restored") or {},
        # A file system that does not answer may well have files.
        "contents": {source: states.get(place, "files") for source, place in places.items()},
        "anonymous": anonymous,
        "disks": _disks({each: places[each] for each in sources}, states, volumes),
        **_real_paths([*sources, *other_paths], volumes, containers),
    }


def _real_paths(sources: "list[str]", volumes: Any, containers: Any) -> "dict[str, Any]":
    """Return what `NodePaths` needs to know, if any of these mounts is a path."""
    mounts = [mount for each in containers for mount in each.get("Mounts") or ()]
    sources = [*sources, *(each["Source"] for each in mounts if each["Type"] == "bind")]
    sources += [str((each.get("Options") or {}).get("device")) for each in volumes]
    wanted = {posixpath.normpath(each) for each in sources if each.startswith("/")}
    if not wanted:
        return {}
    fstab = read_text(paths.FSTAB)
    wanted.update(re.findall(r"(?m)^\s*[^#\s]\S*\s+(/\S*)", fstab))
    real = in_threads(os.path.realpath, wanted, _SEARCH_TIMEOUT_S)
    for volume in (each for each in volumes if each["Driver"] == "local"):
        real[volume["Mountpoint"]] = os.path.realpath(volume["Mountpoint"])
    links = {path: found for path, found in real.items() if found != path}
    return {"mountinfo": read_text(paths.MOUNT_INFO), "fstab": fstab, "real_paths": links}


def _disks(places: "dict[str, str]", states: "dict[str, str]", volumes: Any) -> "dict[str, Any]":
    """Return a `Disk` for each source without files. A volume that does not exist has no place."""
    new = {key: it for key, it in places.items() if states.get(it, "files") != "files"}
    if "" in new.values():
        # `/info` is slow, because it runs several programs.
        known = [each["Mountpoint"] for each in volumes if each["Driver"] == "local"]
        parents = [posixpath.dirname(posixpath.dirname(each)) for each in known]
        directory = parents[0] if parents else ask_engine("/info")["DockerRootDir"] + "/volumes"
        new = {source: place or directory for source, place in new.items()}
    found = in_threads(_disk_of, new.values(), _SEARCH_TIMEOUT_S)
    return {source: found[place] for source, place in new.items() if found.get(place)}


def _disk_of(path: str) -> "dict[str, int] | None":
    while not os.path.exists(path):
        path = os.path.dirname(path) or "/"
    with contextlib.suppress(OSError):
        disk = os.statvfs(path)
        block = disk.f_frsize
        return {"free_bytes": disk.f_bavail * block, "size_bytes": disk.f_blocks * block}
    return None


def _container(listed: "dict[str, Any]") -> "dict[str, Any]":
    """Add the restart policy of a stopped container, which `always` starts again at boot."""
    container = {key: listed.get(key) for key in ("Id", "Names", "State", "Labels", "Mounts")}
    is_task = _SERVICE_LABEL in (listed.get("Labels") or {})
    if listed.get("State") == "exited" and listed.get("Mounts") and not is_task:
        details = ask_engine_or_none(f"/containers/{listed['Id']}/json") or {}
        policy = (details.get("HostConfig") or {}).get("RestartPolicy")
        container["HostConfig"] = {"RestartPolicy": policy}
    return container


def _anonymous_volumes(listed: "dict[str, Any]") -> "list[dict[str, Any]]":
    """Return the `AnonymousVolume`s of a task, or the one that a container holds.

    Those of a stopped task matter only if it has written to them.
    """
    labels = listed.get("Labels") or {}
    if CARRY_LABEL in labels:
        return [{**json.loads(labels[CARRY_LABEL]), "is_held": True}]
    if _SERVICE_LABEL not in labels or listed.get("State") not in ("running", "paused", "exited"):
        return []
    is_stopped = listed["State"] == "exited"
    return [
        {
            "service": labels[_SERVICE_LABEL],
            "volume": mount["Name"],
            "target": posixpath.normpath(mount["Destination"]),
            "image_id": listed["ImageID"],
            "is_stopped": is_stopped,
        }
        for mount in listed.get("Mounts") or ()
        if mount.get("Driver") == "local" and _ANONYMOUS_VOLUME.fullmatch(mount.get("Name") or "")
        if not is_stopped or _has_written(listed["Id"], mount["Source"])
    ]


def _has_written(container_id: str, directory: str) -> bool:
    """The test of `search_command` in machine/volumes/new_files.py, which explains it."""
    data_root = os.path.normpath(os.path.join(directory, "../../.."))
    try:
        started = os.stat(os.path.join(data_root, "containers", container_id, "hostname"))
        for parent, _, names in os.walk(directory):
            for name in names:
                if os.lstat(os.path.join(parent, name)).st_ctime_ns > started.st_mtime_ns:
                    return True
    except OSError:
        return os.path.exists(directory)
    return False


def _state_of(path: str) -> str:
    """Return `missing`, `empty` or `files`. A tree of directories without a file is empty."""
    if not os.path.exists(path):
        return "missing"
    if not os.path.isdir(path):
        return "files"
    for count, (parent, directories, names) in enumerate(os.walk(path)):
        has_link = any(os.path.islink(os.path.join(parent, name)) for name in directories)
        if names or has_link or count == _MAX_DIRECTORIES:
            return "files"
    return "empty"


# -- Carrying the data of an anonymous volume into a named one
#
# The Engine removes a task's anonymous volumes together with its container. `hold` prevents that,
# and its container tells the next command about the volume if this one is killed.


def hold(anonymous: "dict[str, Any]") -> None:
    volume = anonymous["volume"]
    if not _holders(volume):
        ask_engine(f"/volumes/{volume}")  # or the container would create an empty one
        mount = {"Type": "volume", "Source": volume, "Target": anonymous["target"]}
        mount["VolumeOptions"] = {"NoCopy": True}
        _create_container(anonymous["image_id"], {CARRY_LABEL: json.dumps(anonymous)}, [mount])


def carry(volume: str, destination: str, labels: "dict[str, str]") -> None:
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


def _holders(volume: str) -> "list[dict[str, Any]]":
    return [each for each in _containers_with(CARRY_LABEL) if volume in each["Labels"][CARRY_LABEL]]


# -- Containers that are never started


def _create_container(image_id: str, labels: "dict[str, str]", mounts: "list[Any]") -> str:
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

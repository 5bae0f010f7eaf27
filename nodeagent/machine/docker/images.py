"""Lists and removes the images of the user's Engine, with the Docker SDK.

An Engine keeps images in a store of its own, or in containerd's. The two describe the same image
differently, and this module hides the differences. The list is cached until the modification time
of one of the store's files changes.
"""

from __future__ import annotations

import contextlib
import http.client
import logging
import os
import re
import time
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from nodeagent.core import error_texts
from nodeagent.core.errors import HostError, NoAnswer, as_host_error
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.json_text import nested_object
from nodeagent.machine.docker.client import EngineSocket
from nodeagent.machine.docker.protocols import ImageStore, StoredImage
from nodeagent.machine.model import JsonObject
from nodeagent.machine.network.api_errors import REQUEST_ERRORS, SHAPE_ERRORS, ApiError

if TYPE_CHECKING:
    from nodeagent.machine.docker.sdk import EngineClient

log = logging.getLogger(__name__)

TIMEOUT_S = 30  # for all requests of one method together
QUIET_S = 10.0  # the Engine lists a container only some time after it has created its directory
REMOVAL_RETRY_S = 600.0  # for an image that the Engine has refused to remove
TASK_LABEL = "com.docker.swarm.task.id"

_PID_FILE = "run/docker.pid"
# Exists while dockerd runs its own containerd: as a child, or in its own process with the feature
# `embedded-containerd` (docs.docker.com/engine/daemon/embedded-containerd).
_OWN_CONTAINERD = "run/docker/containerd/containerd.sock"
_SNAPSHOTTER = ["driver-type", "io.containerd.snapshotter.v1"]  # an entry of `DriverStatus`


@frozen_dataclass
class _Layout:
    """Where a running Engine stores its images."""

    directory: Path
    watched_paths: tuple[Path, ...]  # one is modified when an image, tag or container changes
    is_containerd: bool


class DockerImages:
    """Implements `EngineImages`. `root` is the path of the daemon's `/`, as we see it."""

    def __init__(self, *, socket: Path, root: Path = Path("/")) -> None:
        self._root = root
        self._socket = EngineSocket(socket)
        self._deadline = 0.0  # by the monotonic clock
        self._layout: tuple[object, _Layout] | None = None  # with its cache key
        self._listing: tuple[object, tuple[StoredImage, ...]] | None = None  # likewise
        self._is_pulled: dict[str, bool] = {}  # by the image's id
        self._refused_at: dict[str, float] = {}  # monotonic time, by the image's id

    def store(self, containerd_root: Path, known_ids: Collection[str]) -> ImageStore:
        with self._with_deadline("list the images of"):
            layout = self._current_layout(containerd_root)
            images = self._current_images(layout, known_ids)
        with as_host_error("look at", layout.directory, OSError):
            disk = os.statvfs(layout.directory)
        now = time.monotonic()
        self._refused_at = {
            id_: at for id_, at in self._refused_at.items() if now < at + REMOVAL_RETRY_S
        }
        return ImageStore(
            directory=layout.directory,
            size_bytes=disk.f_blocks * disk.f_frsize,
            free_bytes=disk.f_bavail * disk.f_frsize,
            images=tuple(
                replace(image, is_in_use=True) if image.id in self._refused_at else image
                for image in images
            ),
        )

    def remove(self, image: StoredImage) -> None:
        """Remove extra names first: the Engine refuses to remove by id an image with several."""
        self._listing = None
        with self._with_deadline(f"remove the image {image.name} from"):
            try:
                with self._client() as client:
                    tags, digests = _tags_and_digests(client.inspect_image(image.id))
                if tags != image.tags:
                    return
                for name in _names_to_remove(tags, digests)[1:]:
                    self._remove_name(name)
                self._remove_name(image.id)
            except ApiError as error:
                if re.search(error_texts.NO_SPACE, str(error), re.IGNORECASE):
                    raise  # the Engine has dropped the name, and the next try needs no space
                if error.status != http.client.NOT_FOUND:
                    log.warning("the image %s stays: %s", image.name, error)
                    self._refused_at[image.id] = time.monotonic()

    @contextlib.contextmanager
    def _with_deadline(self, operation: str) -> Iterator[None]:
        """Limit the requests in the block to TIMEOUT_S in total, and convert their errors."""
        self._deadline = time.monotonic() + TIMEOUT_S
        try:
            yield
        except TimeoutError as error:
            raise NoAnswer(operation, "the Docker Engine", TIMEOUT_S) from error
        except (*REQUEST_ERRORS, *SHAPE_ERRORS) as error:
            raise HostError(operation, "the Docker Engine", error) from error

    def _remaining_s(self) -> float:
        """Return the time until the deadline; raises TimeoutError if it has passed."""
        remaining_s = self._deadline - time.monotonic()
        if remaining_s <= 0:
            raise TimeoutError
        return remaining_s

    def _client(
        self, *, newest_api: bool = False
    ) -> contextlib.AbstractContextManager[EngineClient]:
        """Return an SDK client for one request, which has to end before the deadline."""
        return self._socket.client(self._remaining_s(), newest_api=newest_api)

    def _remove_name(self, name: str) -> None:
        try:
            with self._client() as client:
                client.remove_image(name, noprune=True)
        except ApiError as error:
            if error.status != http.client.NOT_FOUND:  # removing one name can remove another
                raise

    def _current_layout(self, containerd_root: Path) -> _Layout:
        """Return the layout; the Engine is queried only once after each of its starts."""
        cache_key = (_mtime(self._root / _PID_FILE), containerd_root)
        if self._layout is None or self._layout[0] != cache_key:
            self._socket.ping(self._remaining_s())
            with self._client() as client:
                info = client.info()
            self._layout = (cache_key, self._find_layout(info, containerd_root))
            self._listing = None
        return self._layout[1]

    def _find_layout(self, info: JsonObject, containerd_root: Path) -> _Layout:
        data_root = self._root / info["DockerRootDir"].lstrip("/")
        containers = data_root / "containers"
        if _SNAPSHOTTER not in (info.get("DriverStatus") or ()):
            names = data_root / "image" / info["Driver"] / "repositories.json"
            return _Layout(data_root, (containers, names), is_containerd=False)
        directory = self._root / str(containerd_root).lstrip("/")
        if (self._root / _OWN_CONTAINERD).exists():
            directory = data_root / "containerd/daemon"
        database = directory / "io.containerd.metadata.v1.bolt/meta.db"
        return _Layout(directory, (containers, database), is_containerd=True)

    def _current_images(
        self, layout: _Layout, known_ids: Collection[str]
    ) -> tuple[StoredImage, ...]:
        """Return the cached list if no watched path has been modified, or else a new one."""
        mtimes = tuple(map(_mtime, layout.watched_paths))
        if self._listing is not None and self._listing[0] == mtimes:
            return self._listing[1]
        is_quiet = abs(time.time() - max(mtimes)) > QUIET_S
        images = self._list_images(layout, known_ids)
        self._listing = (mtimes, images) if is_quiet else None
        return images

    def _list_images(self, layout: _Layout, known_ids: Collection[str]) -> tuple[StoredImage, ...]:
        """List the images first, so that no container that uses one of them is missed."""
        with self._client() as client:
            entries = client.images(all=True)
        with self._client() as client:
            containers = client.containers(all=True)
        held = {container["ImageID"] for container in containers}
        held |= {entry.get("ParentId") for entry in entries}
        task_names: dict[str, set[str]] = {}
        for container in containers:
            if TASK_LABEL in nested_object(container, "Labels"):
                task_names.setdefault(container["ImageID"], set()).add(container["Image"])
        listed = {entry["Id"] for entry in entries}
        self._is_pulled = {id_: self._is_pulled[id_] for id_ in listed & self._is_pulled.keys()}
        images = []
        for entry in entries:
            id_ = entry["Id"]
            tags, digests = _tags_and_digests(entry)
            shows_origin = bool(tags or digests) or layout.is_containerd
            if shows_origin and id_ not in known_ids and id_ not in self._is_pulled:
                # Once for each image, so after a timeout the next call continues with the rest.
                with contextlib.suppress(ApiError), self._client(newest_api=True) as client:
                    details = client.inspect_image(id_)  # only new API versions have `Identity`
                    self._is_pulled[id_] = is_pulled(details, is_containerd=layout.is_containerd)
                    tags, _ = _tags_and_digests(details)  # a pull sets the tag after the digest
            image = StoredImage(
                id=id_,
                tags=tags,
                digests=digests,
                size_bytes=entry["Size"],
                built_at=entry["Created"],
                is_pulled=self._is_pulled.get(id_, False),
                is_in_use=id_ in held,
                task_names=tuple(sorted(task_names.get(id_, ()))),
            )
            images.append(image)
        return tuple(images)


def is_pulled(details: JsonObject, *, is_containerd: bool) -> bool:
    """Whether `GET /images/ID/json` shows that an image came from a registry.

    In the Engine's own store, only a pulled image has a digest, and only a build, an import or a
    manual tag sets `LastTagTime`. In containerd's store, every image has both. There, `Identity`
    shows the origin from API 1.53 on; with older versions, the only sign is a name that contains a
    digest.
    """
    if not is_containerd:
        tagged_at = nested_object(details, "Metadata").get("LastTagTime", "0001")
        return bool(details.get("RepoDigests")) and tagged_at.startswith("0001")
    identity = nested_object(details, "Identity")
    if identity.get("Build"):
        return False
    tags, digests = _tags_and_digests(details)
    return bool(identity.get("Pull")) or bool(digests and not tags)


def _tags_and_digests(entry: JsonObject) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return an image's tags, and its names with a digest.

    containerd's store lists `REPOSITORY:TAG@DIGEST` among the tags, and older Engines list
    `<none>`.
    """
    names = {*(entry.get("RepoTags") or ()), *(entry.get("RepoDigests") or ())}
    real_names = sorted(name for name in names if not name.startswith("<none>"))
    tags = tuple(name for name in real_names if "@" not in name)
    return tags, tuple(name for name in real_names if "@" in name)


def _names_to_remove(tags: Sequence[str], digests: Sequence[str]) -> list[str]:
    """Return the names to remove one by one. Removing its last tag also removes a digest."""
    tagged_repositories = {tag.rpartition(":")[0] for tag in tags}
    others = [name for name in digests if name.partition("@")[0] not in tagged_repositories]
    return [*tags, *others]


def _mtime(path: Path) -> float:
    """Return the modification time of a file or directory; 0 if it does not exist."""
    try:
        return path.stat().st_mtime
    except OSError:
        return 0.0

"""The restic repository that holds the images and directories of the cluster backups.

Each image is one snapshot of its blobs, tagged with its digest. restic stores the layers that
images share only once. The snapshot of a cluster backup has a tag for each image that it needs.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property, partial

from nodeagent.core.errors import HostError, as_host_error
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.image_store.store import CHUNK_BYTES, ClusterImages, DamagedBlob
from nodeagent.machine.process.command_output import start_producer
from nodeagent.machine.volumes.restic import NoRepository, Restic, Snapshot
from nodeagent.shared.backups.storage import MAX_PARALLEL, StoredBackups, image_tags, images_of


@frozen_dataclass
class ImageRepository:
    """Copies images between the repository and a server's store. Its methods raise HostError."""

    restic: Restic
    store: ClusterImages

    def has(self, image: str) -> bool:
        """Whether the repository had an image when this object first listed it."""
        return image in self._snapshot_ids

    def add(self, image: str, cluster: str, now: float) -> None:
        """Store an image, which the caller has leased and checked with `is_intact`."""
        with as_host_error("read", self.store.root, OSError):
            blobs = _blobs_of(self.store, image)
            size = sum(map(self.store.size, blobs))
        first, *others = map(self.store.path, blobs)
        names = [path.name for path in others]
        result, was_read = self.restic.back_up(
            first, cluster, now, image_tags([image]), siblings=names
        )
        if not was_read or result.size != size:  # restic only warns if a file does not exist
            self.restic.forget([result.snapshot_id])
            raise HostError("run", "restic backup", f"it could not read all of {image[:19]}")

    def fetch(self, image: str, lease: str) -> None:
        """Download the blobs that the store lacks of an image which the repository has."""
        store, download = self.store, partial(self._download, self._snapshot_ids[image])
        with (
            as_host_error("restore the image", image[:19], OSError),
            ThreadPoolExecutor(MAX_PARALLEL) as pool,
        ):
            while True:
                store.lease(lease, [image])  # waits for a collection that has not seen a manifest
                missing = [blob for blob in _blobs_of(store, image) if not store.has(blob)]
                if not missing:
                    return
                list(pool.map(download, missing))

    def unneeded(self, read_backups: Callable[[], StoredBackups]) -> list[str]:
        """Return the ids of the snapshots that no cluster backup needs.

        A backup is stored before its images, and they are listed in the opposite order. So the
        images that another cluster with the same keys is storing meanwhile are kept.
        """
        tagged = [each for each in self._snapshots if images_of(each)]
        backups = read_backups()
        if backups.problems or not backups.cluster:  # it is not known what is needed
            return []
        needed = {image for backup in backups.cluster for image in backup.images}
        return [each.id for each in tagged if needed.isdisjoint(images_of(each))]

    @cached_property
    def _snapshots(self) -> Sequence[Snapshot]:
        """Those that can be read, as they were at the first use."""
        try:
            return self.restic.snapshots()[0]
        except NoRepository:
            return ()

    @cached_property
    def _snapshot_ids(self) -> dict[str, str]:
        return {image: each.id for each in self._snapshots for image in images_of(each)}

    def _download(self, snapshot_id: str, blob: str) -> None:
        arguments = ("dump", snapshot_id, f"/{self.store.path(blob).name}")
        output, exit_code = start_producer(partial(self.restic.read_into, arguments))
        try:
            with output:
                self.store.add(blob, iter(partial(output.read, CHUNK_BYTES), b""))
        except DamagedBlob:
            exit_code.result()  # if restic has failed, its error is the cause
            raise
        finally:
            exit_code.exception()  # waits until restic's credentials are removed


def is_intact(store: ClusterImages, image: str) -> bool:
    """Read all of an image. Its damaged blobs are deleted, so that they can be copied again."""
    for blob in _blobs_of(store, image):
        with contextlib.suppress(FileNotFoundError, DamagedBlob):
            for _ in store.read(blob):
                pass
    return store.is_complete(image)


def _blobs_of(store: ClusterImages, image: str) -> list[str]:
    return list(dict.fromkeys([image, *(part.digest for part in store.parts(image))]))

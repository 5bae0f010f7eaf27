"""Copies the images and directories that a cluster backup needs to the storage, and back.

They are stored after the backup itself, which a slow or failing upload must not hold up: an image
can be built again, but a secret cannot. A directory is stored as an image, and is called one here.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import IO

from nodeagent.agent.features.cluster_backups import schedule
from nodeagent.agent.features.images.records import other_servers
from nodeagent.agent.features.volumes.backup import repositories
from nodeagent.agent.features.volumes.cluster_records import ClusterRecords
from nodeagent.core import paths
from nodeagent.core.errors import HostError, RefusedError, as_host_error
from nodeagent.core.quantities import DAY_S
from nodeagent.machine.image_store import peers
from nodeagent.machine.image_store.references import stored_digests
from nodeagent.machine.image_store.store import ClusterImages
from nodeagent.machine.protocols import Clock, Host
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.machine.volumes.restic import Restic
from nodeagent.machine.volumes.restic_process import Call, ResticOutcome
from nodeagent.shared.backups.backup_names import IMAGE_REPOSITORY
from nodeagent.shared.backups.image_repository import ImageRepository, is_intact
from nodeagent.spec.spec import NodeSpec

BACKUP_LEASE = "backup"
RESTORE_LEASE = "restore"  # it is left to expire, since the services may not exist yet
NO_STORAGE = "there is no backup storage"
NOT_STORED = "the backup storage has no copy"
ABSENT = frozenset({NO_STORAGE, NOT_STORED})  # the reasons that another attempt does not change


def images_of_services(services: Iterable[SwarmService]) -> list[str]:
    """Return the images that these services may start tasks with; those with replicas first."""
    current = [each for each in services if not (each.is_retired or each.is_one_off)]
    current.sort(key=lambda each: not (each.is_global or each.replicas))
    images = [image for each in current for image in sorted(stored_digests(each.spec))]
    return list(dict.fromkeys(images))


# -- Storing


def send(spec: NodeSpec, host: Host, file: Path) -> None:
    """Store the images of a backup that is in the storage, and maintain their repository.

    The caller holds the cluster's claim. Raises HostError.
    """
    if _has_successor(spec, host, file):
        return
    opened, records = repositories.open_storage(spec, host), ClusterRecords.read(spec, host)
    backup, last = opened.read_backup(file), records.image_maintenance
    if not (backup.images or last.repository):
        return
    restic, store = opened.repository(IMAGE_REPOSITORY), ClusterImages()
    read_backups = partial(opened.read_cluster, is_complete=False)
    find_expired = partial(ImageRepository(restic, store).unneeded, read_backups)
    repositories.maintain_if_due(host, restic, records.keys.image_maintenance, last, find_expired)
    images = dict.fromkeys([*images_of_services(backup.services.values()), *backup.images])
    repository = ImageRepository(restic, store)
    if new := [image for image in images if not repository.has(image)]:
        repositories.prepare(host, restic)
        with as_host_error("back up the images in", store.root, OSError):
            lost = _store_images(spec, host, repository, new)
        _check_none_is_used(host, lost)


def _has_successor(spec: NodeSpec, host: Host, file: Path) -> bool:
    """Whether a later backup waits to be sent, which a failure with this one would prevent."""
    index, names = schedule.read_index(spec, host), host.files.names(paths.BACKUPS)
    unsent = schedule.backups_to_send(spec, index, names, host.clock.now())
    return file.name in [each.name for each in unsent[:-1]]


def _store_images(
    spec: NodeSpec, host: Host, repository: ImageRepository, images: Sequence[str]
) -> set[str]:
    """Return those of which no server has an intact copy."""
    store, lost = repository.store, set()
    store.lease(BACKUP_LEASE, images)
    try:
        for image in images:
            copy = partial(_copy_from_servers, host, store, BACKUP_LEASE, image)
            if copy() and (is_intact(store, image) or copy()):
                repository.add(image, spec.cluster, host.clock.now())
            else:
                lost.add(image)
    finally:
        store.end_lease(BACKUP_LEASE)
    return lost


def _check_none_is_used(host: Host, lost: set[str]) -> None:
    """An earlier release's image does not count, because nobody could correct that failure."""
    services = host.engine.swarm_services() if lost else ()
    if names := sorted(it.name for it in services if lost.intersection(images_of_services([it]))):
        target = f"the images and directories of {', '.join(names)}"
        raise HostError("back up", target, "no server has sent them", "deploy them again")


# -- Fetching


def obtain(spec: NodeSpec, host: Host, images: Sequence[str]) -> dict[str, str]:
    """Like `fetch`, but it first asks the other servers."""
    store = ClusterImages()
    missing = [it for it in images if not _copy_from_servers(host, store, RESTORE_LEASE, it)]
    return fetch(spec, host, missing)


def fetch(
    spec: NodeSpec,
    host: Host,
    images: Sequence[str],
    *,
    lease: str = RESTORE_LEASE,
    timeout_s: float = DAY_S,
) -> dict[str, str]:
    """Add images from the storage to this server's store, in this order, verified by digest.

    Returns those that are still missing, each with the reason.
    """
    if not (images and spec.backups.volumes.repository):
        return dict.fromkeys(images, NO_STORAGE)
    try:
        restic = repositories.open_storage(spec, host).repository(IMAGE_REPOSITORY)
        repository = ImageRepository(_with_deadline(restic, host.clock, timeout_s), ClusterImages())
        causes = {image: NOT_STORED for image in images if not repository.has(image)}
    except (HostError, RefusedError) as error:
        return dict.fromkeys(images, str(error))
    for image in filter(repository.has, images):
        try:
            repository.fetch(image, lease)
        except HostError as error:
            causes[image] = repositories.describe_error(error)
    return causes


def _with_deadline(restic: Restic, clock: Clock, timeout_s: float) -> Restic:
    deadline = clock.monotonic() + timeout_s

    def run(call: Call, output: IO[bytes]) -> ResticOutcome:
        left_s = min(call.timeout_s, deadline - clock.monotonic())
        outcome = restic.run_process(replace(call, timeout_s=left_s), output)
        if outcome.exit_code is None and clock.monotonic() >= deadline:
            raise HostError("fetch", "the images", f"no end within {timeout_s:g} s")
        return outcome

    return replace(restic, run_process=run)


def _copy_from_servers(host: Host, store: ClusterImages, lease: str, image: str) -> bool:
    """Copy what the store lacks of an image from the other servers; return whether it has all."""
    try:
        peers.copy_image(store, lease, image, other_servers(host))
    except OSError:
        return False
    return True

"""Chooses where the image of Consul or of classic Swarm comes from: archive, server or registry."""

from __future__ import annotations

from nodeagent.agent.converge.changes import (
    Change,
    Fetch,
    FetchFromServers,
    LoadImage,
    PullImage,
    UseArchiveOrPull,
)
from nodeagent.core import paths
from nodeagent.spec.keys import Consul, Swarm


def load_or_fetch_image(
    source: Consul | Swarm, *, has_archive: bool, servers: tuple[str, ...] = ()
) -> Change:
    """Return the next change towards an image that the System Engine lacks.

    With `has_archive`, its archive below paths.IMAGES is loaded; otherwise `fetch_archive_or_pull`
    decides.
    """
    if source.sha256 and has_archive:
        archive = paths.IMAGES / source.sha256
        load = LoadImage(archive, source.image)
        return load if source.archive else UseArchiveOrPull(load, archive, PullImage(source.image))
    return fetch_archive_or_pull(source, servers, PullImage(source.image))


def fetch_archive_or_pull(source: Consul | Swarm, servers: tuple[str, ...], pull: Change) -> Change:
    """Return the change that fetches an image's archive, whose digest the spec gives.

    It comes from the spec's location for it, or from one of these servers. Without either, or
    without a digest, `pull` gets the image from its registry.
    """
    if not source.sha256 or not (source.archive or servers):
        return pull
    archive = paths.IMAGES / source.sha256
    if source.archive:
        return Fetch(source.archive, archive, source.sha256)
    return FetchFromServers(servers, archive, source.sha256, source.image, pull)

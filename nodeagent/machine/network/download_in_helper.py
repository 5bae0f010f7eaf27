"""Runs the downloads of http_download.py and image_pull_extract.py in helper processes."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from pathlib import Path

from nodeagent.core.errors import HostError
from nodeagent.machine.process.helper_process import OutOfProcess, do_nothing

CHUNK_BYTES = 1 << 16


class Downloads:
    """Implements `Web`."""

    def __init__(self) -> None:
        self._fetcher = OutOfProcess("nodeagent.machine.network.http_download", "WebFetcher")

    def fetch(self, location: str, path: Path, sha256: str, alive: Callable[[], None]) -> None:
        self._fetcher.call("fetch", location, path, sha256, do_nothing, alive=alive)

    def digest(self, location: str) -> str:
        if location.startswith("/"):  # a local file needs none of the helper's libraries
            return _file_digest(location)
        return str(self._fetcher.call("digest", location))


def _file_digest(path: str) -> str:
    """Return a local file's SHA-256; raises HostError."""
    digest = hashlib.sha256()
    try:
        with open(path, "rb") as file:
            while chunk := file.read(CHUNK_BYTES):
                digest.update(chunk)
    except OSError as error:
        raise HostError("fetch", path, error) from error
    return digest.hexdigest()


class ImageFiles:
    """Implements `Images`."""

    def __init__(self) -> None:
        self._images = OutOfProcess("nodeagent.machine.docker.image_pull_extract", "ImageArchives")

    def id(self, image: str) -> str:
        return str(self._images.call("id", image))

    def pull(self, image: str, archive: Path, alive: Callable[[], None]) -> None:
        self._images.call("pull", image, archive, do_nothing, alive=alive)

    def unpack_program(self, archive: Path, image: str, path: Path) -> str:
        return str(self._images.call("unpack_program", archive, image, path))

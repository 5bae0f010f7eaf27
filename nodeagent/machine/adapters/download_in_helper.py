"""Runs the downloads of http_download.py and image_pull_extract.py in helper processes."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from nodeagent.machine.adapters.helper_process import OutOfProcess, do_nothing


class Downloads:
    """Implements `Web`."""

    def __init__(self) -> None:
        self._fetcher = OutOfProcess("nodeagent.machine.adapters.http_download", "WebFetcher")

    def fetch(self, location: str, path: Path, sha256: str, alive: Callable[[], None]) -> None:
        self._fetcher.call("fetch", location, path, sha256, do_nothing, alive=alive)

    def digest(self, location: str) -> str:
        return str(self._fetcher.call("digest", location))


class ImageFiles:
    """Implements `Images`."""

    def __init__(self) -> None:
        self._images = OutOfProcess(
            "nodeagent.machine.adapters.image_pull_extract", "ImageArchives"
        )

    def id(self, image: str) -> str:
        return str(self._images.call("id", image))

    def pull(self, image: str, archive: Path, alive: Callable[[], None]) -> None:
        self._images.call("pull", image, archive, do_nothing, alive=alive)

    def unpack_program(self, archive: Path, image: str, path: Path) -> str:
        return str(self._images.call("unpack_program", archive, image, path))

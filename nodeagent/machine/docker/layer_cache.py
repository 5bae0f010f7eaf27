"""Keeps the layers of a stack's latest build on the user's computer, as OCI layouts.

`docker save` reads a whole image to deliver one layer. BuildKit copies only the layers that such a
directory lacks. It is only a cache: what is missing or damaged is taken from `docker save`.
"""

from __future__ import annotations

import contextlib
import hashlib
import re
import shutil
from collections.abc import Collection
from pathlib import Path
from typing import IO

from nodeagent.core import json_text
from nodeagent.core.errors import HostError, UsageError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.docker.saved_layers import CHUNK_BYTES
from nodeagent.machine.image_store import manifests
from nodeagent.machine.protocols import Files
from nodeagent.machine.release.builder import user_cache

_DAMAGE = (OSError, ValueError, KeyError, TypeError)


@frozen_dataclass
class LayerCache:
    """The cache of one stack, which this command has locked. Its methods raise nothing."""

    path: Path

    def prepare(self, service: str, platform: str) -> Path:
        """Return the directory for one image, without what an interrupted build has left."""
        layout = self.path / _file_name(f"{service}-{platform}")
        shutil.rmtree(layout / "ingest", ignore_errors=True)
        with contextlib.suppress(OSError):
            (layout / "index.json").unlink()
        return layout

    def keep_only(self, layouts: Collection[Path | None]) -> dict[str, Path]:
        """Delete all but the images that were just written; return their layers by `diff_id`."""
        layers: dict[str, Path] = {}
        with contextlib.suppress(OSError):
            for layout in list(self.path.iterdir()):
                own = _read_layers(layout) if layout in layouts else {}
                layers |= own
                if not own:
                    shutil.rmtree(layout, ignore_errors=True)
                for blob in set(layout.glob("blobs/sha256/*")).difference(own.values()):
                    blob.unlink()
        return layers


def lock_cache(files: Files, stack: str, until_exit: contextlib.ExitStack) -> LayerCache | None:
    """Return None if another command uses the cache, or if it cannot be written."""
    with contextlib.suppress(HostError, UsageError):
        top = user_cache() / "layers"
        path = top / _file_name(stack)
        for directory in (top, path):
            files.make_private_directory(directory)
        if until_exit.enter_context(files.try_lock(top / f"{path.name}.lock")):
            return LayerCache(path)
    return None


def open_intact(blob: Path, files: contextlib.ExitStack) -> IO[bytes] | None:
    """Open a layer until `files` closes. A damaged one is deleted, so the next build writes it."""
    with contextlib.suppress(OSError):
        file, checksum = files.enter_context(blob.open("rb")), hashlib.sha256()
        while chunk := file.read(CHUNK_BYTES):
            checksum.update(chunk)
        if checksum.hexdigest() == blob.name:
            return file
        blob.unlink()
    return None


def _file_name(text: str) -> str:
    """The digest keeps names apart that differ only in case or punctuation."""
    digest = hashlib.sha256(text.encode()).hexdigest()[:8]
    return f"{re.sub(r'[^A-Za-z0-9_-]', '-', text)[:100]}-{digest}"


def _read_layers(layout: Path) -> dict[str, Path]:
    def blob(digest: str) -> Path:
        return layout / "blobs/sha256" / digest.removeprefix("sha256:")

    try:
        [entry, *_] = json_text.parse((layout / "index.json").read_text("utf-8"))["manifests"]
        _, [config, *layers] = manifests.parse(blob(entry["digest"]).read_bytes())
        diff_ids = manifests.layers_of(blob(config.digest).read_text("utf-8"))
        return {diff_id: blob(it.digest) for diff_id, it in zip(diff_ids, layers, strict=True)}
    except _DAMAGE:
        return {}

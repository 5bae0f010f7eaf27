"""Picks layers out of the stream that `docker save` writes.

| Engine | a layer's file | its content |
|---|---|---|
| before 25 | `ID/layer.tar`, or a link to an equal one | tar |
| classic store | `blobs/sha256/DIFF_ID` | tar |
| containerd's store | `blobs/sha256/DIGEST` | as it was pulled or built: gzip, zstd or tar |

Only a manifest tells which layer a compressed file is, and it may come last. Files are therefore
kept on disk until they are identified.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import re
import tarfile
import tempfile
from collections.abc import Collection, Iterator
from typing import IO, Any

from nodeagent.core.errors import HostError, as_host_error

CHUNK_BYTES = 1 << 20
MAX_DOCUMENT_BYTES = 4 << 20

_BLOB = re.compile(r"blobs/sha256/([0-9a-f]{64})")
_SPOOL_DIRECTORY = "/var/tmp"  # /tmp may be in memory


def spool_directory() -> str | None:
    """Return the directory for large temporary files; None for the usual one."""
    is_usable = "TMPDIR" not in os.environ and os.access(_SPOOL_DIRECTORY, os.W_OK)
    return _SPOOL_DIRECTORY if is_usable else None


def pick_layers(
    archive: IO[bytes],
    wanted: Collection[str],
    others: Collection[str],
    files: contextlib.ExitStack,
) -> dict[str, IO[bytes]]:
    """Return a temporary file, which `files` closes, for each wanted layer that the archive has.

    `wanted` and `others` are the image's `diff_ids`. Raises HostError.
    """
    picker = _Picker(wanted, others, files)
    errors = (tarfile.TarError, OSError, ValueError, KeyError, TypeError)
    with as_host_error("read", "the output of docker save", *errors):
        for name, size in _members(archive):
            picker.take(name, _read(archive, size))
            if len(picker.found) == len(wanted):
                break
    return picker.found


class _Picker:
    def __init__(
        self, wanted: Collection[str], others: Collection[str], files: contextlib.ExitStack
    ) -> None:
        self.found: dict[str, IO[bytes]] = {}
        self._wanted, self._files = wanted, files
        self._layers = {digest: digest for digest in (*wanted, *others)}  # by their file's digest
        self._unknown: dict[str, IO[bytes]] = {}
        self._documents: dict[str, dict[str, Any]] = {}

    def take(self, name: str, chunks: Iterator[bytes]) -> None:
        """Consume a file of the archive."""
        blob = _BLOB.fullmatch(name)
        digest = f"sha256:{blob[1]}" if blob else ""
        is_candidate = blob or name.endswith("/layer.tar")
        if not is_candidate or (digest in self._layers and not self._is_missing(digest)):
            for _ in chunks:
                pass
            return
        file = self._files.enter_context(_spool_file())
        checksum = hashlib.sha256()
        for chunk in chunks:
            file.write(chunk)
            if not blob:
                checksum.update(chunk)
        file.flush()
        digest = digest or f"sha256:{checksum.hexdigest()}"
        if digest not in self._layers and (document := _as_document(file)):
            file.close()
            self._documents[digest] = document
            self._read_manifests()
        else:
            self._unknown[digest] = file
        for known in self._unknown.keys() & self._layers.keys():
            if self._is_missing(known):
                self.found[self._layers[known]] = self._unknown.pop(known)
            else:
                self._unknown.pop(known).close()

    def _is_missing(self, digest: str) -> bool:
        return self._layers[digest] in self._wanted and self._layers[digest] not in self.found

    def _read_manifests(self) -> None:
        for manifest in self._documents.values():
            if "layers" not in manifest:
                continue
            config = self._documents.get(manifest["config"]["digest"], {})
            diff_ids = config.get("rootfs", {}).get("diff_ids") or ()
            for layer, diff_id in zip(manifest["layers"] or (), diff_ids, strict=False):
                self._layers[layer["digest"]] = diff_id


def _spool_file() -> IO[bytes]:
    """It has no name, so a kill leaves nothing behind."""
    return tempfile.TemporaryFile(dir=spool_directory())


def _as_document(file: IO[bytes]) -> dict[str, Any] | None:
    if file.tell() > MAX_DOCUMENT_BYTES:
        return None
    file.seek(0)
    try:
        document = json.load(file)
    except ValueError:
        return None
    return document if isinstance(document, dict) else None


def _members(archive: IO[bytes]) -> Iterator[tuple[str, int]]:
    """Yield the name and size of each file, whose content the caller then reads.

    `tarfile` would copy every byte several times.
    """
    extended_size = None
    while any(header := b"".join(_read(archive, tarfile.BLOCKSIZE))):
        entry = tarfile.TarInfo.frombuf(header, "utf-8", "replace")
        size, extended_size = extended_size or entry.size, None
        if entry.type == tarfile.XHDTYPE:  # before a file of 8 GiB or more
            found = re.search(rb"(?m)^\d+ size=(\d+)$", b"".join(_read(archive, size)))
            extended_size = int(found[1]) if found else None
        else:
            yield entry.name if entry.isreg() else "", size
        archive.read(-size % tarfile.BLOCKSIZE)


def _read(archive: IO[bytes], size: int) -> Iterator[bytes]:
    while size:
        chunk = archive.read(min(size, CHUNK_BYTES))
        if not chunk:
            raise HostError("read", "the output of docker save", "it is incomplete")
        size -= len(chunk)
        yield chunk

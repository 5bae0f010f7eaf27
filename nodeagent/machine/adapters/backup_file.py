"""A backup's file: one line that anybody can read, and a sealed .tar.gz.

    nodeagent backup FORMAT CLUSTER KEY_ID

Behind that line stands a secretstream of libsodium (XChaCha20-Poly1305), in pieces of PIECE_BYTES,
each with the line as its associated data. So no byte can be changed, and no end cut off, unnoticed.
Every later release has to read what is written here: tests/data/backups has files of each format.
"""

from __future__ import annotations

import gzip
import hashlib
import io
import re
import shutil
import tarfile
from collections.abc import Mapping
from pathlib import Path
from typing import IO, Any

from nacl import bindings as sodium
from nacl.exceptions import CryptoError

from nodeagent.errors import RefusedError

FORMAT = 1
PIECE_BYTES = 1 << 16
OWNERS = "files"  # the directory in the archive with what `backups.before` has written
_MAX_LINE_BYTES = 200
_SEAL_BYTES = sodium.crypto_secretstream_xchacha20poly1305_ABYTES
_FINAL = sodium.crypto_secretstream_xchacha20poly1305_TAG_FINAL


def write(
    path: Path, cluster: str, key: bytes, parts: Mapping[str, bytes], owners: Path, spare_bytes: int
) -> None:
    """Write these parts, and the plain files below `owners`.

    Raises OSError, also rather than leave less than `spare_bytes` of the disk.
    """
    line = f"nodeagent backup {FORMAT} {cluster} {_key_id(key)}\n".encode()
    with path.open("wb") as file:
        sealer: Any = _Sealer(file, line, key, spare_bytes)
        with (
            gzip.GzipFile("", "wb", 6, sealer, mtime=0) as packed,
            tarfile.open(fileobj=packed, mode="w|") as archive,
        ):
            for name, content in parts.items():
                _add(archive, name, io.BytesIO(content), len(content))
            for owned in sorted(owners.rglob("*")):
                if owned.is_file():
                    with owned.open("rb") as source:
                        name = f"{OWNERS}/{owned.relative_to(owners)}"
                        _add(archive, name, source, owned.stat().st_size)
        sealer.end()


def read(path: Path, key: bytes, into: Path | None = None) -> tuple[dict[str, bytes], list[str]]:
    """Return the parts, and the names of the owner's files, which are written `into` a directory.

    Raises RefusedError for what is no backup, too new, for another key, or damaged; and OSError.
    """
    parts = {}
    owners_names = []
    with path.open("rb") as file:
        line = file.readline(_MAX_LINE_BYTES)
        _check_line(path, line, key)
        try:
            opener = io.BufferedReader(_Opener(file, line, key))
            with tarfile.open(fileobj=opener, mode="r|gz") as archive:
                for entry in archive:
                    source = archive.extractfile(entry)
                    directory, _, name = entry.name.partition("/")
                    if source is None:
                        continue
                    if directory != OWNERS:
                        parts[entry.name] = source.read()
                        continue
                    owners_names.append(name)
                    if into is not None:
                        _unpack(source, into, name)
            opener.read()  # up to the last seal
        except (CryptoError, EOFError, tarfile.TarError) as error:
            raise RefusedError(f"{path} is damaged or cut off: take another copy of it") from error
    return parts, owners_names


def _check_line(path: Path, line: bytes, key: bytes) -> None:
    head = re.fullmatch(rb"nodeagent backup (\d{1,9}) ([a-z0-9-]+) (\S+).*\n", line)
    if head is None:
        raise RefusedError(f"{path} is no backup of nodeagent's, or damaged: take another file")
    if int(head[1]) > FORMAT:
        raise RefusedError(
            f"{path} has format {int(head[1])}, and this nodeagent reads up to {FORMAT}: use the "
            "release that made it, or a newer one"
        )
    if head[3].decode("latin-1") != _key_id(key):
        raise RefusedError(
            f"{path} is sealed with another key: it needs the secrets.json of cluster "
            f"{head[2].decode()} that made it"
        )


def _key_id(key: bytes) -> str:
    return hashlib.sha256(b"nodeagent backup key " + key).hexdigest()[:16]


def _add(archive: tarfile.TarFile, name: str, source: IO[bytes], size: int) -> None:
    entry = tarfile.TarInfo(name)
    entry.size = size
    entry.mode = 0o600
    archive.addfile(entry, source)


def _unpack(source: IO[bytes], into: Path, name: str) -> None:
    """Write one file, and never over another."""
    if name.startswith("/") or ".." in name.split("/"):  # without security anybody can seal
        raise tarfile.TarError(name)
    path = into / name
    path.parent.mkdir(0o700, parents=True, exist_ok=True)
    path.touch(0o600, exist_ok=False)
    with path.open("wb") as file:
        shutil.copyfileobj(source, file)


class _Sealer:
    """Seals what is written to it."""

    def __init__(self, file: IO[bytes], line: bytes, key: bytes, spare_bytes: int) -> None:
        self._file = file
        self._line = line
        self._spare_bytes = spare_bytes
        self._waiting = bytearray()
        self._state = sodium.crypto_secretstream_xchacha20poly1305_state()
        file.write(line + sodium.crypto_secretstream_xchacha20poly1305_init_push(self._state, key))

    def write(self, data: bytes) -> int:
        self._waiting += data
        while len(self._waiting) > PIECE_BYTES:
            self._seal_piece(0)
        return len(data)

    def end(self) -> None:
        self._seal_piece(_FINAL)

    def _seal_piece(self, tag: int) -> None:
        if shutil.disk_usage(self._file.name).free < self._spare_bytes:
            raise OSError(f"less than {self._spare_bytes >> 20} MiB of its disk would be left")
        piece = bytes(self._waiting[:PIECE_BYTES])
        del self._waiting[:PIECE_BYTES]
        push = sodium.crypto_secretstream_xchacha20poly1305_push
        self._file.write(push(self._state, piece, self._line, tag))


class _Opener(io.RawIOBase):
    """Gives what `_Sealer` was given; raises CryptoError or EOFError where the file is another."""

    def __init__(self, file: IO[bytes], line: bytes, key: bytes) -> None:
        self._file = file
        self._line = line
        self._piece = io.BytesIO()
        self._has_ended = False
        self._state = sodium.crypto_secretstream_xchacha20poly1305_state()
        header = file.read(sodium.crypto_secretstream_xchacha20poly1305_HEADERBYTES)
        sodium.crypto_secretstream_xchacha20poly1305_init_pull(self._state, header, key)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        size = self._piece.readinto(buffer)
        if size or self._has_ended:
            return size
        sealed = self._file.read(PIECE_BYTES + _SEAL_BYTES)
        pull = sodium.crypto_secretstream_xchacha20poly1305_pull
        piece, tag = pull(self._state, sealed, self._line)
        self._piece = io.BytesIO(piece)
        self._has_ended = tag == _FINAL
        return self._piece.readinto(buffer)

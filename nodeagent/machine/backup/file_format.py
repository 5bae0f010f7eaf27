"""Reads and writes backup files: a header line in plain text, and an encrypted .tar.gz.

    nodeagent backup FORMAT CLUSTER KEY_ID

The header is followed by a libsodium secretstream (XChaCha20-Poly1305) in chunks of CHUNK_BYTES,
each with the header as its associated data. So any modification or truncation is detected. Every
later release has to read what is written here: tests/data/backups has files of each format.
"""

from __future__ import annotations

import contextlib
import gzip
import hashlib
import io
import json
import re
import shutil
import tarfile
import zlib
from collections.abc import Mapping
from pathlib import Path
from typing import IO, Any

from nacl import bindings as sodium
from nacl.exceptions import CryptoError

from nodeagent.core.errors import RefusedError
from nodeagent.machine.case_conflicts import NewNames

FORMAT = 1
CHUNK_BYTES = 1 << 16
USER_FILES = "files"  # in the archive: the files that `backups.before` has written
_MAX_HEADER_BYTES = 200
_TAG_BYTES = sodium.crypto_secretstream_xchacha20poly1305_ABYTES
_FINAL = sodium.crypto_secretstream_xchacha20poly1305_TAG_FINAL
_STATE = "state.bin"


def write(
    path: Path,
    cluster: str,
    key: bytes,
    parts: Mapping[str, bytes],
    user_files: Path,
    spare_bytes: int,
) -> None:
    """Write a backup of these parts and of the regular files below `user_files`.

    Raises OSError, including when less than `spare_bytes` of the disk would be left free.
    """
    header = f"nodeagent backup {FORMAT} {cluster} {_key_id(key)}\n".encode()
    with path.open("wb") as file:
        encryptor: Any = _Encryptor(file, header, key, spare_bytes)
        with (
            gzip.GzipFile("", "wb", 6, encryptor, mtime=0) as compressed,
            tarfile.open(fileobj=compressed, mode="w|") as archive,
        ):
            for name, content in parts.items():
                _add_to_archive(archive, name, io.BytesIO(content), len(content))
            for user_file in sorted(user_files.rglob("*")):
                if user_file.is_file():
                    with user_file.open("rb") as source:
                        name = f"{USER_FILES}/{user_file.relative_to(user_files)}"
                        _add_to_archive(archive, name, source, user_file.stat().st_size)
        encryptor.end()


def read(path: Path, key: bytes, into: Path | None = None) -> tuple[dict[str, bytes], list[str]]:
    """Return the parts and the names of the owner's files, which are extracted `into` a directory.

    The names are those of the extracted files, which may differ if the file system ignores case.
    Raises RefusedError if the file is not a backup, is too new, needs another key, or is damaged.
    Raises OSError too.
    """
    parts = {}
    user_file_names = []
    new_names = NewNames()
    with path.open("rb") as file:
        header = file.readline(_MAX_HEADER_BYTES)
        _check_header(path, header, key)
        try:
            decryptor = io.BufferedReader(_Decryptor(file, header, key))
            with tarfile.open(fileobj=decryptor, mode="r|gz") as archive:
                for entry in archive:
                    source = archive.extractfile(entry)
                    directory, _, name = entry.name.partition("/")
                    if source is None:
                        continue
                    if directory != USER_FILES:
                        parts[entry.name] = source.read()
                        continue
                    if into is not None:
                        name = _extract_file(source, into, name, new_names)
                    user_file_names.append(name)
            decryptor.read()  # authenticates the rest, up to the final chunk
        except (CryptoError, EOFError, tarfile.TarError) as error:
            raise RefusedError(
                f"{path} is damaged or truncated", fix="use another copy of it"
            ) from error
    return parts, user_file_names


def _check_header(path: Path, header: bytes, key: bytes) -> None:
    """Raise RefusedError unless the header is that of a backup which we can read with this key."""
    match = re.fullmatch(rb"nodeagent backup (\d{1,9}) ([a-z0-9-]+) (\S+).*\n", header)
    if match is None:
        raise RefusedError(
            f"{path} is not a nodeagent backup, or is damaged", fix="use another file"
        )
    if int(match[1]) > FORMAT:
        raise RefusedError(
            f"{path} has format {int(match[1])}, and this nodeagent reads up to {FORMAT}",
            fix="use the release that made it, or a newer one",
        )
    if match[3].decode("latin-1") != _key_id(key):
        raise RefusedError(
            f"{path} is encrypted with another key",
            fix=f"it needs the secrets.json of cluster {match[2].decode()} that made it",
        )


def _key_id(key: bytes) -> str:
    return hashlib.sha256(b"nodeagent backup key " + key).hexdigest()[:16]


def _add_to_archive(archive: tarfile.TarFile, name: str, source: IO[bytes], size: int) -> None:
    entry = tarfile.TarInfo(name)
    entry.size = size
    entry.mode = 0o600
    archive.addfile(entry, source)


def _extract_file(source: IO[bytes], into: Path, name: str, new_names: NewNames) -> str:
    """Extract one file, and return its name; it never overwrites an existing one."""
    if name.startswith("/") or ".." in name.split("/"):  # with security off, anyone has the key
        raise tarfile.TarError(name)
    (into / name).parent.mkdir(0o700, parents=True, exist_ok=True)
    path = new_names.choose(into / name)
    path.touch(0o600, exist_ok=False)
    with path.open("wb") as file:
        shutil.copyfileobj(source, file)
    return str(path.relative_to(into))


class _Encryptor:
    """A stream that encrypts what is written to it."""

    def __init__(self, file: IO[bytes], header: bytes, key: bytes, spare_bytes: int) -> None:
        self._file = file
        self._header = header
        self._spare_bytes = spare_bytes
        self._buffer = bytearray()
        self._state = sodium.crypto_secretstream_xchacha20poly1305_state()
        file.write(
            header + sodium.crypto_secretstream_xchacha20poly1305_init_push(self._state, key)
        )

    def write(self, data: bytes) -> int:
        self._buffer += data
        while len(self._buffer) > CHUNK_BYTES:
            self._encrypt_chunk(0)
        return len(data)

    def end(self) -> None:
        self._encrypt_chunk(_FINAL)

    def _encrypt_chunk(self, tag: int) -> None:
        if shutil.disk_usage(self._file.name).free < self._spare_bytes:
            raise OSError(f"less than {self._spare_bytes >> 20} MiB of its disk would be left")
        chunk = bytes(self._buffer[:CHUNK_BYTES])
        del self._buffer[:CHUNK_BYTES]
        push = sodium.crypto_secretstream_xchacha20poly1305_push
        self._file.write(push(self._state, chunk, self._header, tag))


class _Decryptor(io.RawIOBase):
    """A stream that decrypts a backup; raises CryptoError or EOFError if that was modified."""

    def __init__(self, file: IO[bytes], header: bytes, key: bytes) -> None:
        self._file = file
        self._header = header
        self._chunk = io.BytesIO()
        self._has_ended = False
        self._state = sodium.crypto_secretstream_xchacha20poly1305_state()
        stream_header = file.read(sodium.crypto_secretstream_xchacha20poly1305_HEADERBYTES)
        sodium.crypto_secretstream_xchacha20poly1305_init_pull(self._state, stream_header, key)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        size = self._chunk.readinto(buffer)
        if size or self._has_ended:
            return size
        encrypted = self._file.read(CHUNK_BYTES + _TAG_BYTES)
        pull = sodium.crypto_secretstream_xchacha20poly1305_pull
        chunk, tag = pull(self._state, encrypted, self._header)
        self._chunk = io.BytesIO(chunk)
        self._has_ended = tag == _FINAL
        return self._chunk.readinto(buffer)


# -- Consul's snapshots


def is_snapshot_whole(snapshot: bytes) -> bool:
    """Whether the files in a Consul snapshot match its SHA256SUMS."""
    files = _files(snapshot)
    sums = files.pop("SHA256SUMS", b"").decode("latin-1").splitlines()
    actual = [f"{hashlib.sha256(content).hexdigest()}  {name}" for name, content in files.items()]
    return _STATE in files and sorted(sums) == sorted(actual)


def snapshot_json_values(snapshot: bytes, prefix: str) -> dict[str, str]:
    """Return the JSON objects that a Consul snapshot stores under a key prefix, by key.

    The state is in MessagePack, where an entry is a map in which `Value` follows `Key`, with only
    numbers and a session's id between them. A string's length takes up to five bytes.
    """
    state = _files(snapshot).get(_STATE, b"")
    key = re.escape(prefix.encode()) + rb"[\w./-]+"
    entry = rb"\xa3Key.{1,3}?(" + key + rb")(?:(?!\xa3Key).){0,120}?\xa5Value.{1,5}?(\{\"[ -~]*)"
    values = {}
    for found in re.finditer(entry, state, re.DOTALL):
        text = found[2].decode()
        with contextlib.suppress(ValueError, RecursionError):
            values[found[1].decode()] = text[: json.JSONDecoder().raw_decode(text)[1]]
    return values


def _files(snapshot: bytes) -> dict[str, bytes]:
    """Return the files in a Consul snapshot, by name; none if it is damaged.

    A snapshot is a gzipped tar file (consul snapshot/archive.go).
    """
    files = {}
    try:
        with tarfile.open(fileobj=io.BytesIO(snapshot), mode="r:gz") as archive:
            for entry in archive:
                source = archive.extractfile(entry)
                files[entry.name] = source.read() if source else b""
    except (tarfile.TarError, EOFError, OSError, zlib.error):
        return {}
    return files

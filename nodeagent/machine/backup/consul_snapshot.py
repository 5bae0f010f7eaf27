"""Looks into a snapshot of Consul, a gzipped tar file (consul snapshot/archive.go)."""

from __future__ import annotations

import contextlib
import hashlib
import io
import json
import re
import tarfile
import zlib

_STATE = "state.bin"


def is_whole(snapshot: bytes) -> bool:
    """Whether its files match its SHA256SUMS."""
    files = _files(snapshot)
    sums = files.pop("SHA256SUMS", b"").decode("latin-1").splitlines()
    actual = [f"{hashlib.sha256(content).hexdigest()}  {name}" for name, content in files.items()]
    return _STATE in files and sorted(sums) == sorted(actual)


def json_values(snapshot: bytes, prefix: str) -> dict[str, str]:
    """Return the values that are JSON objects, by those of its keys that have this prefix.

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
    """Return its files by their names; none if it is damaged."""
    files = {}
    try:
        with tarfile.open(fileobj=io.BytesIO(snapshot), mode="r:gz") as archive:
            for entry in archive:
                source = archive.extractfile(entry)
                files[entry.name] = source.read() if source else b""
    except (tarfile.TarError, EOFError, OSError, zlib.error):
        return {}
    return files

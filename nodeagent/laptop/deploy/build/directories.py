"""Packs the files of a directory as an image, whose layers are plain tar archives.

The digest depends only on names, contents and the executable bit, so every checkout of a commit
has the same one. A file's content is never held in memory.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import stat
import tarfile
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from nodeagent.core.errors import HostError
from nodeagent.core.quantities import MIB
from nodeagent.laptop.deploy.build.local_image import LocalImage, LocalLayer, gzipped
from nodeagent.machine.image_store import manifests
from nodeagent.machine.input_file import open_without_blocking

CHUNK_BYTES = MIB
LAYER_BYTES = MIB  # on average, unless that would make more than MAX_LAYERS
MAX_LAYERS = 512  # roughly; each deployment sends their digests


class Member(NamedTuple):
    """A file, a directory or a symbolic link. Its name is relative to the packed directory."""

    name: str
    kind: bytes = tarfile.REGTYPE
    link: str = ""
    is_executable: bool = False
    size: int = 0
    source: str = ""  # the file with its content
    modified_ns: int = 0

    @classmethod
    def of_file(cls, name: str, source: str, status: os.stat_result) -> Member:
        is_executable = bool(status.st_mode & stat.S_IXUSR)
        return cls(
            name, tarfile.REGTYPE, "", is_executable, status.st_size, source, status.st_mtime_ns
        )


@dataclass
class Packer:
    """Reads each layer once, even if it is in several images."""

    images: dict[str, LocalImage] = field(default_factory=dict)  # by their digests
    _layers: dict[tuple[Member, ...], LocalLayer] = field(default_factory=dict)

    def pack(self, members: Iterable[Member]) -> str:
        """Add an image and return its digest; raises HostError. Each parent must be a member."""
        in_order = sorted(members, key=lambda each: os.fsencode(each.name).split(b"/"))
        layers = {layer.digest: layer for layer in map(self._layer, _split(in_order))}
        rootfs = {"type": "layers", "diff_ids": list(layers)}
        config = manifests.encode({"architecture": "unknown", "os": "linux", "rootfs": rootfs})
        configs = [config.decode()]

        def open_layers(digests: Collection[str]) -> contextlib.nullcontext[list[LocalLayer]]:
            return contextlib.nullcontext([layers[each] for each in layers if each in digests])

        blobs = manifests.assemble(configs, lambda each: layers[each].size)
        digest = manifests.digest_of(blobs[-1])
        self.images[digest] = LocalImage(configs, open_layers)
        return digest

    def _layer(self, members: tuple[Member, ...]) -> LocalLayer:
        if members not in self._layers:
            checksum, size = hashlib.sha256(), 0
            for chunk in _archive(members):
                checksum.update(chunk)
                size += len(chunk)
            digest = f"sha256:{checksum.hexdigest()}"
            self._layers[members] = LocalLayer(digest, size, partial(_send, members, digest))
        return self._layers[members]


def read_chunks(member: Member) -> Iterator[bytes]:
    """Yield a file's content; raises HostError if it has changed since it was listed."""
    if not member.size:
        return
    remaining = member.size
    try:
        with open_without_blocking(member.source) as file:
            while remaining and (chunk := file.read(min(remaining, CHUNK_BYTES))):
                remaining -= len(chunk)
                yield chunk
            status = os.fstat(file.fileno())
    except OSError as error:
        cause = f"{os.path.relpath(member.source)} cannot be read: {error.strerror}"
        raise HostError("send", "the project's files", cause) from error
    if remaining or (status.st_size, status.st_mtime_ns) != (member.size, member.modified_ns):
        raise _changed(os.path.relpath(member.source))


def _changed(subject: str) -> HostError:
    cause = f"{subject} has changed during the deployment; deploy again when nothing writes to it"
    return HostError("send", "the project's files", cause)


def _split(members: Sequence[Member]) -> Iterator[tuple[Member, ...]]:
    """Yield at least one layer. A large file has its own.

    Whether a layer ends after a file depends only on that file's name and size, so a change
    leaves the other layers as they are.
    """
    average, total = LAYER_BYTES, sum(map(_weight, members))
    while total > average * MAX_LAYERS:
        average *= 4
    layer: list[Member] = []
    for member in members:
        if layer and _weight(member) >= average:
            yield tuple(layer)
            layer = []
        layer.append(member)
        lot = int.from_bytes(hashlib.sha256(os.fsencode(member.name)).digest()[:8], "big")
        if lot % average < _weight(member):
            yield tuple(layer)
            layer = []
    if layer or not members:
        yield tuple(layer)


def _weight(member: Member) -> int:
    return member.size + tarfile.BLOCKSIZE


def _archive(members: Sequence[Member]) -> Iterator[bytes]:
    for member in members:
        header = tarfile.TarInfo(_as_utf8(member.name))
        header.type, header.size, header.linkname = member.kind, member.size, _as_utf8(member.link)
        header.mode = 0o644 if header.isfile() and not member.is_executable else 0o755
        yield header.tobuf(tarfile.GNU_FORMAT, "utf-8", "surrogateescape")
        yield from read_chunks(member)
        yield bytes(-member.size % tarfile.BLOCKSIZE)
    yield bytes(2 * tarfile.BLOCKSIZE)


def _as_utf8(name: str) -> str:
    """Keep a name's bytes in any locale."""
    return os.fsencode(name).decode("utf-8", "surrogateescape")


def _send(members: Sequence[Member], digest: str) -> Iterator[bytes]:
    """A file can change and keep its size and time, so the digest is compared too."""

    def checked() -> Iterator[bytes]:
        checksum = hashlib.sha256()
        for chunk in _archive(members):
            checksum.update(chunk)
            yield chunk
        if f"sha256:{checksum.hexdigest()}" != digest:
            common = os.path.commonpath([each.source for each in members if each.source])
            raise _changed(os.path.relpath(common))

    return gzipped(checked())

"""A server's images on its disk: an OCI layout, and the leases of the commands that add to it.

A blob gets its name only when it is complete, verified and synced, so a kill leaves no wrong one.
Only `collect` deletes intact blobs. A command protects the blobs that no service needs yet with a
lease, which it takes before it looks for them. All methods raise OSError.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import hashlib
import io
import os
import shutil
import tempfile
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from pathlib import Path
from typing import IO, Any

from nodeagent.core import paths
from nodeagent.machine.image_store import manifests
from nodeagent.machine.image_store.manifests import Descriptor
from nodeagent.machine.image_store.references import DIGEST

CHUNK_BYTES = 1 << 20
LEASE_S = 6 * 3600.0  # of a command that has failed, only planned, or was killed
#: The store leaves this share of its disk free, within these bounds, for databases and the Swarm.
FREE_SHARE, MIN_FREE_BYTES, MAX_FREE_BYTES = 0.1, 512 << 20, 5 << 30


class DamagedBlob(OSError):
    def __init__(self, digest: str) -> None:
        super().__init__(f"the content of {digest[:19]} does not match its digest")


def room_in(directory: Path) -> int:
    """Return the number of bytes that images may still take on a directory's disk."""
    usage = shutil.disk_usage(directory)
    reserve = min(max(int(usage.total * FREE_SHARE), MIN_FREE_BYTES), MAX_FREE_BYTES)
    return max(usage.free - reserve, 0)


def verified(digest: str, chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the chunks. Raises DamagedBlob instead of yielding the last one if they are wrong."""
    hashed, held_back = hashlib.sha256(), b""
    for chunk in filter(None, chunks):
        hashed.update(chunk)
        if held_back:
            yield held_back
        held_back = chunk
    if f"sha256:{hashed.hexdigest()}" != digest:
        raise DamagedBlob(digest)
    yield held_back


class ClusterImages:
    def __init__(self, root: Path | None = None) -> None:
        self.root = root or paths.IMAGE_STORE
        self._blobs = self.root / "blobs" / "sha256"
        self._leases = self.root / "leases"
        self._incoming = self.root / "incoming"

    # -- Reading

    def path(self, digest: str) -> Path:
        if not DIGEST.fullmatch(digest):
            raise OSError(errno.EINVAL, "not a digest")
        return self._blobs / digest.removeprefix("sha256:")

    def has(self, digest: str) -> bool:
        return self.path(digest).is_file()

    def size(self, digest: str) -> int:
        return self.path(digest).stat().st_size

    def digests(self) -> set[str]:
        """Return those of all blobs."""
        named = {f"sha256:{path.name}" for path in self._blobs.glob("*")}
        return set(filter(DIGEST.fullmatch, named))

    def read(self, digest: str, chunk_bytes: int = CHUNK_BYTES) -> Iterator[bytes]:
        """Yield a blob as `verified` does. A damaged one is deleted, to be fetched again."""
        path = self.path(digest)
        with path.open("rb") as file:
            try:
                yield from verified(digest, iter(lambda: file.read(chunk_bytes), b""))
            except OSError as error:
                if isinstance(error, DamagedBlob) or error.errno == errno.EIO:
                    path.unlink(missing_ok=True)
                raise

    def manifest(self, digest: str) -> tuple[str, list[Descriptor]] | None:
        """Return what `manifests.parse` does; None if the store has no such manifest or index."""
        with contextlib.suppress(FileNotFoundError, DamagedBlob, ValueError):
            if self.size(digest) <= manifests.MAX_MANIFEST_BYTES:
                return manifests.parse(b"".join(self.read(digest)))
        return None

    def parts(self, image: str) -> list[Descriptor]:
        """Return the blobs that an image refers to, as far as the store has its manifests."""
        media_type, direct = self.manifest(image) or ("", [])
        nested = direct if media_type == manifests.INDEX else []
        return [*direct, *(part for each in nested for part in self.parts(each.digest))]

    def is_complete(self, image: str) -> bool:
        parts = self.parts(image)
        return bool(parts) and all(self.has(part.digest) for part in parts)

    def room(self) -> int:
        self._create()
        return room_in(self.root)

    # -- Adding

    def lease(self, name: str, digests: Iterable[str]) -> None:
        """Keep these blobs and their parts until `end_lease`, or for LEASE_S."""
        with self._locked(), (self._leases / name).open("a", encoding="ascii") as file:
            file.write("".join(f"{digest}\n" for digest in digests))

    def end_lease(self, name: str) -> None:
        (self._leases / name).unlink(missing_ok=True)

    def add(self, digest: str, chunks: Iterable[bytes]) -> None:
        """Store a blob; raises DamagedBlob, or ENOSPC before the disk's reserve is touched."""
        with self._new_file(self.path(digest)) as file:
            for chunk in verified(digest, chunks):
                if len(chunk) > room_in(self.root):
                    raise OSError(errno.ENOSPC, f"the disk of {self.root} is nearly full")
                file.write(chunk)

    # -- Collecting

    def collect(self, list_needed: Callable[[], Collection[str]]) -> None:
        """Delete the blobs that neither a lease nor one of the listed images needs.

        A command ends its lease as soon as a release refers to its images. So the listing is made
        after the leases are read, while no new lease can be taken. If it raises, all stay.
        """
        with self._locked():
            leased = self._leased()
            images = list_needed()
            needed = {*images, *leased}
            needed |= {part.digest for each in needed for part in self.parts(each)}
            for digest in self.digests() - needed:
                self.path(digest).unlink(missing_ok=True)
            for path in filter(is_expired, list(self._leases.iterdir())):
                path.unlink(missing_ok=True)
            for path in self._incoming.iterdir():
                _remove_if_abandoned(path)
            self._write_index(images)

    def _leased(self) -> set[str]:
        digests = set()
        for path in self._leases.glob("*"):
            with contextlib.suppress(FileNotFoundError):
                if not is_expired(path):
                    digests.update(DIGEST.findall(path.read_text("ascii", "replace")))
        return digests

    def _write_index(self, images: Collection[str]) -> None:
        """The index is for other programs that read an OCI layout."""
        entries = []
        for image in sorted(images):
            if found := self.manifest(image):
                entries.append(Descriptor(found[0], image, self.size(image)).as_json())
        for name, content in (
            ("oci-layout", {"imageLayoutVersion": "1.0.0"}),
            ("index.json", {"schemaVersion": 2, "manifests": entries}),
        ):
            with self._new_file(self.root / name, is_locked=True) as file:
                file.write(manifests.encode(content))

    # -- Files

    def _create(self) -> None:
        self.root.mkdir(0o700, parents=True, exist_ok=True)
        for directory in (self._blobs, self._leases, self._incoming):
            directory.mkdir(parents=True, exist_ok=True)

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        self._create()
        with (self.root / "lock").open("ab") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            yield

    @contextlib.contextmanager
    def _new_file(self, path: Path, *, is_locked: bool = False) -> Iterator[IO[bytes]]:
        """The file's own lock tells `collect` that it is still being written."""
        with contextlib.ExitStack() as stack:
            with contextlib.nullcontext() if is_locked else self._locked():
                descriptor, name = tempfile.mkstemp(dir=self._incoming)
                file = stack.enter_context(open(descriptor, "wb"))
                stack.callback(Path(name).unlink, missing_ok=True)
                fcntl.flock(file, fcntl.LOCK_EX)
            yield file
            file.flush()
            os.fsync(file)
            os.replace(name, path)
            directory = os.open(path.parent, os.O_RDONLY)
            stack.callback(os.close, directory)
            os.fsync(directory)


def is_expired(path: Path) -> bool:
    """Whether the lease in this file is over, or was never taken."""
    try:
        return abs(time.time() - path.stat().st_mtime) > LEASE_S
    except FileNotFoundError:
        return True


def _remove_if_abandoned(path: Path) -> None:
    with contextlib.suppress(BlockingIOError, FileNotFoundError), path.open("rb") as file:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        path.unlink()


def as_file(chunks: Iterator[bytes]) -> IO[bytes]:
    """Return a file that ends with the chunks, or at an empty one."""
    return io.BufferedReader(_ChunkReader(chunks))


class _ChunkReader(io.RawIOBase):
    def __init__(self, chunks: Iterator[bytes]) -> None:
        self._chunks, self._rest = chunks, memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        self._rest = self._rest or memoryview(next(self._chunks, b""))
        size = min(len(buffer), len(self._rest))
        buffer[:size], self._rest = self._rest[:size], self._rest[size:]
        return size

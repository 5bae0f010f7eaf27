"""Unpacks stored directories on a node, where services mount them, and removes them again.

A stored directory is an image whose layers contain only files, directories and symbolic links. It
gets its name only when it is complete, verified and synced, and loses it before it is removed. So a
task never starts on a part of one. All functions raise OSError.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import shutil
import stat
import tarfile
from collections.abc import Callable, Collection, Iterator, Sequence
from pathlib import Path
from typing import IO

from nodeagent.core import paths
from nodeagent.machine.image_store import manifests, peers
from nodeagent.machine.image_store.references import DIGEST, directory_digest, directory_path
from nodeagent.machine.image_store.store import (
    CHUNK_BYTES,
    ClusterImages,
    as_file,
    is_expired,
    room_in,
)
from nodeagent.machine.linux import system_calls

THIS_NODE = "this node"  # in place of a server's address: its own store
MAX_DEPTH = 256  # Python 3.10 removes a tree by recursion, and could never remove a deeper one
DIRECTORY_MODE = 0o755  # unless a layer has an entry for the directory


def unpack_directories(digests: Sequence[str], servers: Sequence[str]) -> None:
    """Unpack those that this node lacks, from its own store or the servers at these addresses.

    Each is leased, so that it stays until a service refers to it.
    """
    for digest in digests:
        if not DIGEST.fullmatch(digest):
            raise OSError(errno.EINVAL, "not a digest")
        with _locked() as scratch:
            if not is_unpacked(digest):
                _unpack_from_any(digest, servers, scratch)
            _lease(digest).touch()


def is_unpacked(digest: str) -> bool:
    return os.path.isdir(directory_path(digest))


def remove_directories(
    needed: Collection[str], list_mounted: Callable[[], Collection[str]]
) -> None:
    """Remove the directories that no service needs, no container mounts, and no lease protects.

    A lease ends when a service needs the directory, so that old releases do not pile up.
    """
    with _locked() as scratch:
        for digest in needed:
            _lease(digest).unlink(missing_ok=True)
        present = {directory_digest(str(path)) for path in scratch.parent.iterdir()} - {""}
        unneeded = {each for each in present.difference(needed) if is_expired(_lease(each))}
        for digest in unneeded.difference(list_mounted() if unneeded else ()):
            _lease(digest).unlink(missing_ok=True)
            os.rename(directory_path(digest), scratch)
            _sync(scratch.parent, os.fsync)
            shutil.rmtree(scratch)


def _lease(digest: str) -> Path:
    return Path(f"{directory_path(digest)}.lease")


@contextlib.contextmanager
def _locked() -> Iterator[Path]:
    """Yield a free path for a directory that is not whole."""
    root = paths.RELEASE_DIRECTORIES
    root.mkdir(0o700, parents=True, exist_ok=True)
    root.chmod(0o700)  # the files have the modes that their containers need
    with (root / "lock").open("ab") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        _remove(root / "partial")  # a killed process has left it
        yield root / "partial"


def _unpack_from_any(digest: str, servers: Sequence[str], scratch: Path) -> None:
    """A layer is known to be damaged only at its end, so each source starts from nothing."""
    causes = []
    for source in [THIS_NODE, *servers] if ClusterImages().has(digest) else servers:
        try:
            _unpack(digest, source, scratch)
            _sync(scratch, system_calls.syncfs)  # an fsync for each file would take minutes
            os.rename(scratch, directory_path(digest))
            _sync(scratch.parent, os.fsync)
            return
        except (OSError, ValueError, OverflowError, RecursionError, tarfile.TarError) as error:
            if isinstance(error, OSError) and error.errno == errno.ENOSPC:
                raise
            causes.append(f"from {source}: {error}")
        finally:
            _remove(scratch)
    cause = "; ".join(causes) or "no server is known"
    raise OSError(f"cannot unpack the directory {digest[:19]}: {cause}")


def _unpack(digest: str, source: str, root: Path) -> None:
    with _open_blob(digest, source) as blob:
        content = blob.read(manifests.MAX_MANIFEST_BYTES)
    media_type, parts = manifests.parse(content)
    if media_type != manifests.MANIFEST or manifests.digest_of(content) != digest:
        raise ValueError("it is not a directory's manifest")
    layers = parts[1:]
    _require_room(root, sum(layer.size for layer in layers))
    _make_directory(root)
    for layer in layers:
        with _open_blob(layer.digest, source) as blob:
            with tarfile.open(fileobj=blob, mode="r|") as archive:
                for member in archive:
                    _extract(archive, member, root)
            while blob.read(CHUNK_BYTES):  # the digest is checked at the end
                pass


def _extract(archive: tarfile.TarFile, member: tarfile.TarInfo, root: Path) -> None:
    """Python 3.10's own extraction writes outside `root`, and creates devices and setuid files.

    A file gets the current time. Layers have a fixed one, with which a web server would answer
    "not modified" for a changed file.
    """
    _require_room(root, member.size)
    path = _path_of(member, root)
    mode = member.mode & 0o777
    if member.isdir():
        if not _is_directory(path):
            _remove(path)
            path.mkdir()
        path.chmod(mode | stat.S_IRWXU)
    elif member.issym():
        _remove(path)
        path.symlink_to(member.linkname)
    elif member.isreg() and (content := archive.extractfile(member)):
        _remove(path)
        with path.open("xb") as file:
            while chunk := content.read(CHUNK_BYTES):
                _require_room(root, len(chunk))
                file.write(chunk)
        path.chmod(mode)
    else:
        raise ValueError(f"{member.name!r} is not a file, a directory or a symbolic link")


def _path_of(member: tarfile.TarInfo, root: Path) -> Path:
    """Return a member's path, whose parents exist and are not links."""
    names = [name for name in member.name.split("/") if name not in ("", ".")]
    if member.name.startswith("/") or ".." in names or not (names or member.isdir()):
        raise ValueError(f"{member.name!r} is outside the directory")
    if len(names) > MAX_DEPTH:
        raise ValueError(f"a path has more than {MAX_DEPTH} levels")
    parent = root
    for name in names[:-1]:
        parent /= name
        if not _is_directory(parent):
            _make_directory(parent)  # fails if a link or a file has that name
    return root.joinpath(*names)


def _require_room(root: Path, size: int) -> None:
    if size >= room_in(root.parent):
        raise OSError(errno.ENOSPC, f"the disk of {root.parent} is nearly full")


def _make_directory(path: Path) -> None:
    path.mkdir()
    path.chmod(DIRECTORY_MODE)  # whatever the umask is


def _is_directory(path: Path) -> bool:
    return not path.is_symlink() and path.is_dir()


def _remove(path: Path) -> None:
    if _is_directory(path):
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


def _sync(directory: Path, sync: Callable[[int], None]) -> None:
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        sync(descriptor)
    finally:
        os.close(descriptor)


@contextlib.contextmanager
def _open_blob(digest: str, source: str) -> Iterator[IO[bytes]]:
    if source == THIS_NODE:
        yield as_file(ClusterImages().read(digest))
    else:
        with peers.open_blob(digest, source) as (_, chunks):
            yield as_file(chunks)

"""Inspects the directories of volumes, copies them with rsync, and swaps them atomically.

A container can put symbolic links anywhere in its volume, so links are never followed. All
functions also accept a single file in place of a directory, and raise HostError.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import re
import stat
import struct
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from nodeagent.core.errors import CommandFailed, HostError
from nodeagent.core.quantities import DAY_S
from nodeagent.machine.process.subprocesses import run, run_to_end

# Owners by number, hard links, ACLs, extended attributes and holes are kept; times are compared in
# nanoseconds.
_RSYNC = ("rsync", "-aHAXS", "--numeric-ids", "--delete", "--modify-window=-1")
_FILES_VANISHED = 24  # rsync's exit code
_AT_FDCWD, _RENAME_EXCHANGE = -100, 2  # renameat2(2)
_STATX_BTIME, _STATX_BYTES, _BTIME_OFFSET = 0x800, 256, 80  # statx(2)
_MAX_LINKS = 40  # path_resolution(7)
_BLOCK_BYTES = 512  # the unit of `st_blocks`


class ChangedFile(NamedTuple):
    """A file or a directory as it was found. Any further change makes it compare unequal."""

    path: str
    changed_at_ns: int
    size: int  # in bytes on the disk


def changes_since(top: Path, since: float) -> frozenset[ChangedFile]:
    """Return the files written, created or renamed since a time.

    A removal appears as a change of its directory. This uses the inode's ctime, which no program
    can set.
    """
    return frozenset(
        ChangedFile(path, status.st_ctime_ns, status.st_blocks * _BLOCK_BYTES)
        for path, status in _walk(top)
        if status.st_ctime >= since
    )


def mark_as_changed(files: Iterable[ChangedFile]) -> None:
    """Update the ctime of these files, and nothing else, so that restic reads them again."""
    for file in files:
        with _as_host_error("touch", Path(file.path)):
            status = os.lstat(file.path)
            os.utime(file.path, ns=(status.st_atime_ns, status.st_mtime_ns), follow_symlinks=False)


def size(top: Path) -> int:
    """Return the disk usage of a directory in bytes."""
    return sum(status.st_blocks * _BLOCK_BYTES for _, status in _walk(top))


def content_size(top: Path) -> int:
    """Return the size of a directory's files in bytes, not counting holes."""
    files = (status for _, status in _walk(top) if stat.S_ISREG(status.st_mode))
    return sum(min(status.st_size, status.st_blocks * _BLOCK_BYTES) for status in files)


def created(path: Path) -> str:
    """Return a directory's creation time, in seconds since 1970. A rename does not change it.

    The inode number would not identify a directory, because a new directory reuses the number of a
    removed one. It is used, as `0.NUMBER`, only if the file system records no creation time.
    """
    status = ctypes.create_string_buffer(_STATX_BYTES)
    if ctypes.CDLL(None, use_errno=True).statx(_AT_FDCWD, bytes(path), 0, _STATX_BTIME, status):
        raise HostError("read", path, os.strerror(ctypes.get_errno()))
    if not struct.unpack_from("I", status)[0] & _STATX_BTIME:
        return f"0.{inode(path)}"
    seconds, nanoseconds = struct.unpack_from("qI", status, _BTIME_OFFSET)
    return f"{seconds}.{nanoseconds:09}"


def _walk(top: Path) -> Iterator[tuple[str, os.stat_result]]:
    with _as_host_error("read", top):
        status = top.lstat()
        yield str(top), status
        pending = [str(top)] if stat.S_ISDIR(status.st_mode) else []
        while pending:
            is_gone = contextlib.suppress(FileNotFoundError, NotADirectoryError)
            with is_gone, os.scandir(pending.pop()) as entries:
                for entry in entries:
                    with is_gone:
                        yield entry.path, entry.stat(follow_symlinks=False)
                    if entry.is_dir(follow_symlinks=False):
                        pending.append(entry.path)


def flush(path: Path) -> None:
    """Write the dirty pages of a file system to its disk.

    A write through mmap(2) updates a file's times only if it is the first one to a clean page. So
    `changes_since` finds all writes only if this was called after its time.
    """
    run("sync", "--file-system", "--", str(path), timeout_s=DAY_S)


def copy(source: Path, into: Path, stale: Iterable[ChangedFile], timeout_s: float) -> None:
    """Bring the copy of `source` in the directory `into` up to date.

    `stale` files are copied even if their size and time are those of their copies.
    """
    with _as_host_error("copy", source):
        into.mkdir(mode=0o700, parents=True, exist_ok=True)
        into = into.resolve()
        for changed in stale:
            file = into / Path(changed.path).relative_to(source.parent)
            if os.path.realpath(file) == str(file) and file.is_file():
                file.unlink()
    result = run_to_end("rsync", [*_RSYNC, "--", str(source), f"{into}/"], timeout_s)
    if result.returncode not in (0, _FILES_VANISHED):
        raise CommandFailed("rsync", result.returncode, result.stderr.partition("\n")[0])


def resolve(path: Path) -> Path:
    """Resolve a path's symbolic links, as Docker does for the source of a bind mount."""
    return Path(os.path.realpath(path))


def links_on_the_way(path: Path) -> list[str]:
    """Return the symbolic links through which a path leads, each by its path without links."""
    links: list[str] = []
    reached, rest = Path("/"), list(path.parts[1:])
    while rest and len(links) < _MAX_LINKS:
        part = rest.pop(0)
        following = reached.parent if part == ".." else reached / part
        if os.path.islink(following):
            links.append(str(following))
            rest[:0] = Path(os.readlink(following)).parts
        else:
            reached = following
    return links


def parents_of(path: Path) -> tuple[str, ...]:
    """Return `UID:GID:MODE` for each directory above a path, the nearest first."""
    with contextlib.suppress(OSError):  # it was inside a directory that has been set aside
        found = map(os.stat, list(path.parents)[:-1])
        return tuple(f"{it.st_uid}:{it.st_gid}:{stat.S_IMODE(it.st_mode):o}" for it in found)
    return ()


def make_parents(path: Path, described: Sequence[str]) -> None:
    """Create the missing directories above a path, as `parents_of` has described them."""
    for parent, text in reversed(list(zip(path.parents, described, strict=False))):
        fields = re.fullmatch(r"([0-9]{1,9}):([0-9]{1,9}):([0-7]{1,4})", text)
        if fields and not os.path.lexists(parent) and parent.parent.is_dir():
            with _as_host_error("make the directory", parent):
                new = parent.with_name(f"{parent.name}.nodeagent-new")  # a kill leaves only this
                new.mkdir(exist_ok=True)
                os.chown(new, int(fields[1]), int(fields[2]), follow_symlinks=False)
                new.chmod(int(fields[3], 8))
                new.rename(parent)


def is_mount_point(path: Path) -> bool:
    return os.path.ismount(path)


def is_plain(path: Path) -> bool:
    """Whether a path is a directory or a regular file, and not a symbolic link."""
    return not path.is_symlink() and (path.is_dir() or path.is_file())


def is_special(path: Path) -> bool:
    """Whether a path leads to something other than a directory or a regular file."""
    return os.path.exists(path) and not (os.path.isdir(path) or os.path.isfile(path))


def is_empty(path: Path) -> bool:
    """Whether a path is an empty directory."""
    with _as_host_error("read", path):
        return path.is_dir() and not os.listdir(path)


def inode(path: Path) -> int:
    """Return a path's inode number, which a rename does not change; 0 if it does not exist."""
    with _as_host_error("read", path), contextlib.suppress(FileNotFoundError):
        return path.lstat().st_ino
    return 0


def exchange(new: Path, target: Path) -> None:
    """Swap two paths atomically and durably; if `target` does not exist, only rename `new`."""
    with _as_host_error("exchange", target):
        if os.path.lexists(target):
            renameat2 = ctypes.CDLL(None, use_errno=True).renameat2
            if renameat2(_AT_FDCWD, bytes(new), _AT_FDCWD, bytes(target), _RENAME_EXCHANGE):
                raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
        else:
            new.rename(target)
    flush(target.parent)


@contextlib.contextmanager
def _as_host_error(operation: str, path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise HostError(operation, path, error.strerror or error) from error

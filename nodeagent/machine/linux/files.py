"""Reads local files, and writes them atomically and durably.

A node can be killed, reset or lose power at any instant, and continues from its files. So nothing
is written in place. New content is written under a temporary name in the target's directory, synced
to the disk, and renamed over the target; then the directory is synced, or the rename itself could
be lost. `replacing` does that for all code that writes a file, including downloads.

A run that is killed leaves its temporary file behind. The name is always the same for one target,
and the next run begins by removing it.

The protocol `Files` in machine/protocols.py documents the methods. Errors of the operating
system are raised as HostError.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import io
import os
import shutil
import stat
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from nodeagent.core.errors import HostError, ModesIgnored
from nodeagent.core.file_limits import MAX_BYTES

if TYPE_CHECKING:  # the command `status` imports this module, and has to start quickly
    from threading import Event

    from nodeagent.machine.model import FileStatus, ResolvedPath

STATUS_TIMEOUT_S = 2
TEMPORARY_FILES = ".*.nodeagent-new"  # with the name of the file to replace for `*`
STOP_CHECK_MS = 60_000

_being_resolved: set[Path] = set()


class LocalFiles:
    """The machine's file system. Missing directories are created.

    Text is UTF-8. Invalid bytes are preserved with `surrogateescape`, because the files of other
    programs are read and written back too.
    """

    def read(self, path: Path) -> str | None:
        with _as_host_error("read", path):
            try:
                # Read as bytes: text mode would turn CR LF into LF, and so change the saved copy of
                # a user's file.
                with path.open("rb") as file:
                    data = file.read(io.DEFAULT_BUFFER_SIZE)  # enough for most files
                    data += file.read(MAX_BYTES) if file.peek(1) else b""
            except FileNotFoundError:
                return None
        if len(data) > MAX_BYTES:
            hint = "check that this is the right file"
            raise HostError("read", path, f"it has more than {MAX_BYTES} bytes", hint)
        return data.decode("utf-8", "surrogateescape")

    def exists(self, path: Path) -> bool:
        with _as_host_error("inspect", path):
            return path.exists()

    def is_private(self, path: Path) -> bool:
        with _as_host_error("inspect", path):
            try:
                file = path.stat()
            except (FileNotFoundError, NotADirectoryError):
                return False
        trusted_owners = {0, os.geteuid()}
        sudo_uid = os.environ.get("SUDO_UID", "")
        if sudo_uid.isdecimal():
            trusted_owners.add(int(sudo_uid))  # the user who ran sudo may pass their own file
        if file.st_uid not in trusted_owners:
            return False
        is_pipe = stat.S_ISFIFO(file.st_mode)  # as a shell's <(…)
        if not stat.S_ISREG(file.st_mode) and not is_pipe:
            return False
        if is_pipe and file.st_nlink == 0:  # without a name, nobody else can open it
            return True
        return file.st_mode & 0o077 == 0

    def ignores_modes(self, path: Path) -> bool:
        import tempfile

        directory = os.path.dirname(os.path.realpath(path))
        with contextlib.suppress(OSError), tempfile.NamedTemporaryFile(dir=directory) as probe:
            return _stays_open(Path(probe.name))
        return False

    def write(self, path: Path, text: str, mode: int | None) -> None:
        with _as_host_error("write", path), replacing(path) as (temporary, old):
            if mode is not None and not mode & 0o077 and _stays_open(temporary):
                raise ModesIgnored(path)
            temporary.write_bytes(text.encode("utf-8", "surrogateescape"))
            if mode is not None:
                temporary.chmod(mode)
            elif old is not None:
                _copy_owner(old, temporary)
                temporary.chmod(old.st_mode & 0o7777)
            else:
                temporary.chmod(0o644)

    def remove(self, path: Path) -> None:
        with _as_host_error("remove", path):
            path.unlink(missing_ok=True)

    def make_private_directory(self, path: Path) -> None:
        with _as_host_error("make the directory", path):
            if not path.is_dir():
                _make_directory(path.parent)
                path.mkdir(mode=0o700)
                _fsync(path.parent)

    def link(self, path: Path, target: Path) -> None:
        with _as_host_error("link", path):
            _make_directory(path.parent)
            temporary = _temporary_path(path)
            temporary.unlink(missing_ok=True)
            temporary.symlink_to(target)
            try:
                temporary.replace(path)
            finally:
                temporary.unlink(missing_ok=True)
            _fsync(path.parent)

    def copy_tree(self, source: Path, target: Path, *, for_all: bool = False) -> None:
        with _as_host_error("copy", source):
            _make_directory(target.parent)
            temporary = _temporary_path(target)
            _remove_tree(temporary)  # of a run that was killed
            try:
                shutil.copytree(source, temporary)
                for path in _walk_tree(temporary):
                    if for_all:
                        _make_world_readable(path)
                    _fsync(path)
                temporary.rename(target)
            finally:
                _remove_tree(temporary)
            _fsync(target.parent)

    def move(self, path: Path, target: Path) -> None:
        with _as_host_error("move", path):
            if not os.path.lexists(path):
                return
            if os.path.lexists(target):  # rename(2) would silently replace a file
                raise FileExistsError(errno.EEXIST, f"{target} is there already")
            _make_directory(target.parent)
            path.rename(target)
            _fsync(target.parent)
            _fsync(path.parent)

    def remove_tree(self, path: Path) -> None:
        with _as_host_error("remove", path):
            if path.is_dir() and not path.is_symlink():
                try:
                    shutil.rmtree(path)
                except OSError:
                    if not path.is_mount() or os.listdir(path):
                        raise  # a mount point that was emptied is not an error
            else:
                path.unlink(missing_ok=True)

    def remove_if_empty(self, path: Path) -> None:
        with contextlib.suppress(OSError):
            path.rmdir()

    def names(self, directory: Path) -> tuple[str, ...]:
        with _as_host_error("list", directory):
            try:
                names = os.listdir(directory)
            except FileNotFoundError:
                return ()
        return tuple(sorted(names))

    def free_bytes(self, path: Path) -> int:
        with _as_host_error("inspect", path):
            while not path.exists():
                path = path.parent
            file_system = os.statvfs(path)
            return file_system.f_bfree * file_system.f_frsize  # including root's reserved blocks

    def status(self, path: Path) -> FileStatus | None:
        """Run stat(1) as a subprocess, which can be killed if a file server does not respond."""
        from nodeagent.machine.model import FileStatus
        from nodeagent.machine.process.subprocesses import run

        def stat_fields(*options: str) -> list[str]:
            return run("stat", *options, "--", str(path), timeout_s=STATUS_TIMEOUT_S).split()

        try:
            mode, uid, gid, device = stat_fields("--dereference", "--format=%f %u %g %d")
            fields = stat_fields("--file-system", "--format=%b %f %a %c %d %T")
            blocks, free, available, inodes, free_inodes = map(int, fields[:5])
            return FileStatus(
                mode=int(mode, 16),
                uid=int(uid),
                gid=int(gid),
                used_space_percent=100 * (blocks - free) // max(blocks - free + available, 1),
                used_inodes_percent=100 * (inodes - free_inodes) // max(inodes, 1),
                device=int(device),
                file_system=" ".join(fields[5:]),
            )
        except ValueError as error:
            raise HostError("inspect", str(path), f"unclear: {error!r}") from error
        except HostError as error:
            if os.strerror(errno.ENOENT) in error.cause:
                return None
            raise

    def resolve(self, path: Path) -> ResolvedPath | None:
        """Use a thread, which is left behind if a file server does not respond."""
        import threading

        from nodeagent.machine.model import ResolvedPath

        found: list[ResolvedPath] = []

        def look_up() -> None:
            with contextlib.suppress(OSError, ValueError):
                real = os.path.realpath(path)
                try:
                    found.append(ResolvedPath(real, True, f"{os.statvfs(real).f_fsid:x}"))
                except (FileNotFoundError, NotADirectoryError):
                    found.append(ResolvedPath(real, exists=False))
            _being_resolved.discard(path)

        if path not in _being_resolved:
            _being_resolved.add(path)
            thread = threading.Thread(target=look_up, daemon=True)
            thread.start()
            thread.join(STATUS_TIMEOUT_S)
        return found[0] if found else None

    def watch_mounts(self, on_change: Callable[[], None], stop: Event) -> None:
        import select

        from nodeagent.core.paths import MOUNT_INFO

        with contextlib.suppress(OSError), MOUNT_INFO.open("rb") as table:
            poll = select.poll()
            poll.register(table, select.POLLPRI)  # proc_pid_mounts(5)
            while not stop.is_set():
                if poll.poll(STOP_CHECK_MS):
                    on_change()

    def compile(self, directory: Path) -> None:
        import compileall

        compileall.compile_dir(directory, quiet=2)  # skips what cannot be compiled or written

    def chroot(self, root: Path) -> None:
        with _as_host_error("chroot into", root):
            os.chroot(root)  # so that absolute links resolve as they do on that machine
            os.chdir("/")
        sys.path.clear()  # so that no module is imported from the image
        os.environ["PATH"] = "/nowhere"  # and none of its programs is run

    def unpack_program(self, archive: Path, path: Path) -> None:
        import zipfile

        with _as_host_error("unpack", archive), replacing(path) as (temporary, _):
            if zipfile.is_zipfile(archive):
                _unzip(archive, path.name, temporary)
            else:
                shutil.copyfile(archive, temporary)  # it is the program itself
            temporary.chmod(0o755)

    @contextlib.contextmanager
    def try_lock(self, path: Path) -> Iterator[bool]:
        flags = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC
        with _as_host_error("lock", path):
            _make_directory(path.parent)
            descriptor = os.open(path, flags, 0o600)
        try:
            yield _try_flock(descriptor, fcntl.LOCK_EX)
        finally:
            os.close(descriptor)

    def is_locked(self, path: Path) -> bool:
        if not path.exists():
            return False
        with _as_host_error("inspect", path):
            descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
            try:
                return not _try_flock(descriptor, fcntl.LOCK_SH)
            finally:
                os.close(descriptor)

    def watch_lock(self, path: Path, wake: Callable[[], None]) -> None:
        with contextlib.suppress(OSError), path.open("rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH)
            wake()


def _copy_owner(old: os.stat_result, path: Path) -> None:
    """Give a file the owner and group of the file that it replaces, as far as permitted.

    Only root can give a file away, and others can only choose among their own groups: chown(2).
    """
    if os.geteuid() == 0:
        os.chown(path, old.st_uid, old.st_gid)
        return
    with contextlib.suppress(PermissionError):
        os.chown(path, -1, old.st_gid)


def _try_flock(descriptor: int, kind: int) -> bool:
    """Take a flock(2) lock, LOCK_EX or LOCK_SH, if it is free, and return whether it was.

    The kernel releases it when the file is closed, at the latest when the process ends.
    """
    try:
        fcntl.flock(descriptor, kind | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


@contextlib.contextmanager
def _as_host_error(operation: str, target: str | Path) -> Iterator[None]:
    """Raise OSError in the block as HostError: `could not OPERATION TARGET`."""
    try:
        yield
    except OSError as error:
        cause = error.strerror or error
        hint = ""
        if isinstance(error, PermissionError) and os.geteuid() != 0:
            hint = "use sudo"
        raise HostError(operation, target, cause, hint) from error


@contextlib.contextmanager
def replacing(path: Path, name: str = "") -> Iterator[tuple[Path, os.stat_result | None]]:
    """Yield an empty file that atomically replaces `path` if the block ends without an error.

    It yields the file's path, and the stat result of the old file, or None if there is none. The
    new file has mode 600 unless the block changes it.

    `name` sets the temporary name, for files that are written under many paths, as downloads are.
    If they all share one temporary name, each write removes any partial file that a killed run left
    behind.

    A symbolic link stays, and its target is replaced. Raises OSError on failure, and if the path is
    not a regular file.
    """
    path = _resolve_trusted_link(path)
    _make_directory(path.parent)
    old = _stat_regular_file(path)
    temporary = _temporary_path(path, name)
    temporary.unlink(missing_ok=True)  # left by a killed run; its mode may differ
    try:
        temporary.touch(mode=0o600, exist_ok=False)
        yield temporary, old
        _fsync(temporary)
        temporary.replace(path)
        _fsync(path.parent)
    finally:
        temporary.unlink(missing_ok=True)


def _stays_open(new_file: Path) -> bool:
    """Set a new, empty file to mode 600, and return whether other users still have access."""
    with contextlib.suppress(OSError):
        new_file.chmod(0o600)
    return bool(new_file.stat().st_mode & 0o077)


def _resolve_trusted_link(path: Path) -> Path:
    """Return the path of the file to replace: the target of a symbolic link, not the link.

    Whoever made the link wants the file there. But in a directory such as /tmp anyone can make a
    link, and root would overwrite any file for them. So the kernel's own rule applies there:
    protected_symlinks in proc_sys_fs(5).
    """
    if not path.is_symlink():
        # Only the directory is resolved: a link that appears at `path` meanwhile is itself
        # replaced.
        return Path(os.path.realpath(path.parent), path.name)
    directory = path.parent.stat()
    mode_of_tmp = stat.S_ISVTX | stat.S_IWOTH
    if directory.st_mode & mode_of_tmp == mode_of_tmp:
        trusted_owners = (os.geteuid(), directory.st_uid)
        if path.lstat().st_uid not in trusted_owners:
            raise PermissionError(errno.EACCES, "it is somebody else's link")
    return Path(os.path.realpath(path))


def _stat_regular_file(path: Path) -> os.stat_result | None:
    """Stat a regular file; None if it does not exist, and OSError for another type of file."""
    try:
        file = path.stat()
    except FileNotFoundError:
        return None
    if not stat.S_ISREG(file.st_mode):
        raise FileExistsError(errno.EEXIST, "it exists, and is not a plain file")
    return file


def _temporary_path(path: Path, name: str = "") -> Path:
    """Return a temporary path in the same directory, as a rename cannot cross file systems."""
    name = name or path.name
    return path.with_name(TEMPORARY_FILES.replace("*", name))


def _unzip(archive: Path, name: str, target: Path) -> None:
    """Extract the member of this name from a .zip file to `target`, which already exists."""
    import zipfile

    try:
        with (
            zipfile.ZipFile(archive) as packed,
            packed.open(name) as program,
            target.open("wb") as file,
        ):
            shutil.copyfileobj(program, file)
    except (zipfile.BadZipFile, KeyError) as error:
        raise HostError("unpack", archive, error) from error


def _walk_tree(root: Path) -> Iterator[Path]:
    """Yield every path below a directory, and the directory itself."""
    for directory, _, names in os.walk(root):
        for name in (*names, "."):
            yield Path(directory, name)


def _make_world_readable(path: Path) -> None:
    added = 0o755 if path.is_dir() else 0o444
    path.chmod(path.stat().st_mode | added)


def _remove_tree(path: Path) -> None:
    if path.is_dir():
        shutil.rmtree(path)


def _make_directory(path: Path) -> None:
    if not path.is_dir():
        path.mkdir(parents=True, exist_ok=True)


def _fsync(path: Path) -> None:
    """Flush a file's content, or a directory's entries, to the disk: fsync(2)."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)

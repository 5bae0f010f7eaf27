"""Local files: read whole, written atomically and durably.

A node is killed, reset and cut off from its power at any instant, and goes on from its files. So
nothing is written in place. What is new is made under a temporary name beside its target, synced to
the disk, and renamed over it; then the directory is synced, or the rename itself could be lost.
`replacing` does that for all who write a file, be it a download.

A run that is killed leaves its temporary file. The name is always the same for one target, and the
next run begins by removing it.

The protocol `Files` in machine/protocols.py says what each method does. What the system refuses is
raised as HostError.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import shutil
import stat
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

from nodeagent.errors import HostError


class LocalFiles:
    """The machine's file system. Directories that are missing are made.

    Text is UTF-8. Bytes that are not are kept as they are, by `surrogateescape`: the files of other
    programs are read and written back, too.
    """

    def read(self, path: Path) -> str | None:
        with _errors("read", path):
            try:
                # As bytes: text mode would turn CR LF into LF, and a file kept for its owner into
                # another one.
                return path.read_bytes().decode("utf-8", "surrogateescape")
            except FileNotFoundError:
                return None

    def exists(self, path: Path) -> bool:
        with _errors("look at", path):
            return path.exists()

    def is_private(self, path: Path) -> bool:
        with _errors("look at", path):
            try:
                file = path.stat()
            except (FileNotFoundError, NotADirectoryError):
                return False
        trusted_owners = {0, os.geteuid()}
        sudo_uid = os.environ.get("SUDO_UID", "")
        if sudo_uid.isdecimal():
            trusted_owners.add(int(sudo_uid))  # who typed the command may give a file of his own
        if file.st_uid not in trusted_owners:
            return False
        is_pipe = stat.S_ISFIFO(file.st_mode)  # as a shell's <(…)
        if not stat.S_ISREG(file.st_mode) and not is_pipe:
            return False
        return file.st_mode & 0o077 == 0

    def write(self, path: Path, text: str, mode: int | None) -> None:
        with _errors("write", path), replacing(path) as (temporary, old):
            temporary.write_bytes(text.encode("utf-8", "surrogateescape"))
            if mode is not None:
                temporary.chmod(mode)
            elif old is not None:
                os.chown(temporary, old.st_uid, old.st_gid)
                temporary.chmod(old.st_mode & 0o7777)
            else:
                temporary.chmod(0o644)

    def remove(self, path: Path) -> None:
        with _errors("remove", path):
            path.unlink(missing_ok=True)

    def make_private_directory(self, path: Path) -> None:
        with _errors("make the directory", path):
            if not path.is_dir():
                _make_directory(path.parent)
                path.mkdir(mode=0o700)
                _sync(path.parent)

    def link(self, path: Path, target: Path) -> None:
        with _errors("link", path):
            _make_directory(path.parent)
            temporary = _beside(path)
            temporary.unlink(missing_ok=True)
            temporary.symlink_to(target)
            try:
                temporary.replace(path)
            finally:
                temporary.unlink(missing_ok=True)
            _sync(path.parent)

    def copy_tree(self, source: Path, target: Path, *, for_all: bool = False) -> None:
        with _errors("copy", source):
            _make_directory(target.parent)
            temporary = _beside(target)
            _remove_tree(temporary)  # of a run that was killed
            try:
                shutil.copytree(source, temporary)
                for path in _files_and_directories(temporary):
                    if for_all:
                        _let_all_read(path)
                    _sync(path)
                temporary.rename(target)
            finally:
                _remove_tree(temporary)
            _sync(target.parent)

    def move(self, path: Path, target: Path) -> None:
        with _errors("move", path):
            if not os.path.lexists(path):
                return
            if os.path.lexists(target):  # rename(2) would replace a file without a word
                raise FileExistsError(errno.EEXIST, f"{target} is there already")
            _make_directory(target.parent)
            path.rename(target)
            _sync(target.parent)
            _sync(path.parent)

    def remove_tree(self, path: Path) -> None:
        with _errors("remove", path):
            if path.is_dir() and not path.is_symlink():
                try:
                    shutil.rmtree(path)
                except OSError:
                    if not path.is_mount() or os.listdir(path):
                        raise  # but where something is mounted, the empty place stays
            else:
                path.unlink(missing_ok=True)

    def names(self, directory: Path) -> tuple[str, ...]:
        with _errors("list", directory):
            try:
                names = os.listdir(directory)
            except FileNotFoundError:
                return ()
        return tuple(sorted(names))

    def free_bytes(self, path: Path) -> int:
        with _errors("look at", path):
            while not path.exists():
                path = path.parent
            file_system = os.statvfs(path)
            return file_system.f_bfree * file_system.f_frsize  # root may use the reserve, too

    def compile(self, directory: Path) -> None:
        import compileall

        compileall.compile_dir(directory, quiet=2)  # what cannot be compiled or written stays

    def enter(self, root: Path) -> None:
        with _errors("look into", root):
            os.chroot(root)  # where links lead as they do in that machine
            os.chdir("/")
        sys.path.clear()  # no module of that machine's is imported
        os.environ["PATH"] = "/nowhere"  # and no program of it run

    def unpack_program(self, archive: Path, path: Path) -> None:
        import zipfile

        with _errors("unpack", archive), replacing(path) as (temporary, _):
            if zipfile.is_zipfile(archive):
                _unzip(archive, path.name, temporary)
            else:
                shutil.copyfile(archive, temporary)  # it is the program itself
            temporary.chmod(0o755)

    @contextlib.contextmanager
    def try_lock(self, path: Path) -> Iterator[bool]:
        flags = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC
        with _errors("lock", path):
            _make_directory(path.parent)
            descriptor = os.open(path, flags, 0o600)
        try:
            yield _can_lock(descriptor, fcntl.LOCK_EX)
        finally:
            os.close(descriptor)

    def is_held(self, path: Path) -> bool:
        if not path.exists():
            return False
        with _errors("look at", path):
            descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
            try:
                return not _can_lock(descriptor, fcntl.LOCK_SH)
            finally:
                os.close(descriptor)

    def watch_lock(self, path: Path, wake: Callable[[], None]) -> None:
        with contextlib.suppress(OSError), path.open("rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH)
            wake()


def _can_lock(descriptor: int, kind: int) -> bool:
    """Take a lock of flock(2), LOCK_EX or LOCK_SH, if it is free, and return whether it was.

    The kernel gives it back when the file is closed, by the end of the process at the latest.
    """
    try:
        fcntl.flock(descriptor, kind | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


@contextlib.contextmanager
def _errors(operation: str, target: str | Path) -> Iterator[None]:
    """Raise the system's errors in the block as HostError: `could not OPERATION TARGET`."""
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
    """Yield an empty file that takes the place of `path` once the block has ended without an error.

    Beside the file's path it yields the state of the old file, None if there is none. The new one
    has mode 600 unless the block changes it.

    `name` is for files that are made under many paths, as downloads are. With one name for all,
    each removes what a killed run has left of any other.

    A symbolic link stays, and what it names is replaced. Raises OSError, for a path that is no
    plain file, too.
    """
    path = _without_links(path)
    _make_directory(path.parent)
    old = _plain_file(path)
    temporary = _beside(path, name)
    temporary.unlink(missing_ok=True)  # of a run that was killed; its mode may be another
    try:
        temporary.touch(mode=0o600, exist_ok=False)
        yield temporary, old
        _sync(temporary)
        temporary.replace(path)
        _sync(path.parent)
    finally:
        temporary.unlink(missing_ok=True)


def _without_links(path: Path) -> Path:
    """Return the path of the file that is to be replaced: what a link names, not the link.

    Who made the link wants the file there. But in a directory such as /tmp that may be anybody, and
    root would overwrite any file for him: there the kernel's own rule holds, protected_symlinks in
    proc_sys_fs(5).
    """
    if not path.is_symlink():
        # Only the directory is resolved: a link that comes to `path` meanwhile is replaced itself.
        return Path(os.path.realpath(path.parent), path.name)
    directory = path.parent.stat()
    mode_of_tmp = stat.S_ISVTX | stat.S_IWOTH
    if directory.st_mode & mode_of_tmp == mode_of_tmp:
        trusted_owners = (os.geteuid(), directory.st_uid)
        if path.lstat().st_uid not in trusted_owners:
            raise PermissionError(errno.EACCES, "it is somebody else's link")
    return Path(os.path.realpath(path))


def _plain_file(path: Path) -> os.stat_result | None:
    """Return the state of a file, None if there is none; raises OSError for anything else."""
    try:
        file = path.stat()
    except FileNotFoundError:
        return None
    if not stat.S_ISREG(file.st_mode):
        raise FileExistsError(errno.EEXIST, "it exists, and is not a plain file")
    return file


def _beside(path: Path, name: str = "") -> Path:
    """Return where to make what is to be at `path`: a rename works only on one file system."""
    name = name or path.name
    return path.with_name(f".{name}.nodeagent-new")


def _unzip(archive: Path, name: str, target: Path) -> None:
    """Write the file of this name in a .zip to `target`, which is there already."""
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


def _files_and_directories(root: Path) -> Iterator[Path]:
    """Yield all that is below a directory, and the directory itself."""
    for directory, _, names in os.walk(root):
        for name in (*names, "."):
            yield Path(directory, name)


def _let_all_read(path: Path) -> None:
    added = 0o755 if path.is_dir() else 0o444
    path.chmod(path.stat().st_mode | added)


def _remove_tree(path: Path) -> None:
    if path.is_dir():
        shutil.rmtree(path)


def _make_directory(path: Path) -> None:
    if not path.is_dir():
        path.mkdir(parents=True, exist_ok=True)


def _sync(path: Path) -> None:
    """Have a file's content on the disk, or a directory's names: fsync(2)."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)

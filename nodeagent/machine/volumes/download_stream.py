"""The stream of `restore --download`, and how it is unpacked without leaving a directory.

The stream has lines of text for the user, a header line that starts with NUL, and a tar archive.
In the archive, a directory is followed by its contents, and the last member is END.

The sender is not trusted. tarfile only reads the archive, because its extraction filters are
missing before Python 3.10.12 and 3.11.4, and refuse the absolute links that volumes often have.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import tarfile
import tempfile
from collections.abc import Callable, Collection, Iterator, Mapping
from pathlib import Path
from typing import IO, Any

from nodeagent.core import json_records
from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import Exit, HostError, RefusedError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.progress import Done, Progress
from nodeagent.core.quantities import MIB, format_size
from nodeagent.machine import case_conflicts
from nodeagent.machine.process.command_output import MAX_LINE_BYTES, Producer, start_producer

END = "."  # tarfile takes an archive that is cut off between two members for a complete one
BUFFER_BYTES = 2**16
PROGRESS_BYTES = 100 * MIB  # between two lines of progress
INCOMPLETE_PREFIX = "nodeagent-incomplete-"
_HEADER_MARK = b"\0"


@frozen_dataclass
class DownloadHeader:
    sizes: Mapping[str, int]  # in bytes, by the names at the top of the archive

    def write(self, output: IO[bytes]) -> None:
        output.write(_HEADER_MARK + json_records.dump(self).encode() + b"\n")
        output.flush()


def members(stream: IO[bytes]) -> Iterator[tuple[tarfile.TarInfo, Any]]:
    """Yield each member of an archive, with the content of a file; raises TarError."""
    with tarfile.open(fileobj=stream, mode="r|", bufsize=BUFFER_BYTES) as archive:
        while member := archive.next():
            yield member, archive.extractfile(member) if member.isreg() else None
            forget_members(archive)


def forget_members(archive: Any) -> None:
    """Keep memory constant. tarfile has an option for that only since Python 3.13."""
    archive.members.clear()


def receive(
    producer: Producer,
    directory: Path,
    say: Callable[[str], None],
    *,
    is_plan: bool,
    before_writing: Callable[[Collection[str]], None] = lambda _names: None,
) -> int:
    """Unpack a stream into a directory, and return the sender's exit code.

    The files get their names only when all have arrived. `before_writing` receives those names.
    Raises RefusedError and HostError.
    """
    stream, exit_code = start_producer(producer)
    with stream:
        header = _read_header(stream, say)
        if header is None:
            if exit_code.result() == Exit.OK:
                raise HostError("download into", directory, "the server has sent no files")
            return exit_code.result()  # the sender has said why
        _refuse_existing(header.sizes, directory)
        if is_plan:
            say(f"Without --plan, this writes {_list_files(header.sizes, directory)}.")
            return exit_code.result()
        before_writing(header.sizes)
        with _incomplete_directory(directory) as incomplete:
            unpacker = _Unpacker(incomplete, header, say)
            is_complete = unpacker.unpack(stream)
            stream.read(BUFFER_BYTES)  # the archive's padding
            stream.close()
            if exit_code.result() != Exit.OK or not is_complete:
                cause = "the transfer is incomplete, so nothing was kept"
                raise HostError("download into", directory, cause)
            sizes = {unpacker.top_names[name]: size for name, size in header.sizes.items()}
            if sizes != header.sizes:
                before_writing(sizes)
            _refuse_existing(sizes, directory)
            for name in sizes:
                (incomplete / name).rename(directory / name)
    for chosen, wanted in unpacker.names.renamed.items():
        say(case_conflicts.describe(directory / wanted.relative_to(incomplete), chosen))
    say(Done(f"Downloaded {_list_files(sizes, directory)}."))
    return Exit.OK


def _list_files(sizes: Mapping[str, int], directory: Path) -> str:
    return one_line(", ".join(f"{directory / it} ({format_size(n)})" for it, n in sizes.items()))


def _read_header(stream: IO[bytes], say: Callable[[str], None]) -> DownloadHeader | None:
    """Print the lines before the header; None if the stream has no valid header."""
    while line := stream.readline(MAX_LINE_BYTES):
        if line.startswith(_HEADER_MARK):
            header = json_records.parse(DownloadHeader, line[1:])
            if header is None or not all(map(_is_file_name, header.sizes)):
                raise HostError("download", "the backup", "the server's answer is unclear")
            return header
        say(one_line(line.decode("utf-8", "replace").removesuffix("\n")))
    return None


def _is_file_name(name: str) -> bool:
    return name not in ("", ".", "..") and "/" not in name


def _refuse_existing(names: Collection[str], directory: Path) -> None:
    for name in names:
        if os.path.lexists(directory / name):
            problem = f"nothing was downloaded, because {directory / name} exists"
            raise RefusedError(one_line(f"{problem}: move it away, or choose another directory"))


@contextlib.contextmanager
def _incomplete_directory(parent: Path) -> Iterator[Path]:
    """Yield a new private directory, and remove it afterwards. Errors are raised as HostError."""
    try:
        parent.mkdir(parents=True, exist_ok=True)
        path = Path(tempfile.mkdtemp(prefix=INCOMPLETE_PREFIX, dir=parent))
        try:
            yield path
        finally:
            shutil.rmtree(path, ignore_errors=True)
    except (OSError, ValueError, OverflowError) as error:
        cause = re.sub(r"^\[Errno \d+\] ", "", one_line(str(error)))
        raise HostError("download into", parent, cause) from error


class _Unpacker:
    """Creates only new names, and only in directories that it has created: it follows no link."""

    def __init__(self, top: Path, header: DownloadHeader, say: Callable[[str], None]) -> None:
        self._top, self._header, self._say = top, header, say
        self.names = case_conflicts.NewNames()
        self.top_names: dict[str, str] = {}  # as they were created, by their names in the archive
        # The directories of the next member, the outermost first, each with its path here.
        self._parents: list[tuple[tarfile.TarInfo, Path]] = []
        self._received_bytes = 0

    def unpack(self, stream: IO[bytes]) -> bool:
        """Return whether the archive was complete; raises ValueError and OSError."""
        with contextlib.suppress(tarfile.TarError):
            for member, content in members(stream):
                self._leave_directories(member)
                if member.name == END:
                    return self.top_names.keys() == self._header.sizes.keys()
                self._create(member, content)
        return False

    def _leave_directories(self, member: tarfile.TarInfo) -> None:
        while self._parents and self._parents[-1][0].name != member.name.rpartition("/")[0]:
            _set_time(*self._parents.pop())

    def _create(self, member: tarfile.TarInfo, content: IO[bytes] | None) -> None:
        name = member.name.rpartition("/")[2] if self._parents else member.name
        if not _is_file_name(name):
            raise ValueError(f"{member.name} is not inside a directory of the backup")
        path = self.names.choose((self._parents[-1][1] if self._parents else self._top) / name)
        if not self._parents:
            self.top_names[name] = path.name
        # On the node, a volume's parent directories keep other users out. Here its top has to.
        mode = member.mode & (0o755 if self._parents else 0o700)
        if member.isdir():
            path.mkdir(mode | 0o700)
            self._parents.append((member, path))
        elif member.issym():
            path.symlink_to(member.linkname)
        elif content is not None:
            flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
            with open(os.open(path, flags, mode | 0o600), "wb") as file:
                self._copy(content, file)
            _set_time(member, path)
        else:  # restic sends each hard link as a file
            raise ValueError(f"{member.name} is not a file, a directory or a symbolic link")

    def _copy(self, content: IO[bytes], file: IO[bytes]) -> None:
        while chunk := content.read(BUFFER_BYTES):
            file.write(chunk)
            self._received_bytes += len(chunk)
            if self._received_bytes % PROGRESS_BYTES < len(chunk):
                sizes = map(format_size, (self._received_bytes, sum(self._header.sizes.values())))
                self._say(Progress.of("download", " of ".join(sizes)))


def _set_time(member: tarfile.TarInfo, path: Path) -> None:
    os.utime(path, (member.mtime, member.mtime))

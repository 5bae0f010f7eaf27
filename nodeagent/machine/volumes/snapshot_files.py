"""Reads a file or a directory out of a restic snapshot, and sends it as download_stream.py needs.

In 0.14 and 0.18, `restic dump` ends its archive early and exits with 0 if it cannot read a
directory. It also turns some pipes into empty files. So its archive is compared with `restic ls`.
"""

from __future__ import annotations

import contextlib
import tarfile
from collections.abc import Callable, Iterator, Mapping
from dataclasses import field
from functools import partial
from typing import IO, Any

from nodeagent.core import json_text
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.json_records import JsonView, attribute, number, text
from nodeagent.machine.docker.timestamps import read_time
from nodeagent.machine.process.command_output import start_producer
from nodeagent.machine.volumes.download_stream import BUFFER_BYTES, END, forget_members, members
from nodeagent.machine.volumes.restic import Restic


class SnapshotEntry(JsonView):
    """One line of `restic ls --json`."""

    path = text("path")
    kind = text("type")  # file | dir | symlink, or a kind of special file
    size = number("size")
    mode = number("mode")
    modified_at = attribute("mtime", read_time)


@frozen_dataclass
class SnapshotPart:
    """A path in a snapshot, and what is below it."""

    restic: Restic = field(repr=False)
    snapshot_id: str
    top: SnapshotEntry
    count: int  # of files, directories and symbolic links, including `top`
    size: int  # in bytes
    special_files: frozenset[str]  # their paths; they are not sent


def find_part(restic: Restic, snapshot_id: str, path: str) -> SnapshotPart | None:
    """Return a path in a volume's snapshot, or all of it for ""; None if it has no such path."""
    roots = list(_entries(restic, snapshot_id, "/"))
    if len(roots) != 1:
        raise HostError("read the snapshot", snapshot_id[:8], "it does not contain one volume")
    whole_path = f"{roots[0].path}/{path}".rstrip("/")
    top, count, size, special_files = None, 0, 0, set()
    for entry in _entries(restic, "--recursive", snapshot_id, whole_path):
        top = top or SnapshotEntry(entry.data | {"path": whole_path})  # JSON has only UTF-8
        if entry.kind in ("file", "dir", "symlink"):
            count, size = count + 1, size + entry.size
        else:
            special_files.add(entry.path)
    if top is None:
        return None
    return SnapshotPart(restic, snapshot_id, top, count, size, frozenset(special_files))


def send_archive(parts: Mapping[str, SnapshotPart], output: IO[bytes]) -> None:
    """Write an archive that has each part under its name; raises HostError."""
    with tarfile.open(fileobj=output, mode="w|", bufsize=BUFFER_BYTES) as archive:

        def add(member: tarfile.TarInfo, content: Any) -> None:
            archive.addfile(member, content)
            forget_members(archive)

        for name, part in parts.items():
            if _add_part(add, name, part) < part.count:
                hint = "the backup is damaged: choose an earlier one with --at"
                raise HostError("read", name, "restic has left out files", hint)
        add(tarfile.TarInfo(END), None)
    output.flush()


def _add_part(add: Callable[[tarfile.TarInfo, Any], None], name: str, part: SnapshotPart) -> int:
    """Return the number of members that were added."""
    top, count = tarfile.TarInfo(name), 0
    top.mode, top.mtime = part.top.mode & 0o777, int(part.top.modified_at)
    with _output_of(part.restic, "dump", part.snapshot_id, part.top.path) as dump:
        if part.top.kind == "file":  # restic prints only its content
            top.size = part.size
            add(top, dump)
            return 1
        top.type = tarfile.DIRTYPE
        add(top, None)
        with contextlib.suppress(tarfile.TarError):  # the count shows it
            for member, content in members(dump):
                path = f"/{member.name}"
                if path not in part.special_files:
                    member.name, member.pax_headers = name + path.removeprefix(part.top.path), {}
                    add(member, content)
                    count += 1
    return count + 1


def _entries(restic: Restic, *arguments: str) -> Iterator[SnapshotEntry]:
    with _output_of(restic, "ls", "--json", *arguments) as listing:
        for line in listing:
            entry = SnapshotEntry(json_text.parse(line))
            if entry.path:  # the first line describes the snapshot
                yield entry


@contextlib.contextmanager
def _output_of(restic: Restic, command: str, *arguments: str) -> Iterator[IO[bytes]]:
    """Yield a command's output. restic's own error takes precedence over any in the block."""
    output, exit_code = start_producer(partial(restic.read_into, (command, *arguments)))
    try:
        with output:
            yield output
            output.read(BUFFER_BYTES)  # an archive's padding
    except BrokenPipeError:  # the receiver has left
        exit_code.exception()  # waits until restic's credentials are removed
        raise
    except (OSError, ValueError) as error:
        exit_code.result()
        raise HostError("run", f"restic {command}", f"unclear answer: {error}") from error
    exit_code.result()

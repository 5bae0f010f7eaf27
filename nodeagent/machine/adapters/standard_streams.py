"""The standard streams, in whatever state and locale a caller leaves them.

cli.py prepares them before anything is printed, and asks here whether an error is one of writing to
standard output: that is no bug, and has a sentence of its own.

Here text leaves the program, so this is where it loses what a terminal would obey.
"""

from __future__ import annotations

import errno
import io
import os
import sys
from collections.abc import Iterable
from typing import Any, TextIO

from nodeagent.machine.terminal_text import readable

# How each is opened in place of one that was closed. Output fails then when it is written, and not
# before: `nodeagent apply >&-` can do its work.
_MODES = {
    "stdin": ("r", os.O_RDONLY),
    "stdout": ("w", os.O_RDONLY),
    "stderr": ("w", os.O_WRONLY),
}
# write(2). Errors of files and sockets are the adapters' own, and leave them as HostErrors.
_ERRORS_OF_WRITING = (
    errno.EBADF,  # the stream was closed
    errno.EDQUOT,  # the user's quota is used up
    errno.EFBIG,  # no larger file is allowed
    errno.EIO,
    errno.ENOSPC,  # the disk is full
)


def prepare() -> None:
    """Open the streams that are closed, and write UTF-8 wherever no terminal shows it.

    What goes to a file or a pipe is for machines, which read UTF-8 whatever the locale here is:
    cloud-init refuses user-data in Latin-1. A terminal gets its own encoding. Either gets text that
    is `readable` alone, because what goes to a pipe may be shown in the end.
    """
    for descriptor, name in enumerate(_MODES):
        if getattr(sys, name) is None:  # as Python has it for a descriptor that is closed
            _reopen(descriptor, name)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            encoding: Any = {} if stream.isatty() else {"encoding": "utf-8"}
            stream.reconfigure(errors="backslashreplace", **encoding)
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        if not isinstance(stream, _Readable):
            setattr(sys, name, _Readable(stream))


class _Readable:
    """A stream to which only `readable` text gets; all else is the stream's own."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def write(self, text: str) -> int:
        self._stream.write(readable(text))
        return len(text)

    def writelines(self, lines: Iterable[str]) -> None:
        for line in lines:
            self.write(line)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


def _reopen(descriptor: int, name: str) -> None:
    """Open /dev/null as this stream, under the descriptor that programs expect."""
    mode, flags = _MODES[name]
    opened = os.open(os.devnull, flags)
    if opened != descriptor:
        os.dup2(opened, descriptor)
        os.close(opened)
    setattr(sys, name, os.fdopen(descriptor, mode))


def is_full(error: OSError) -> bool:
    """Whether this is what writing to standard output raises when nothing goes there any more."""
    return error.filename is None and error.errno in _ERRORS_OF_WRITING


def drop_output() -> None:
    """Let what is held back go nowhere, so that Python does not fail on it when it ends."""
    nowhere = os.open(os.devnull, os.O_WRONLY)
    os.dup2(nowhere, sys.stdout.fileno())

"""Prepares the standard streams, whatever their state and the locale.

cli.py calls this before anything is printed. It also uses this module to check whether an error
came from writing to standard output: that is not a bug, and has its own message.

All text leaves the program through these streams, so this is where control characters are removed.
It is also where known secrets are masked, and where errors and warnings are wrapped for a terminal,
whoever prints them.
"""

from __future__ import annotations

import contextlib
import errno
import io
import os
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, ClassVar, TextIO

from nodeagent.core.control_characters import sanitize

# How each stream is opened if it was closed. Output then fails only when it is written, so
# `nodeagent apply >&-` can do its work.
_MODES = {
    "stdin": ("r", os.O_RDONLY),
    "stdout": ("w", os.O_RDONLY),
    "stderr": ("w", os.O_WRONLY),
}
# See write(2). Errors of other files and of sockets do not get here: the adapters raise them as
# HostError.
_WRITE_ERRORS = (
    errno.EBADF,  # the stream was closed
    errno.EDQUOT,  # the user's quota is used up
    errno.EFBIG,  # no larger file is allowed
    errno.EIO,
    errno.ENOSPC,  # the disk is full
)


def prepare() -> None:
    """Open the streams that are closed, and write UTF-8 unless the output is a terminal.

    Output to a file or a pipe is read by programs, which expect UTF-8 whatever the locale is here:
    cloud-init rejects user-data in Latin-1. A terminal gets its own encoding. Both get only
    sanitized text, because what goes to a pipe may be displayed in the end.
    """
    mask_with(None)
    for descriptor, name in enumerate(_MODES):
        if getattr(sys, name) is None:  # Python's value for a closed descriptor
            _reopen(descriptor, name)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            encoding: Any = {} if stream.isatty() else {"encoding": "utf-8"}
            stream.reconfigure(errors="backslashreplace", **encoding)
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        if not isinstance(stream, _SanitizedStream):
            setattr(sys, name, _SanitizedStream(stream, wraps=name == "stderr" and stream.isatty()))


def mask_with(mask: Callable[[str], str] | None) -> None:
    """Pass all further text of this command through `mask`, including its last error."""
    _SanitizedStream.mask = mask


def displayable(text: str) -> str:
    """Return a text without control characters and known secrets."""
    mask = _SanitizedStream.mask
    return mask(sanitize(text)) if mask else sanitize(text)


def count_writes() -> int:
    """Return a number that grows whenever something is written to either stream."""
    return _SanitizedStream.writes


class _SanitizedStream:
    """Wraps a stream and sanitizes the text that is written; all else is passed through."""

    writes: ClassVar[int] = 0
    mask: ClassVar[Callable[[str], str] | None] = None

    def __init__(self, stream: TextIO, *, wraps: bool) -> None:
        self._stream = stream
        self._wraps = wraps

    def write(self, text: str) -> int:
        _SanitizedStream.writes += 1
        shown = _wrap(displayable(text)) if self._wraps else displayable(text)
        self._interrupt_if_closed(lambda: self._stream.write(shown))
        return len(text)

    def flush(self) -> None:
        self._interrupt_if_closed(lambda: self._stream.flush())

    def _interrupt_if_closed(self, write: Callable[[], object]) -> None:
        """Call `write`. If the reader is gone during `interruptions`, interrupt and use stderr."""
        try:
            write()
        except OSError as error:
            if not interruptions.is_active or error.errno not in (errno.EPIPE, errno.EIO):
                raise
            discard_output(self._stream)
            if self is sys.stdout:
                self._stream = sys.stderr
            interruptions.interrupt()

    def writelines(self, lines: Iterable[str]) -> None:
        for line in lines:
            self.write(line)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


def _wrap(text: str) -> str:
    """Wrap between words, except for indented lines: they could be commands, also from a node."""
    from nodeagent.core.wrap_text import terminal_size, wrap_words

    lines = []
    for line in text.split("\n"):
        lines += [line] if line.startswith(" ") else wrap_words(line, terminal_size().columns, "  ")
    return "\n".join(lines)


def _reopen(descriptor: int, name: str) -> None:
    """Open /dev/null as this stream, under the descriptor that programs expect."""
    mode, flags = _MODES[name]
    opened = os.open(os.devnull, flags)
    if opened != descriptor:
        os.dup2(opened, descriptor)
        os.close(opened)
    setattr(sys, name, os.fdopen(descriptor, mode))


def is_output_error(error: OSError) -> bool:
    """Whether this error is from writing to a standard output that is closed, full or failing."""
    return error.filename is None and error.errno in _WRITE_ERRORS


def output_file() -> Path | None:
    """Return the regular file to which standard output is redirected, if there is one."""
    import fcntl

    with contextlib.suppress(OSError, ValueError):
        descriptor = sys.stdout.fileno()
        if request := getattr(fcntl, "F_GETPATH", None):  # macOS
            name = os.fsdecode(fcntl.fcntl(descriptor, request, bytes(1024)).partition(b"\0")[0])
        else:
            name = os.readlink(f"/proc/self/fd/{descriptor}")
        if os.path.isfile(name) and os.path.samestat(os.stat(name), os.fstat(descriptor)):
            return Path(name)
    return None


def raise_if_output_is_closed() -> None:
    """Raise BrokenPipeError as the next write would, for a command that has nothing to write."""
    import select

    closing = select.poll()
    closing.register(sys.stdout.fileno(), 0)  # errors and hang-ups are always reported
    if any(events & (select.POLLERR | select.POLLHUP) for _, events in closing.poll(0)):
        raise BrokenPipeError


def discard_output(stream: TextIO | None = None) -> None:
    """Send buffered output to /dev/null, so that Python does not fail to flush it at exit."""
    null = os.open(os.devnull, os.O_WRONLY)
    os.dup2(null, (stream or sys.stdout).fileno())


class _Interruptions:
    """In its `with` block, SIGTERM, SIGHUP and a closed output raise KeyboardInterrupt, once."""

    def __init__(self) -> None:
        self._handlers: dict[int, Any] = {}  # the previous handlers
        self._has_ended = False
        self._wakeup_writer = -1
        self._join_waker: Callable[[], None] = lambda: None

    @property
    def is_active(self) -> bool:
        return bool(self._handlers)

    def __enter__(self) -> None:
        import signal
        import threading

        self._has_ended = False
        reader, self._wakeup_writer = os.pipe()
        os.set_blocking(self._wakeup_writer, False)
        signal.set_wakeup_fd(self._wakeup_writer)
        waker = threading.Thread(target=self._wake_main_thread, args=(reader,), daemon=True)
        waker.start()
        self._join_waker = waker.join
        for number in (signal.SIGTERM, signal.SIGHUP):
            if number == signal.SIGTERM or signal.getsignal(number) != signal.SIG_IGN:  # nohup
                self._handlers[number] = signal.signal(number, self._raise)

    def __exit__(self, *_exception: object) -> None:
        import signal

        self.end()
        signal.set_wakeup_fd(-1)
        os.close(self._wakeup_writer)
        try:
            self._join_waker()  # or it could still pass a signal on when the handlers are gone
        finally:
            while self._handlers:
                signal.signal(*self._handlers.popitem())

    def _wake_main_thread(self, reader: int) -> None:
        """Any thread can receive a signal. Only the main thread handles it, and may be waiting."""
        with open(reader, "rb", buffering=0) as signals:
            while number := signals.read(1):
                if number[0] in self._handlers and not self._has_ended:
                    self.interrupt()

    def end(self) -> None:
        """Let the command print its last lines, whatever happens."""
        self._has_ended = True

    def interrupt(self) -> None:
        """Interrupt the main thread, from any thread."""
        import signal
        import threading

        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)

    def watch_output(self) -> None:
        """Interrupt the command as soon as its output is closed, and not only at its next line.

        Without a terminal, that is all that a command learns of a Ctrl-C at the other end of SSH.
        """
        import select
        import threading

        def watch() -> None:
            closing.poll()
            if self.is_active:
                self.interrupt()

        closing = select.poll()
        closing.register(sys.stdout.fileno(), 0)  # errors and hang-ups are always reported
        threading.Thread(target=watch, name="output", daemon=True).start()

    def _raise(self, *_signal: object) -> None:
        if self._has_ended:
            return
        self.end()
        import psutil

        for child in psutil.Process().children():  # Ctrl-C reaches them too; threads wait for them
            with contextlib.suppress(psutil.Error):
                child.terminate()
        raise KeyboardInterrupt


interruptions = _Interruptions()

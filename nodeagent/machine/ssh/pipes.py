"""Writes to a program's standard input while reading its two outputs, with limits on both."""

from __future__ import annotations

import contextlib
import os
import resource
import selectors
import subprocess
import time
import weakref
from collections.abc import Callable
from typing import IO

from nodeagent.machine.ssh.login import RemoteResult

# Against output without end. A listing of a Swarm needs about 1 MiB for 1,500 tasks.
MAX_OUTPUT_BYTES = 256 * 2**20
CHUNK_BYTES = 2**16  # read or written at once
_LONGEST_WAIT_S = 3600.0  # of one system call
_WANTED_OPEN_FILES = 10240  # OPEN_MAX, above which macOS may refuse a limit: its setrlimit(2)


class OutputTooLargeError(Exception):
    """The program has written more than MAX_OUTPUT_BYTES."""


class PipedProgram:
    """A running program, and what it has written so far. Creating it raises OSError."""

    def __init__(self, command: list[str]) -> None:
        pipe = subprocess.PIPE
        self._process = subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, bufsize=0)
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        assert self._process.stderr is not None
        self._input = self._process.stdin
        self._descriptor = self._input.fileno()
        os.set_blocking(self._descriptor, False)
        self.output, self.errors = bytearray(), bytearray()
        self._open = {self._process.stdout: self.output, self._process.stderr: self.errors}
        #: Kills the program if it is still running; at the latest when this object is dropped.
        self.close = weakref.finalize(self, _kill, self._process)
        self._unsent = memoryview(b"")
        self._is_last_input = False

    @property
    def is_running(self) -> bool:
        return self._process.poll() is None

    @property
    def uses_scarce_files(self) -> bool:
        """Whether over a quarter of the allowed files were open when it started.

        A new descriptor gets the lowest free number. The rest is needed for parallel commands.
        """
        limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        return limit != resource.RLIM_INFINITY and self._descriptor > limit // 4

    def send(self, data: bytes, *, is_last: bool = False) -> None:
        """Queue input for `wait_until`."""
        self._unsent, self._is_last_input = memoryview(data), is_last

    def wait_until(self, is_done: Callable[[], bool], deadline: float) -> bool:
        """Return True once the condition holds, or False if the program closes its outputs first.

        Raises OutputTooLargeError, or TimeoutError at the deadline of `time.monotonic`.
        """
        with selectors.DefaultSelector() as selector:
            if (self._unsent or self._is_last_input) and not self._input.closed:
                selector.register(self._input, selectors.EVENT_WRITE)
            for pipe in self._open:
                selector.register(pipe, selectors.EVENT_READ, pipe)
            while self._open and not is_done():
                if time.monotonic() >= deadline:
                    raise TimeoutError
                for key, _ in selector.select(min(deadline - time.monotonic(), _LONGEST_WAIT_S)):
                    if key.data is None:
                        self._write(selector)
                    elif chunk := os.read(key.fd, CHUNK_BYTES):
                        self._open[key.data] += chunk
                    else:
                        selector.unregister(key.data)
                        del self._open[key.data]
                if len(self.output) + len(self.errors) > MAX_OUTPUT_BYTES:
                    raise OutputTooLargeError
        return is_done()

    def detach_input(self) -> IO[bytes]:
        """Return the program's input, for blocking writes from any thread in place of `send`."""
        os.set_blocking(self._descriptor, True)
        return self._input

    def close_output(self) -> None:
        """Make the program's next write fail."""
        assert self._process.stdout is not None
        self._process.stdout.close()

    def wait(self, deadline: float) -> RemoteResult:
        """Wait until the program exits; raises as `wait_until` does."""
        self.wait_until(lambda: False, deadline)
        return self.result(self.exit_code(deadline))

    def exit_code(self, deadline: float) -> int:
        """Like `wait`, without reading any output."""
        try:
            return self._process.wait(deadline - time.monotonic())
        except subprocess.TimeoutExpired as error:
            raise TimeoutError from error

    def result(self, exit_code: int) -> RemoteResult:
        output, errors = (each.decode("utf-8", "replace") for each in (self.output, self.errors))
        return RemoteResult(exit_code, output, errors)

    def _write(self, selector: selectors.BaseSelector) -> None:
        try:
            self._unsent = self._unsent[self._input.write(self._unsent[:CHUNK_BYTES]) or 0 :]
        except BrokenPipeError:  # the program has ended without reading it all
            self._unsent = self._unsent[:0]
        if not self._unsent:
            selector.unregister(self._input)
            if self._is_last_input:
                self._input.close()


def raise_open_file_limit() -> None:
    """Allow three pipes for each of many machines. The soft limit on macOS is only 256 files."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _WANTED_OPEN_FILES if hard == resource.RLIM_INFINITY else min(hard, _WANTED_OPEN_FILES)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def _kill(process: subprocess.Popen[bytes]) -> None:
    with process:  # closes its pipes, and waits for it
        process.kill()

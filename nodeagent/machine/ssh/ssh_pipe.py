"""The input and output of a function that has taken over a session of interpreter.py."""

from __future__ import annotations

import contextlib
import io
import math
import threading
import time
from typing import IO, Any

from nodeagent.core.advice import advise
from nodeagent.core.errors import HostError, LoginError
from nodeagent.machine.protocols import RemotePipe
from nodeagent.machine.ssh.login import Login, RemoteResult
from nodeagent.machine.ssh.pipes import CHUNK_BYTES, PipedProgram

SSH_ERROR_EXIT_CODE = 255  # ssh(1): for its own errors, as opposed to the command's
EXIT_TIMEOUT_S = 5.0


class SshPipe:
    """Implements `RemotePipe` with an ssh process."""

    def __init__(self, machine: str, ssh: PipedProgram) -> None:
        self._machine, self._ssh = machine, ssh
        self._input = ssh.detach_input()
        self._writing = threading.Lock()
        self._error_stream: IO[str] | None = None
        self._is_closed = False

    def read(self, timeout_s: float | None) -> bytes:
        output = self._ssh.output

        def has_output() -> bool:
            self._pass_on_errors(is_last=False)
            return bool(output) or self._is_closed

        try:
            if not self._ssh.wait_until(has_output, time.monotonic() + (timeout_s or math.inf)):
                self._pass_on_errors(is_last=True)
        except TimeoutError as error:
            cause = "its session gives no answer"
            raise HostError("run a command on", self._machine, cause) from error
        except (OSError, ValueError):  # another thread has closed it
            return b""
        chunk = bytes(output)
        output.clear()
        return chunk

    def write(self, data: bytes) -> None:
        unsent = memoryview(data)
        with self._writing, contextlib.suppress(OSError, ValueError):
            while unsent:
                unsent = unsent[self._input.write(unsent) :]

    def end_input(self) -> None:
        self._input.close()

    def show_errors(self, stream: IO[str]) -> None:
        self._error_stream = stream

    def wait(self) -> RemoteResult:
        result = self._ssh.result(self._ssh.exit_code(math.inf))
        if result.exit_code == SSH_ERROR_EXIT_CODE:
            hint = advise("try:", Login.parse(self._machine).command_line())
            raise LoginError("run a command on", self._machine, "the connection has failed", hint)
        return result

    def close(self) -> None:
        self._is_closed = True
        self.end_input()
        self._ssh.close_output()
        with contextlib.suppress(TimeoutError):
            self._ssh.exit_code(time.monotonic() + EXIT_TIMEOUT_S)
        self._ssh.close()

    def _pass_on_errors(self, *, is_last: bool) -> None:
        """Write whole lines to the error stream; without one, keep only the last."""
        errors = self._ssh.errors
        if self._error_stream is None:
            del errors[:-CHUNK_BYTES]
            return
        end = len(errors) if is_last or len(errors) > CHUNK_BYTES else errors.rfind(b"\n") + 1
        for line in errors[:end].splitlines(keepends=True):
            self._error_stream.write(line.decode("utf-8", "replace"))
        del errors[:end]


def open_output(pipe: RemotePipe) -> IO[bytes]:
    """Return a pipe's output as a file, whose reads have no time limit."""
    return io.BufferedReader(_RawOutput(pipe), CHUNK_BYTES)


class _RawOutput(io.RawIOBase):
    def __init__(self, pipe: RemotePipe) -> None:
        self._pipe = pipe
        self._unread = b""

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        received = self._unread or self._pipe.read(None)
        chunk, self._unread = received[: len(buffer)], received[len(buffer) :]
        buffer[: len(chunk)] = chunk
        return len(chunk)

"""The one way from the user's computer to a machine: run a function of ours there.

mypy checks the arguments and the result against the function's signature. The machine may lie, so
its answer is checked against the same types. calls.py describes what such a function may do.
"""

from __future__ import annotations

import contextlib
import re
import sys
import threading
import typing
from collections.abc import Callable, Iterator
from typing import IO, Any, Generic, ParamSpec, TypeVar, cast

from nodeagent.core import json_records, json_text
from nodeagent.core.advice import advise
from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import Exit, HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.protocols import RemotePipe, RemoteShell
from nodeagent.machine.ssh.call_server import OLD_PYTHON_EXIT_CODE
from nodeagent.machine.ssh.calls import KEEPALIVE_S, Call, signature_of
from nodeagent.machine.ssh.login import RemoteResult
from nodeagent.machine.ssh.pipes import CHUNK_BYTES

P = ParamSpec("P")
T = TypeVar("T")
MAX_CAUSE_CHARACTERS = 200  # of a machine's own error message
MAX_ITEM_BYTES = 2**24  # of a stream


class CallFailed(HostError):
    """SSH works, but the function has failed on the machine, or its answer is invalid."""


class OldPython(HostError):
    """The machine's Python cannot run our functions."""

    exit_code = Exit.BLOCKED

    def __init__(self, name: str, version: tuple[int, int]) -> None:
        from nodeagent.machine.release.release_file import python_problem  # slow to load

        problem = python_problem(version)
        super().__init__("work on", name, f"it {problem}")
        self.advice = advise(f"{name} {problem}")


@frozen_dataclass
class RemoteNode:
    """A machine on which functions run. All methods raise HostError."""

    shell: RemoteShell
    login: str
    name: str
    timeout_s: float  # of a call, and until a stream has started
    operation: str = "inspect"  # for "could not OPERATION NAME: CAUSE"

    def call(self, function: Callable[P, T], /, *arguments: P.args, **keywords: P.kwargs) -> T:
        """Return the function's result. On an open session, this takes one round trip."""
        call = Call.of(function, *arguments, **keywords)
        result = self.shell.run_call(self.login, call, timeout_s=self.timeout_s)
        self.check(result)
        return cast(T, self.parse(signature_of(function).return_annotation, result.output))

    def stream(
        self, function: Callable[P, Iterator[T]], /, *arguments: P.args, **keywords: P.kwargs
    ) -> Stream[T]:
        """Start a generator, whose items arrive as it yields them, without a time limit."""
        [item_type] = typing.get_args(signature_of(function).return_annotation)
        return Stream(self, self.pipe(function, *arguments, **keywords), item_type)

    def pipe(
        self, function: Callable[P, object], /, *arguments: P.args, **keywords: P.kwargs
    ) -> RemotePipe:
        """Start a stream of bytes: the function uses its own input and output, and then exits."""
        call = Call.of(function, *arguments, **keywords)
        return self.shell.open_pipe(self.login, call, timeout_s=self.timeout_s)

    def check(self, result: RemoteResult) -> None:
        """Raise the error with which a function has ended, if any."""
        version = re.fullmatch(r"(\d) (\d{1,2})", result.last_line)
        if result.exit_code == OLD_PYTHON_EXIT_CODE and version:
            raise OldPython(self.name, (int(version[1]), int(version[2])))
        if result.exit_code != 0:
            raise self.failure(result.last_line)

    def parse(self, annotation: Any, text: str | bytes) -> Any:
        try:
            return json_records.convert(annotation, json_text.parse(text), "the answer")
        except ValueError as error:
            start = text[:MAX_CAUSE_CHARACTERS]
            start = start if isinstance(start, str) else start.decode("utf-8", "replace")
            raise self.failure(f"unclear answer: {start}") from error

    def failure(self, cause: str) -> CallFailed:
        return CallFailed(self.operation, self.name, one_line(cause[:MAX_CAUSE_CHARACTERS]))


class Stream(Generic[T]):
    """The items of a generator on a machine. Its methods raise HostError, except `close`.

    The generator gets an empty line every few seconds, so `calls.questions` can tell it when this
    command has gone.
    """

    def __init__(self, node: RemoteNode, pipe: RemotePipe, item_type: Any) -> None:
        self._node, self._pipe, self._item_type = node, pipe, item_type
        self._received = bytearray()
        self._closed = threading.Event()
        threading.Thread(target=self._send_keepalives, daemon=True).start()

    def __iter__(self) -> Iterator[T]:
        """Yield the items until the generator returns, and close the stream."""
        try:
            while line := self._next_line(None):
                yield self._node.parse(self._item_type, line)
            self._node.check(self._pipe.wait())
        finally:
            self.close()

    def ask(self, *, timeout_s: float) -> T:
        """Return the next item of a generator that yields one for each of `calls.questions`."""
        self._pipe.write(b"?\n")
        line = self._next_line(timeout_s)
        if not line:
            raise self._node.failure("its session gives no answer")
        return cast(T, self._node.parse(self._item_type, line))

    def close(self) -> None:
        self._closed.set()
        self._pipe.close()

    def _next_line(self, timeout_s: float | None) -> bytes:
        """Return b"" at the end; an incomplete line is dropped."""
        end = self._received.find(b"\n")
        while end < 0:
            searched = len(self._received)
            if searched > MAX_ITEM_BYTES:
                raise self._node.failure("its answer is too long")
            chunk = self._pipe.read(timeout_s)
            if not chunk:
                return b""
            self._received += chunk
            end = self._received.find(b"\n", searched)
        line = bytes(self._received[: end + 1])
        del self._received[: end + 1]
        return line

    def _send_keepalives(self) -> None:
        while not self._closed.wait(KEEPALIVE_S):
            self._pipe.write(b"\n")


def copy(pipe: RemotePipe, output: IO[bytes], source: IO[bytes] | None = None) -> int:
    """Connect a pipe to files, and pass on its errors; return its exit code. Raises HostError."""

    def send() -> None:
        # A buffer would hold back what the user types, and its lock would prevent Python's exit.
        unbuffered = getattr(source, "raw", source)
        with contextlib.suppress(OSError, ValueError):  # as for ssh, that ends the input
            while unbuffered and (chunk := unbuffered.read(CHUNK_BYTES)):
                pipe.write(chunk)
        pipe.end_input()

    pipe.show_errors(sys.stderr)  # which removes the escape sequences that a machine may send
    threading.Thread(target=send, daemon=True).start()
    try:
        while chunk := pipe.read(None):
            output.write(chunk)
            output.flush()
        return pipe.wait().exit_code
    finally:
        pipe.close()

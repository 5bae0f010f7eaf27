"""Receives output of any length from commands: line by line as it arrives, or as a verified file.

Such output is untrusted, so it must not reach the terminal directly, bypassing the standard streams
that remove escape sequences.
"""

from __future__ import annotations

import hashlib
import os
import queue
import subprocess
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from pathlib import Path
from typing import BinaryIO

from nodeagent.core.errors import HostError
from nodeagent.machine.linux.files import replacing

MAX_LINE_BYTES = 2**16  # a longer line is split; journald's own limit is 48 KiB
MAX_QUEUED_LINES = 1000  # then the commands have to wait for the reader
CHUNK_BYTES = 2**20

#: Runs a command with its output going to this file, and returns its exit code.
Producer = Callable[[BinaryIO], int]
#: A line without its newline. After its last line, each command has an exit code or an error.
Event = str | int | HostError

_Events = queue.Queue[tuple[str, Event | Exception]]


def merge_lines(producers: Mapping[str, Producer]) -> Iterator[tuple[str, Event]]:
    """Start all commands now, and yield each event with the name of its command.

    The threads are daemons, so that a command that never ends does not delay the program's exit.
    """
    events: _Events = queue.Queue(MAX_QUEUED_LINES)
    for name, producer in producers.items():
        threading.Thread(target=_produce, args=(name, producer, events), daemon=True).start()
    return _receive(events, len(producers))


def _receive(events: _Events, running: int) -> Iterator[tuple[str, Event]]:
    while running:
        name, event = events.get()
        if isinstance(event, Exception) and not isinstance(event, HostError):
            raise event
        if not isinstance(event, str):
            running -= 1
        yield name, event


def _produce(name: str, producer: Producer, events: _Events) -> None:
    """Queue a command's lines, and then its exit code or error."""

    def put(line: bytes) -> None:
        events.put((name, line.decode("utf-8", "replace").removesuffix("\n")))

    end: Event | Exception
    try:
        end = copy_output(producer, put)
    except OSError as error:  # such as too many open files
        end = HostError("read the output of", name, error)
    except Exception as error:  # noqa: BLE001  `merge_lines` yields it, or raises it again
        end = error
    events.put((name, end))


def copy_output(producer: Producer, write: Callable[[bytes], object]) -> int:
    """Pass a command's output to `write` unchanged, as it arrives; return its exit code."""
    pipe, exit_code = start_producer(producer)
    with pipe:
        while line := pipe.readline(MAX_LINE_BYTES):
            write(line)
    return exit_code.result()


def start_producer(producer: Producer) -> tuple[BinaryIO, Future[int]]:
    """Start a command in a thread; return its output, which the caller closes, and its result."""
    read_end, write_end = os.pipe()
    exit_code: Future[int] = Future()

    def run() -> None:
        try:
            with os.fdopen(write_end, "wb") as output:
                result = producer(output)
            exit_code.set_result(result)
        except Exception as error:  # noqa: BLE001  `result` raises it again
            exit_code.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return os.fdopen(read_end, "rb"), exit_code


def open_input(path: str) -> BinaryIO | None:
    """Open a file for a command's standard input; None if it cannot be read."""
    try:
        return open(path, "rb")
    except OSError:
        return None


def run_into(command: Sequence[str], output: BinaryIO) -> int:
    """Run a local program without a time limit, and return its exit code; raises HostError."""
    try:
        return subprocess.call(command, stdin=subprocess.DEVNULL, stdout=output)
    except OSError as error:
        raise HostError("run", command[0], error.strerror) from error


class _RejectedError(Exception):
    """The file does not have the expected digest."""


def receive_file(
    path: Path, write: Callable[[BinaryIO], None], is_intact: Callable[[str], bool]
) -> bool:
    """Let `write` fill a file of mode 600; move it to `path` if `is_intact` accepts its SHA-256.

    Returns whether the digest was accepted. Raises HostError if the file cannot be written.
    """
    try:
        with replacing(path) as (temporary, _):
            with temporary.open("wb") as output:
                write(output)
            if not is_intact(_sha256(temporary)):
                raise _RejectedError
    except _RejectedError:
        return False
    except OSError as error:
        raise HostError("write", path, error.strerror or error) from error
    return True


def _sha256(path: Path) -> str:
    digest = hashlib.sha256()
    with path.open("rb") as file:
        while chunk := file.read(CHUNK_BYTES):
            digest.update(chunk)
    return digest.hexdigest()

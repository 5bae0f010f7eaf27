"""Reads the logs of a node's tasks from its own Engine, which needs no other node to answer.

It runs there as a standalone script: machine/ssh/remote_programs.py describes what it may use.
It prints one `Message` of logs.py on each line.
"""

import contextlib
import json
import os
import re
import select
import sys
import threading
import time
from collections.abc import Iterator
from datetime import datetime
from http.client import HTTPException
from typing import Any
from urllib.parse import urlencode

from nodeagent.machine.ssh.remote_programs import ask_engine, connect_to_engine, is_engine_running

HEARTBEAT_S = 1.0
MAX_TEXT_BYTES = 2**16  # a longer line is split
_ENGINE_TIMEOUT_S = 15.0  # for the next part of a log that is not followed
_MAX_PARALLEL = 32  # containers whose earlier lines are read at once
_PIECE_BYTES = 2**14  # the Engine splits a longer line into messages: moby daemon/logger/copier.go
_TIMESTAMP = re.compile(rb"(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d)\.(\d{9})(Z|[+-]\d\d:\d\d) ")
_TIMESTAMP_BYTES = 31  # in UTC, with its space
_STDOUT, _STDERR, _ENGINE_ERROR = 1, 2, 3  # the first byte of a frame
_printing = threading.Lock()

#: By the container's id, the position of the last line on stdout and on stderr. A position is a
#: time in ns and a number among the lines with that time. Only within a stream do the times ascend.
Cursors = dict[str, list[list[int]]]


def advance(cursors: Cursors, container: str, stream: int, position: "list[int]") -> None:
    """Record a line. Whatever came before a container's first line was left out on purpose."""
    start = [position[0], -1]
    cursors.setdefault(container, [start, start])[stream - _STDOUT] = position


def print_logs(query: "dict[str, Any]") -> None:
    """Print the lines that a `NodeQuery` asks for, until they end or standard input does."""
    threading.Thread(target=_send_heartbeats, daemon=True).start()
    try:
        if not is_engine_running():
            raise OSError("its Docker Engine is not running")
        _LogReader(query).run()
    except (OSError, ValueError, HTTPException) as error:
        _print(kind="error", text=str(error) or "its Docker Engine does not answer")
    os._exit(0)


def _send_heartbeats() -> None:
    while not select.select([sys.stdin], [], [], HEARTBEAT_S)[0]:
        _print(kind="heartbeat")
    os._exit(0)


def _print(**message: object) -> None:
    with _printing:
        try:
            print(json.dumps(message), flush=True)
        except OSError:
            os._exit(0)


class _LogReader:
    """Reads each selected container's log in a thread of its own."""

    def __init__(self, query: "dict[str, Any]") -> None:
        self._query = query
        self._cursors: Cursors = query["cursors"]
        self._since_ns: int = query["since_ns"]
        self._begun: set[str] = set()  # the containers' ids
        self._catching_up = threading.Semaphore(_MAX_PARALLEL)

    def run(self) -> None:
        started_ns = time.time_ns()
        if self._query["max_lines"] == 0:
            self._since_ns = max(self._since_ns, started_ns)
        if not self._query["follows"]:
            self._catch_up()
            return
        filters = json.dumps({"type": ["container"], "event": ["start"]})
        with _get("/events", None, since=_seconds(started_ns), filters=filters) as events:
            self._catch_up()
            with contextlib.suppress(HTTPException):
                for line in events:
                    actor = json.loads(line)["Actor"]  # noqa: TID251 - a script cannot import ours
                    self._begin(actor["ID"], actor["Attributes"], None)
        raise OSError("its Docker Engine has stopped")

    def _catch_up(self) -> None:
        """Print the earlier lines of the containers that exist, and begin to follow them."""
        max_lines, history_ends = self._query["max_lines"], []
        for listed in ask_engine("/containers/json?all=1"):
            if listed["State"] != "created":
                history_ends.append(self._begin(listed["Id"], listed["Labels"], max_lines))
        for history_end in history_ends:
            history_end.wait()
        _print(kind="caught-up", at_ns=self._since_ns)

    def _begin(self, container: str, labels: Any, max_lines: "int | None") -> threading.Event:
        """Start to read a container if it is selected. The event is set after its earlier lines."""
        history_end = threading.Event()
        labels, query = labels or {}, self._query
        task = labels.get("com.docker.swarm.task.name", "")
        is_in_stack = query["stack"] and labels.get("com.docker.stack.namespace") == query["stack"]
        is_named = task.partition(".")[0] in query["services"]
        is_selected = task and (is_in_stack or is_named) and task.startswith(query["task_prefix"])
        if is_selected and container not in self._begun:
            self._begun.add(container)
            arguments = (container, task, max_lines, history_end)
            threading.Thread(target=self._read, args=arguments, daemon=True).start()
        else:
            history_end.set()
        return history_end

    def _read(
        self, container: str, task: str, max_lines: "int | None", history_end: threading.Event
    ) -> None:
        try:
            with self._catching_up:
                details = ask_engine(f"/containers/{container}/json")
                self._copy(details, task, max_lines, follows=False)
            history_end.set()
            # Following can end before the log does, so the last request is made after the exit.
            while self._query["follows"] and details["State"]["Running"]:
                self._copy(details, task, None, follows=True)
                if not is_engine_running():
                    break
                details = ask_engine(f"/containers/{container}/json")
                self._copy(details, task, None, follows=False)
                threading.Event().wait(HEARTBEAT_S)
        except (OSError, ValueError, HTTPException) as error:
            is_removed = re.match("the Engine answers 40[49]", str(error))
            if not is_removed and is_engine_running():
                _print(kind="unreadable", task=task, text=str(error))
        finally:
            history_end.set()

    def _copy(self, details: Any, task: str, max_lines: "int | None", *, follows: bool) -> None:
        """Print a container's lines from its cursor, or else the last `max_lines`."""
        container = details["Id"]
        skipped = dict(enumerate(self._cursors.get(container, ()), _STDOUT))
        since_ns = self._since_ns
        if skipped:  # a line can be written a moment after a later line of the other stream
            since_ns = max(since_ns, max(skipped.values())[0] - 10**9)
        options = {"stdout": 1, "stderr": 1, "timestamps": 1, "follow": int(follows)}
        tail = max_lines if max_lines and not skipped else "all"
        path, timeout_s = f"/containers/{container}/logs", None if follows else _ENGINE_TIMEOUT_S
        with _get(path, timeout_s, since=_seconds(since_ns), tail=tail, **options) as response:
            messages = (
                _terminal_messages(response) if details["Config"]["Tty"] else _frames(response)
            )
            for stream, position, text in _lines(messages):
                if position <= skipped.get(stream, []):
                    continue
                skipped.pop(stream, None)  # or a clock that is set back would hide lines
                advance(self._cursors, container, stream, position)
                source = {"task": task, "container": container, "stream": stream}
                _print(kind="line", at_ns=position[0], number=position[1], text=text, **source)


@contextlib.contextmanager
def _get(path: str, timeout_s: "float | None", **parameters: object) -> "Iterator[Any]":
    """Yield the Engine's response, to be read as it arrives; raises OSError."""
    with contextlib.closing(connect_to_engine(timeout_s)) as connection:
        connection.request("GET", f"{path}?{urlencode(parameters)}")
        with connection.getresponse() as response:
            if response.status != 200:
                message = json.load(response).get("message")
                raise OSError(f"the Engine answers {response.status}: {message}")
            yield response


def _seconds(at_ns: int) -> str:
    return f"{at_ns // 10**9}.{at_ns % 10**9:09}"


# -- The format of a log: https://docs.docker.com/reference/api/engine/, ContainerAttach


def _frames(response: Any) -> "Iterator[tuple[int, bytes]]":
    """Yield each message with its stream."""
    while header := response.read(8):
        message = response.read(int.from_bytes(header[4:], "big"))
        if header[0] == _ENGINE_ERROR:
            raise OSError(message.decode("utf-8", "replace"))
        yield _STDERR if header[0] == _STDERR else _STDOUT, message


def _terminal_messages(response: Any) -> "Iterator[tuple[int, bytes]]":
    """The log of a container with a terminal has only one stream, and no frames."""
    while message := response.readline(_TIMESTAMP_BYTES + _PIECE_BYTES):
        yield _STDOUT, message


def _lines(messages: "Iterator[tuple[int, bytes]]") -> "Iterator[tuple[int, list[int], str]]":
    """Join the pieces of long lines, and yield each line with its stream and position."""
    unfinished: dict[int, bytes] = {}
    positions = {_STDOUT: [0, 0], _STDERR: [0, 0]}
    for stream, message in messages:
        last_ns, number = positions[stream]
        at_ns, piece = _split_timestamp(message, last_ns)
        if stream not in unfinished:
            positions[stream] = [at_ns, number + 1 if at_ns == last_ns else 0]
        text = unfinished.pop(stream, b"") + piece
        is_continued = len(piece) == _PIECE_BYTES and not piece.endswith(b"\n")
        if is_continued and len(text) < MAX_TEXT_BYTES:
            unfinished[stream] = text
        else:
            yield stream, positions[stream], text.decode("utf-8", "replace").rstrip("\r\n")
    for stream, text in unfinished.items():
        yield stream, positions[stream], text.decode("utf-8", "replace")


def _split_timestamp(message: bytes, default_ns: int) -> "tuple[int, bytes]":
    found = _TIMESTAMP.match(message)
    if found is None:
        return default_ns, message
    moment = datetime.fromisoformat((found[1] + found[3].replace(b"Z", b"+00:00")).decode())
    return int(moment.timestamp()) * 10**9 + int(found[2]), message[found.end() :]

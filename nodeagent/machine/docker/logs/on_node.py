"""Reads the logs of a node's tasks, which needs no other node to answer.

It runs there: see machine/ssh/calls.py.
It prints each `Message` of laptop/applications/logs.py on a line. A message of the kind `lines` is
followed by a compressed batch of records, in the format of the driver json-file.

The files of that driver are read directly. The Engine needs several times as long for them, and
while it follows a log, it skips whole files if it falls behind a burst (moby
daemon/logger/loggerutils/follow.go). The logs of other drivers are read through the Engine.
"""

import abc
import base64
import codecs
import contextlib
import heapq
import json
import os
import re
import resource
import select
import socket
import subprocess
import sys
import threading
import time
import zlib
from collections.abc import Callable, Iterator
from datetime import datetime, timezone
from typing import Any

from nodeagent.core import paths
from nodeagent.machine.docker.engine_requests import EngineRefusal, is_engine_running
from nodeagent.machine.docker.socket_owner import refuse_other_engine
from nodeagent.machine.ssh.remote_programs import read_text

HEARTBEAT_S = 1.0
BATCH_BYTES = 2**17  # and the rest of the last record
PIECE_BYTES = 2**14  # the Engine splits a longer line into records: moby daemon/logger/copier.go
ROTATED = "Docker has rotated its log faster than it could be read"
MAX_SHORT_BYTES = 2**19
_SHORT_TIMEOUT_S = 3.0  # without heartbeats
_ENGINE_TIMEOUT_S = 15.0  # for the next part of a log that is not followed
_POLL_S = 0.05  # for new records in a file
_MAX_SPOOL_BYTES = 2**30
_SPOOL_DIRECTORY = "/var/tmp"  # /tmp may be in memory
_TIMESTAMP = re.compile(rb"(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d)(\.\d{9})(Z|[+-]\d\d:\d\d) ")
_TIMESTAMP_BYTES = 36  # at most, with its space
_STDERR, _ENGINE_ERROR = 2, 3  # the first byte of a frame
_END_OF_LINE = rb'\n","stream":'  # in a record that is a whole line, or the last piece of one
_CLUSTER_SECRET = r'"([0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}|[A-Za-z0-9+/]{43}=)"'
_printing = threading.Lock()

#: A time in UTC as json-file writes it, without the `Z`: `2027-01-05T16:38:01.25`. Its fraction has
#: no trailing zeros. Such texts compare as their times do, and "" is before all others.
LogTime = str


def log_time(at: float) -> LogTime:
    """Convert a time in s since 1970."""
    text = f"{datetime.fromtimestamp(at, timezone.utc):%Y-%m-%dT%H:%M:%S.%f}"
    return text.rstrip("0").rstrip(".")


def print_logs(query: "dict[str, Any]") -> None:
    """Print the lines that a `NodeQuery` asks for, until they end or standard input does."""
    threading.Thread(target=_send_heartbeats, daemon=True).start()
    spool = _Spool() if query["follows"] else None
    _send_logs(query, spool.put if spool else _print)
    if spool:
        spool.drain()
    os._exit(0)


def short_logs(query: "dict[str, Any]") -> str:
    """Return what `print_logs` would print, in base64; "" if that is much or takes long."""
    messages, deadline = bytearray(), time.monotonic() + _SHORT_TIMEOUT_S

    def collect(message: bytes) -> None:
        messages.extend(message)
        if len(messages) > MAX_SHORT_BYTES or time.monotonic() > deadline:
            raise _NotShortError

    try:
        _send_logs(query, collect)
    except _NotShortError:
        return ""
    return base64.b64encode(messages).decode()


class _NotShortError(Exception):
    pass


def _send_logs(query: "dict[str, Any]", send: "Callable[[bytes], None]") -> None:
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)  # all logs are open at once
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    try:
        if not is_engine_running():
            raise OSError("its Docker Engine is not running")
        _LogReader(query, send).run()
    except (OSError, ValueError) as error:
        send(_message("error", text=str(error) or "its Docker Engine does not answer"))


# -- Output


def _send_heartbeats() -> None:
    while not select.select([sys.stdin], [], [], HEARTBEAT_S)[0]:
        _print(_message("heartbeat"))
    os._exit(0)


def _message(kind: str, **fields: object) -> bytes:
    return json.dumps({"kind": kind, **fields}).encode() + b"\n"


def _print(message: bytes) -> None:
    with _printing:
        try:
            sys.stdout.buffer.write(message)
            sys.stdout.buffer.flush()
        except OSError:
            os._exit(0)


class _Spool:
    """Keeps messages in a file without a name until they are printed.

    A followed log has to be read before Docker rotates it away, however slowly the user reads.
    """

    def __init__(self) -> None:
        import tempfile

        self._changed = threading.Condition()
        self._sizes: list[int] = []  # of the messages that the printer has not taken yet
        self._end = self._room = 0
        with contextlib.suppress(OSError):  # logs are needed even if the disk is not writable
            # It stays open until the script ends, which also deletes it.
            self._file = tempfile.TemporaryFile(dir=_SPOOL_DIRECTORY)  # noqa: SIM115
            disk = os.statvfs(_SPOOL_DIRECTORY)
            self._room = min(disk.f_bavail * disk.f_frsize // 4, _MAX_SPOOL_BYTES)
        threading.Thread(target=self._print_all, daemon=True).start()

    def put(self, message: bytes) -> None:
        """If there is no room, wait until all earlier messages are printed."""
        with self._changed:
            if self._append(message):
                self._sizes.append(len(message))
                self._end += len(message)
                self._changed.notify_all()
            else:
                self.drain()
                _print(message)

    def drain(self) -> None:
        with self._changed:
            self._changed.wait_for(lambda: not self._end)

    def _append(self, message: bytes) -> bool:
        if self._end + len(message) > self._room:
            return False
        try:
            return os.pwrite(self._file.fileno(), message, self._end) == len(message)
        except OSError:
            return False

    def _print_all(self) -> None:
        start = 0
        while True:
            with self._changed:
                if start and start == self._end:
                    start = self._end = self._file.truncate(0)
                    self._changed.notify_all()
                self._changed.wait_for(lambda: self._sizes)
                sizes, self._sizes = self._sizes, []
            for size in sizes:
                _print(os.pread(self._file.fileno(), size, start))
                start += size


# -- All containers


class _LogReader:
    """Prints the earlier batches in the order of their first times, and then follows each log."""

    def __init__(self, query: "dict[str, Any]", send: "Callable[[bytes], None]") -> None:
        self._query = query
        self._since: LogTime = query["since"]
        self._begun: set[str] = set()  # the containers' ids
        self._send = send
        self._watching_journal = threading.Lock()  # never released
        self._tasks: dict[str, str] = {}  # by the id, for the logs that the Engine follows
        files = (paths.SECRETS, paths.NODE_TOKEN, paths.CONSUL_KEYS, paths.CONSUL_TOKENS)
        found = re.findall(_CLUSTER_SECRET, "".join(map(read_text, files)))
        self._secrets = {secret.encode() for secret in found}

    def run(self) -> None:
        now = time.time()
        if self._query["max_lines"] == 0:
            self._since = max(self._since, log_time(now))
        logs = []
        for listed in json.load(_get("/containers/json?all=1")):
            if listed["State"] != "created":
                logs += self._open(listed["Id"], listed["Labels"], self._query["max_lines"])
        earlier = [self._messages(log, log.earlier_batches()) for log in logs]
        for _, message in heapq.merge(*earlier, key=lambda each: each[0]):
            self._send(message)
        self._send(_message("caught-up", since=self._since))
        if not self._query["follows"]:
            return
        for log in logs:
            threading.Thread(target=self._follow, args=(log,), daemon=True).start()
        from urllib.parse import quote

        filters = quote(json.dumps({"type": ["container"], "event": ["start"]}))
        with contextlib.suppress(OSError):
            for line in _get(f"/events?since={now:.6f}&filters={filters}", None):
                actor = json.loads(line)["Actor"]
                for log in self._open(actor["ID"], actor["Attributes"], None):
                    threading.Thread(target=self._follow_new, args=(log,), daemon=True).start()
        raise OSError("its Docker Engine has stopped")

    def _open(self, container: str, labels: Any, max_lines: "int | None") -> "list[_Log]":
        """Return a container's log, if it is selected and is not being read yet."""
        labels, query = labels or {}, self._query
        task = labels.get("com.docker.swarm.task.name", "")
        is_in_stack = query["stack"] and labels.get("com.docker.stack.namespace") == query["stack"]
        is_named = task.partition(".")[0] in query["services"]
        is_selected = task and (is_in_stack or is_named) and task.startswith(query["task_prefix"])
        if not is_selected or container in self._begun:
            return []
        self._begun.add(container)
        try:
            details = _inspect(container)
        except OSError as error:
            self._report(task, error)
            return []
        since = self._since
        if container in query["cursors"]:
            since, max_lines = _before(query["cursors"][container]), None
        kind = _FileLog if _has_readable_files(details) else _EngineLog
        return [kind(details, task, since, max_lines)]

    def _follow_new(self, log: "_Log") -> None:
        for _, message in self._messages(log, log.earlier_batches()):
            self._send(message)
        self._follow(log)

    def _follow(self, log: "_Log") -> None:
        if not log.is_running:
            return
        if isinstance(log, _EngineLog):
            self._tasks[log.container] = log.task
            if self._watching_journal.acquire(blocking=False):
                threading.Thread(target=self._report_skipped_files, daemon=True).start()
        for _, message in self._messages(log, log.new_batches()):
            self._send(message)

    def _messages(self, log: "_Log", batches: "Iterator[bytes]") -> "Iterator[tuple[str, bytes]]":
        """Yield each batch as a message, with the time of its first record."""
        try:
            for batch in batches:
                if log.has_gap:
                    log.has_gap = False
                    yield "", _message("gap", task=log.task, text=ROTATED)
                body = zlib.compress(self._without_secrets(batch), 1)
                source = {"task": log.task, "container": log.container}
                header = _message("lines", size=len(body), repeats=log.repeats, **source)
                log.repeats = False
                yield _time_of(batch[: batch.find(b"\n")]), header + body
        except (OSError, ValueError, EOFError, zlib.error) as error:
            log.is_running = False
            self._report(log.task, error)

    def _without_secrets(self, batch: bytes) -> bytes:
        """Remove this node's keys and tokens, which no pattern could tell from other ids."""
        for secret in self._secrets:
            batch = batch.replace(secret, b"[redacted]")
        return batch

    def _report(self, task: str, error: Exception) -> None:
        is_removed = isinstance(error, EngineRefusal) and error.status in (404, 409)
        if not is_removed and (not self._query["follows"] or is_engine_running()):
            self._send(_message("unreadable", task=task, text=str(error)))

    def _report_skipped_files(self) -> None:
        """The Engine tells only its own log that a follower has missed files, since Docker 23."""
        # setpriv ends journalctl with this process.
        words = ["setpriv", "--pdeathsig=TERM", "journalctl", "-fn0", "-ocat", "-u"]
        with contextlib.suppress(OSError):
            command = [*words, paths.ENGINE_UNIT]
            journal = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
            for line in journal.stdout or ():
                found = re.search(rb"file rotations were missed.*/containers/(\w+)/", line)
                if found and found[1].decode() in self._tasks:
                    self._send(_message("gap", task=self._tasks[found[1].decode()], text=ROTATED))


# -- One container


class _Log(abc.ABC):
    """Yields a container's earlier records and then its new ones, in batches."""

    def __init__(self, details: Any, task: str, since: LogTime, max_lines: "int | None") -> None:
        self.container: str = details["Id"]
        self.task = task
        self.is_running: bool = details["State"]["Running"]
        self.repeats = True  # the next batch may begin with records that were already sent
        self.has_gap = False  # records may be missing before the next batch
        self._details = details
        self._since = since  # "" as soon as it is reached, or a clock that is set back hides lines
        self._max_lines = max_lines

    def earlier_batches(self) -> "Iterator[bytes]":
        """The batches are full, so the first shows whether it begins within a private key."""
        batch = bytearray()
        for records in self._earlier_records():
            batch += self._wanted(records)
            if len(batch) >= BATCH_BYTES:
                yield bytes(batch)
                batch.clear()
        if batch:
            yield bytes(batch)

    def new_batches(self) -> "Iterator[bytes]":
        return filter(None, map(self._wanted, self._new_records()))

    @abc.abstractmethod
    def _earlier_records(self) -> "Iterator[bytes]":
        """Yield the records that the log has now, several at a time."""

    @abc.abstractmethod
    def _new_records(self) -> "Iterator[bytes]":
        """Yield the following records as they are written."""

    def _wanted(self, records: bytes) -> bytes:
        """Leave out the records before `since`."""
        if not self._since:
            return records
        if _time_of(records) < self._since:
            return b""
        since, self._since = self._since, ""
        lines = records.splitlines(keepends=True)
        return b"".join(lines[next(n for n, line in enumerate(lines) if _time_of(line) >= since) :])


def _time_of(records: bytes) -> LogTime:
    """Return the time of the last record; "" if there is none."""
    start = records.rfind(b'"time":"')
    return records[start + 8 : start + 38].partition(b"Z")[0].decode() if start >= 0 else ""


def _seconds(at: LogTime) -> int:
    return int(datetime.fromisoformat(f"{at[:19]}+00:00").timestamp()) if at else 0


def _before(at: LogTime) -> LogTime:
    """Return where to continue: a line can follow a slightly later line of the other stream."""
    return log_time(max(_seconds(at) - 1, 0))


# -- The files of the driver json-file: https://docs.docker.com/engine/logging/drivers/json-file/


def _has_readable_files(details: Any) -> bool:
    """If only one file is kept, only the Engine knows how often it was replaced."""
    driver = details["HostConfig"]["LogConfig"]
    options = driver.get("Config") or {}
    is_replaced = "max-size" in options and options.get("max-file", "1") == "1"
    return driver["Type"] == "json-file" and not is_replaced and os.path.exists(details["LogPath"])


class _FileLog(_Log):
    """Rotation renames and compresses the files, so each is recognised by its first record."""

    def _earlier_records(self) -> "Iterator[bytes]":
        files, missing = [], self._max_lines
        for first_record, file in _newest_files(self._details["LogPath"]):
            files.append(file)
            if missing is not None:
                missing -= _seek_last_lines(file, missing)
            if (missing or 0) < 0 or "" < _time_of(first_record) < self._since:
                break
        if not files:  # the container has just been removed
            self.is_running = False
            return
        self._file, *older = files
        end = _size(self._file)  # a task may write faster than the user reads
        for file in reversed(older):
            with file:
                yield from _batches(file)
        yield from _batches(self._file, end)
        if not self.is_running:
            self._file.close()

    def _new_records(self) -> "Iterator[bytes]":
        path, file = self._details["LogPath"], self._file
        while True:
            is_removed = not os.path.exists(os.path.dirname(path))
            is_rotated = False
            with contextlib.suppress(FileNotFoundError):  # in the middle of a rotation
                current = os.stat(path)
                is_rotated = not os.path.samestat(current, os.fstat(file.fileno()))
                if not is_rotated and current.st_size < file.tell():  # logrotate's `copytruncate`
                    self.has_gap = True
                    file.seek(0)
            newer = self._files_after(file) if is_rotated else []
            yield from _batches(file)
            if is_removed:
                file.close()
                return
            if not newer:
                threading.Event().wait(_POLL_S)
            for successor in newer:
                file.close()
                file = successor
                yield from _batches(file)

    def _files_after(self, file: Any) -> "list[Any]":
        position = file.tell()
        file.seek(0)
        own_record = file.readline()
        file.seek(position)
        newer: list[Any] = []
        for first_record, other in _newest_files(self._details["LogPath"]):
            if first_record == own_record:
                other.close()
                return newer
            newer.insert(0, other)
        self.has_gap = bool(newer)
        return newer


def _newest_files(path: str) -> "Iterator[tuple[bytes, Any]]":
    """Open a log's files from the newest to the oldest, and yield each with its first record.

    A rotation may run meanwhile. It only moves files to higher numbers, one by one.
    """
    seen, number, absent = set(), 0, 0
    while absent < 3:
        file = _open_rotated(f"{path}.{number}" if number else path)
        number, absent = number + 1, 0 if file else absent + 1
        if file is None:
            continue
        first_record = file.readline()
        file.seek(0)
        if first_record in seen:
            file.close()
        else:
            seen.add(first_record)
            yield first_record, file


def _open_rotated(path: str) -> Any:
    """The Engine deletes the plain file only when the compressed one is complete."""
    with contextlib.suppress(FileNotFoundError):
        return open(path, "rb")
    if os.path.exists(f"{path}.gz"):
        import gzip

        with contextlib.suppress(FileNotFoundError):
            return gzip.open(f"{path}.gz")
    return None


def _size(file: Any) -> "int | None":
    """Return None for a compressed file."""
    return None if file.name.endswith(".gz") else os.fstat(file.fileno()).st_size


def _seek_last_lines(file: Any, wanted: int) -> int:
    """Go to the start of a file's last lines. Return how many it has, or a count above `wanted`."""
    size, span = _size(file), 256 * (wanted + 1)
    while True:
        if file.seek(max((size or 0) - span, 0)):
            file.readline()
        start = file.tell()
        count = sum(batch.count(_END_OF_LINE) for batch in _batches(file, size))
        if count > wanted or span >= (size or 0):
            break
        span *= 8
    file.seek(start)
    ends = (record for record in file if _END_OF_LINE in record)
    for _ in range(count - wanted):
        next(ends, None)
    return count


def _batches(file: Any, end: "int | None" = None) -> "Iterator[bytes]":
    """Yield the whole records up to a position, or to the end. The last may still be written."""
    while end is None or file.tell() < end:
        batch = file.read(BATCH_BYTES if end is None else min(BATCH_BYTES, end - file.tell()))
        if not batch.endswith(b"\n"):
            batch += file.readline()
        length = batch.rfind(b"\n") + 1
        if length < len(batch):
            file.seek(length - len(batch), os.SEEK_CUR)
        if not length:
            return
        yield batch[:length]


# -- The Engine's API: https://docs.docker.com/reference/api/engine/, ContainerAttach


class _EngineLog(_Log):
    _next_since: LogTime = ""  # for the next request

    def _earlier_records(self) -> "Iterator[bytes]":
        self._first_since = self._next_since = self._since
        yield from self._request("all" if self._max_lines is None else self._max_lines)

    def _new_records(self) -> "Iterator[bytes]":
        # Following can end before the log does, so the last request is made after the exit.
        while self.is_running:
            yield from self._request("all", follows=True)
            self.is_running = is_engine_running() and _inspect(self.container)["State"]["Running"]
            if is_engine_running():
                yield from self._request("all")
            threading.Event().wait(HEARTBEAT_S)

    def _request(self, tail: object, *, follows: bool = False) -> "Iterator[bytes]":
        self._since, self.repeats = self._next_since, True
        options = f"since={_seconds(self._since)}&tail={tail}&follow={int(follows)}"
        path = f"/containers/{self.container}/logs?stdout=1&stderr=1&timestamps=1&{options}"
        with _get(path, None if follows else _ENGINE_TIMEOUT_S) as response:
            for batch in _as_records(response, has_terminal=self._details["Config"]["Tty"]):
                self._next_since = max(_before(_time_of(batch)), self._first_since)
                yield batch
        if not follows:  # a response has no mark at its end, and the Engine may have died
            with _get("/_ping") as response:
                response.read()


def _as_records(response: Any, *, has_terminal: bool) -> "Iterator[bytes]":
    """Convert the Engine's messages as they arrive. A character can span two of them."""
    decoder = codecs.getincrementaldecoder("utf-8")
    decoders = {"stdout": decoder("replace"), "stderr": decoder("replace")}
    data, at, received = b"", "", b"first"
    while received:
        received = response.read1(BATCH_BYTES)
        messages, data = (_split_lines if has_terminal else _split_frames)(data + received)
        if has_terminal and data and not received:  # the last line has no newline
            messages.append(("stdout", data))
        records = []
        for stream, message in messages:
            found = _TIMESTAMP.match(message)
            at = _in_utc(found) if found else at
            text = json.dumps(decoders[stream].decode(message[found.end() if found else 0 :]))
            records.append(f'{{"log":{text},"stream":"{stream}","time":"{at}Z"}}\n')
        if records:
            yield "".join(records).encode()


def _split_frames(data: bytes) -> "tuple[list[tuple[str, bytes]], bytes]":
    """Return the whole messages with their streams, and the rest."""
    messages, start = [], 0
    while (end := start + 8 + int.from_bytes(data[start + 4 : start + 8], "big")) <= len(data):
        if data[start] == _ENGINE_ERROR:
            raise OSError(data[start + 8 : end].decode("utf-8", "replace"))
        messages.append(("stderr" if data[start] == _STDERR else "stdout", data[start + 8 : end]))
        start = end
    return messages, data[start:]


def _split_lines(data: bytes) -> "tuple[list[tuple[str, bytes]], bytes]":
    """The log of a container with a terminal has only one stream, and no frames."""
    messages, start = [], 0
    while found := _TIMESTAMP.match(data, start):
        limit = found.end() + PIECE_BYTES
        end = data.find(b"\n", start, limit) + 1 or limit
        if end > len(data):
            break
        messages.append(("stdout", data[start:end]))
        start = end
    if not found and len(data) - start >= _TIMESTAMP_BYTES:
        raise OSError("the Engine's answer is unclear")
    return messages, data[start:]


def _in_utc(timestamp: Any) -> LogTime:
    second, fraction, zone = (part.decode() for part in timestamp.groups())
    if zone != "Z":
        second = log_time(datetime.fromisoformat(second + zone).timestamp())
    return str(second + fraction.rstrip("0").rstrip("."))


def _inspect(container: str) -> Any:
    with _get(f"/containers/{container}/json") as response:
        return json.load(response)


def _get(path: str, timeout_s: "float | None" = _ENGINE_TIMEOUT_S) -> Any:
    """Return the body of the Engine's response as a file; raises OSError.

    With HTTP/1.1, each line of a log would be a chunk, and http.client is slow to load and to read.
    """
    refuse_other_engine(paths.ENGINE_SOCKET, _ENGINE_TIMEOUT_S)
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(_ENGINE_TIMEOUT_S)
        connection.connect(str(paths.ENGINE_SOCKET))
        connection.sendall(f"GET {path} HTTP/1.0\r\nHost: docker\r\n\r\n".encode())
        response = connection.makefile("rb", BATCH_BYTES)
        status = response.readline().split()[1:2]
        while response.readline().strip():
            pass
        connection.settimeout(timeout_s)
    if not status:
        raise OSError("its Docker Engine does not answer")
    if status != [b"200"]:
        raise EngineRefusal(int(status[0]), json.load(response).get("message"))
    return response

"""Reads a log from the Engine: https://docs.docker.com/reference/api/engine/, ContainerAttach."""

from __future__ import annotations

import codecs
import json
import re
import threading
from collections.abc import Iterator
from datetime import datetime
from typing import Any

from nodeagent.machine.docker.engine_requests import is_engine_running, open_engine_response
from nodeagent.machine.docker.logs.container_log import ContainerLog
from nodeagent.machine.docker.logs.messages import BATCH_BYTES, HEARTBEAT_S, PIECE_BYTES
from nodeagent.machine.docker.logs.times import (
    LogTime,
    log_time,
    resume_time,
    time_of,
    whole_seconds,
)

_TIMESTAMP = re.compile(rb"(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d)(\.\d{9})(Z|[+-]\d\d:\d\d) ")
_TIMESTAMP_BYTES = 36  # at most, with its space
_STDERR, _ENGINE_ERROR = 2, 3  # the first byte of a frame


def inspect_container(container: str) -> Any:
    with open_engine_response(f"/containers/{container}/json") as response:
        return json.load(response)


class EngineLog(ContainerLog):
    _next_since: LogTime = ""  # for the next request

    def _earlier_records(self) -> Iterator[bytes]:
        self._first_since = self._next_since = self._since
        yield from self._request("all" if self._max_lines is None else self._max_lines)

    def _new_records(self) -> Iterator[bytes]:
        # Following can end before the log does, so the last request is made after the exit.
        while self.is_running:
            yield from self._request("all", follows=True)
            self.is_running = (
                is_engine_running() and inspect_container(self.container)["State"]["Running"]
            )
            if is_engine_running():
                yield from self._request("all")
            threading.Event().wait(HEARTBEAT_S)

    def _request(self, tail: object, *, follows: bool = False) -> Iterator[bytes]:
        self._since, self.repeats = self._next_since, True
        options = f"since={whole_seconds(self._since)}&tail={tail}&follow={int(follows)}"
        path = f"/containers/{self.container}/logs?stdout=1&stderr=1&timestamps=1&{options}"
        with open_engine_response(path, may_pause=follows) as response:
            for batch in _as_records(response, has_terminal=self._details["Config"]["Tty"]):
                self._next_since = max(resume_time(time_of(batch)), self._first_since)
                yield batch
        if not follows:  # a response has no mark at its end, and the Engine may have died
            with open_engine_response("/_ping") as response:
                response.read()


def _as_records(response: Any, *, has_terminal: bool) -> Iterator[bytes]:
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


def _split_frames(data: bytes) -> tuple[list[tuple[str, bytes]], bytes]:
    """Return the whole messages with their streams, and the rest."""
    messages, start = [], 0
    while (end := start + 8 + int.from_bytes(data[start + 4 : start + 8], "big")) <= len(data):
        if data[start] == _ENGINE_ERROR:
            raise OSError(data[start + 8 : end].decode("utf-8", "replace"))
        messages.append(("stderr" if data[start] == _STDERR else "stdout", data[start + 8 : end]))
        start = end
    return messages, data[start:]


def _split_lines(data: bytes) -> tuple[list[tuple[str, bytes]], bytes]:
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

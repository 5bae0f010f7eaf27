"""The Engine API (https://docs.docker.com/reference/api/engine/) on a daemon's socket file."""

from __future__ import annotations

import contextlib
import http.client
import io
import json
import os
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from nodeagent.machine.adapters.http_calls import SocketFile, target
from nodeagent.machine.versions import numbers

NEWEST_API = "1.45"  # newer daemons are asked by this version; older ones by their own


class EngineRefusedError(Exception):
    """The daemon's answer is an error: its status, and what the daemon says."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(text or f"status {status}")
        self.status = status


class EngineClient:
    """A daemon. Each call has a connection of its own, so it also finds a daemon made anew.

    It may wait `timeout_s` for each part of the answer, and raises TimeoutError then, another
    OSError or HTTPException where the connection fails, and EngineRefusedError.
    """

    def __init__(self, socket: Path, timeout_s: float | None) -> None:
        self.timeout_s = timeout_s
        self.api = ""  # the version that both sides know; "" before the first ping
        self.own_api = ""  # the daemon's newest: only that has every field of its objects
        self._socket = socket

    def ping(self) -> None:
        """Find out whether the daemon answers, and which version of the API it knows."""
        with self.stream("GET", "/_ping", {}) as answer:
            version = answer.getheader("Api-Version")
            answer.read()
        if not version:
            raise ValueError("what answers is no Docker Engine")
        self.own_api = version
        self.api = min(version, NEWEST_API, key=numbers)

    def get(self, path: str, **parameters: object) -> Any:
        with self.stream("GET", path, parameters) as answer:
            return json.load(answer)

    def post(self, path: str, body: object = None, **parameters: object) -> Any:
        """Return what the daemon answers; None where it says nothing."""
        with self.stream("POST", path, parameters, body) as answer:
            return json.loads(answer.read() or "null")

    def delete(self, path: str, **parameters: object) -> None:
        with self.stream("DELETE", path, parameters) as answer:
            answer.read()

    @contextlib.contextmanager
    def stream(
        self,
        method: str,
        path: str,
        parameters: Mapping[str, object],
        body: object = None,
        account: str = "",
    ) -> Iterator[http.client.HTTPResponse]:
        """Yield the answer, to be read as it comes.

        A `body` becomes JSON, but for a file. `account` is for a registry; see accounts.py. A path
        that begins with a slash is the same in every version of the API.
        """
        if not path.startswith("/"):
            if not self.api:
                self.ping()
            path = f"/v{self.api}/{path}"
        headers = {"Content-Type": "application/json"}
        if account:
            headers["X-Registry-Auth"] = account
        data: io.BufferedReader | str | None = None
        if isinstance(body, io.BufferedReader):
            data = body
            size = os.fstat(body.fileno()).st_size
            headers |= {"Content-Type": "application/x-tar", "Content-Length": str(size)}
        elif body is not None:
            data = json.dumps(body)
        connection = SocketFile(self._socket, self.timeout_s)
        with contextlib.closing(connection):
            with contextlib.suppress(BrokenPipeError):  # it has answered before it had read all
                connection.request(method, target(path, parameters), data, headers)
            with connection.getresponse() as answer:
                if answer.status >= http.client.BAD_REQUEST:
                    raise EngineRefusedError(answer.status, _explanation(answer.read()))
                yield answer


def messages(answer: http.client.HTTPResponse, alive: Callable[[], object]) -> Iterator[Any]:
    """Yield the messages of an answer that has one on each line; call `alive` at each line."""
    for line in answer:
        alive()
        if line.strip():
            yield json.loads(line)


def without_frames(log: bytes) -> bytes:
    """Return a container's log without the heads that tell its two outputs apart.

    There are none where it has a terminal (Engine API, `ContainerAttach`, "Stream format").
    """
    text = b""
    while log[:1] in (b"\0", b"\1", b"\2") and log[1:4] == b"\0\0\0":
        end = 8 + int.from_bytes(log[4:8], "big")
        text += log[8:end]
        log = log[end:]
    return text + log


def _explanation(body: bytes) -> str:
    """Return what an error says; daemons send JSON, and plain text now and then."""
    text = body.decode("utf-8", "replace").strip()
    try:
        return str(json.loads(text)["message"])
    except (ValueError, KeyError, TypeError):
        return text

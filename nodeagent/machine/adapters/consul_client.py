"""An HTTP client for the local Consul agent, which sends nothing before it has seen a Consul there.

A service of the Swarm that publishes port 8500 gets what is sent there, and would get this node's
tokens. Which of the two answers is decided anew for each connection.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import select
from typing import Any

from nodeagent.machine import json_text
from nodeagent.machine.adapters.http_calls import target
from nodeagent.machine.consul_api import is_consul_page

_MAX_PAGE_BYTES = 1 << 16  # Consul's first page is one line
NOT_CONSUL = "what answers on its port is not Consul"


class NotConsulError(Exception):
    """Something else listens on Consul's port."""

    def __init__(self) -> None:
        super().__init__(NOT_CONSUL)


class ConsulRefusedError(Exception):
    """Consul's answer is an error: its status, and what Consul says."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(f"{status} {text}")
        self.status = status


class ConsulClient:
    """Consul's API on 127.0.0.1.

    A call raises TimeoutError where nothing is answered in time, another OSError or HTTPException
    where the connection fails, NotConsulError, and ConsulRefusedError. What is asked for and not
    there is None. `token` is shown with each call, unless it is "".
    """

    def __init__(self, port: int, timeout_s: float) -> None:
        self.timeout_s = timeout_s
        self.token = ""
        self.index = ""  # of the last answer, for a blocking query
        self._port = port
        self._idle: list[_Connection] = []  # several threads may call at once

    def get(self, path: str, **parameters: object) -> Any:
        return self._call("GET", path, None, parameters)

    def put(self, path: str, body: object = None, **parameters: object) -> Any:
        return self._call("PUT", path, body, parameters)

    def post(self, path: str, body: object = None) -> Any:
        return self._call("POST", path, body, {})

    def delete(self, path: str, body: object = None) -> Any:
        return self._call("DELETE", path, body, {})

    def transfer(self, method: str, path: str, data: bytes | None) -> bytes:
        """Send and receive what is no JSON."""
        status, answer = self._exchange(method, path, data, {})
        if status >= http.client.BAD_REQUEST:
            raise ConsulRefusedError(status, answer.decode("utf-8", "replace"))
        return answer

    def _call(self, method: str, path: str, body: object, parameters: dict[str, object]) -> Any:
        data = None if body is None else json.dumps(body).encode()
        status, answer = self._exchange(method, path, data, parameters)
        text = answer.decode("utf-8", "replace")
        if status == http.client.NOT_FOUND and method == "GET":
            text = "null"
        elif status >= http.client.BAD_REQUEST:
            raise ConsulRefusedError(status, text)
        return json_text.parse_answer(text or "null")

    def _exchange(
        self, method: str, path: str, data: bytes | None, parameters: dict[str, object]
    ) -> tuple[int, bytes]:
        headers = {"X-Consul-Token": self.token} if self.token else {}
        connection = self._connection()
        try:
            connection.request(method, target(f"/v1/{path}", parameters), data, headers)
            response = connection.getresponse()
            answer = response.read()
        except BaseException:
            connection.close()
            raise
        self._idle.append(connection)
        self.index = response.getheader("X-Consul-Index") or ""
        return response.status, answer

    def _connection(self) -> _Connection:
        """Return a connection that nobody else uses: an older one, if Consul has kept it."""
        with contextlib.suppress(IndexError):
            while True:
                connection = self._idle.pop()
                if connection.is_kept():
                    connection.sock.settimeout(self.timeout_s)
                    return connection
                connection.close()
        return _Connection("127.0.0.1", self._port, timeout=self.timeout_s)


class _Connection(http.client.HTTPConnection):
    """A connection over which nothing is sent until the other end has shown to be Consul."""

    def connect(self) -> None:
        """Raises NotConsulError, and the errors of a connection that fails."""
        super().connect()
        try:
            page = self._first_page()
        except http.client.HTTPException as error:
            if isinstance(error, OSError):  # the other end has closed the connection
                raise
            page = ""
        if not is_consul_page(page):
            raise NotConsulError

    def is_kept(self) -> bool:
        """Whether it is open still; there is nothing to read before the next request."""
        if self.sock is None:
            return False
        poll = select.poll()
        poll.register(self.sock, select.POLLIN)
        return not poll.poll(0)

    def _first_page(self) -> str:
        """Return what the server answers to `GET /`; "" where that is too long to be Consul's."""
        self.sock.sendall(b"GET / HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")
        with http.client.HTTPResponse(self.sock, method="GET") as response:
            response.begin()
            page = response.read(_MAX_PAGE_BYTES)
            if not response.isclosed():  # the next answer would begin with the rest of this one
                return ""
        return page.decode("latin-1")

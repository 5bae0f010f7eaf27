"""Sets up py-consul for the local Consul agent.

It changes these defaults of the library:

- No token is sent over a connection before the other end has proved to be Consul (responses.py).
- The token is a header of every request. Several of the library's calls send none.
- The variables CONSUL_HTTP_* and those of `requests` are ignored (machine/network/http_session.py).
- An error status raises ApiError. The library returns False for a 404, and drops the status of
  other errors. The only exception is a GET of a missing object, which returns None.
- JSON that is nested too deeply does not make the whole response unreadable.

Importing the library is slow, so other adapters import this module when they first call Consul.
"""

from __future__ import annotations

import contextlib
import http.client
import json
from collections.abc import Callable, Iterator
from functools import lru_cache, partial
from typing import Any

import consul
import requests
import urllib3
from consul.callback import CB

from nodeagent.core import json_text
from nodeagent.machine.consul.responses import verify_is_consul
from nodeagent.machine.network.api_errors import ApiError
from nodeagent.machine.network.http_session import PoolSession

_MAX_IDLE_CONNECTIONS = 10  # more than the agent has threads
_MAX_CLIENTS = 8  # one for each token and timeout in use


class _VerifiedConnection(urllib3.connection.HTTPConnection):
    """A connection that first requests the root page, without a token, to see who is listening."""

    def connect(self) -> None:
        """Raises NotConsulError, or the error of a connection that fails."""
        super().connect()
        verify_is_consul(self.sock)


class _VerifiedPool(urllib3.HTTPConnectionPool):
    ConnectionCls = _VerifiedConnection


class ConsulConnections:
    """The verified connections to Consul, and the clients that use them; threads can share both.

    A connection that Consul has closed, as it does when it restarts, is opened and verified again.
    """

    def __init__(self) -> None:
        self._pools = urllib3.PoolManager(maxsize=_MAX_IDLE_CONNECTIONS)
        self._pools.pool_classes_by_scheme = {"http": _VerifiedPool}
        self.client = lru_cache(_MAX_CLIENTS)(self._new_client)

    def _new_client(self, port: int, token: str, timeout_s: float) -> ConsulClient:
        pool = self._pools.connection_from_url(f"http://127.0.0.1:{port}")
        return ConsulClient(PoolSession(pool), port, token, timeout_s)


class _HttpClient(consul.std.HTTPClient):  # type: ignore[misc]  # py-consul has no type hints
    """The library's HTTP layer, with our handling of error statuses and of deep JSON."""

    def response(self, response: requests.Response, raw: bool = False) -> Any:
        status = response.status_code
        is_absent = status == http.client.NOT_FOUND and response.request.method == "GET"
        if status >= http.client.BAD_REQUEST and not is_absent:
            raise ApiError(status, f"{status} {response.content.decode('utf-8', 'replace')}")
        return super().response(response, raw)

    def get(self, callback: Callable[[Any], Any], path: str, **options: Any) -> Any:
        return super().get(partial(_decode_with_depth_limit, callback), path, **options)


def _decode_with_depth_limit(decode: Callable[[Any], Any], response: Any) -> Any:
    """Call the library's decoder; if the JSON is nested too deeply, retry without those parts."""
    try:
        return decode(response)
    except RecursionError:
        shallow_body = json.dumps(json_text.parse_response(response.body))
        return decode(response._replace(body=shallow_body))


class ConsulClient(consul.Consul):  # type: ignore[misc]  # py-consul has no type hints
    """The library's client for 127.0.0.1, with one token and one timeout; "" sends no token."""

    def __init__(self, session: PoolSession, port: int, token: str, timeout_s: float) -> None:
        super().__init__("127.0.0.1", port, scheme="http", connections_timeout=timeout_s)
        self.token = None  # the library has read it from CONSUL_HTTP_TOKEN
        self.http.session = session
        if token:
            self.http.session.headers["X-Consul-Token"] = token

    def http_connect(self, host: str, port: int, *_tls_settings: object) -> _HttpClient:
        return _HttpClient(host, port, connections_timeout=self.connections_timeout)

    def put_json(self, path: str, body: object, *parameters: tuple[str, str]) -> Any:
        """Send a PUT request to `/v1/PATH` where the library has no suitable call.

        Returns the decoded response; None if it is empty.
        """

        def decode(response: Any) -> Any:
            return CB.json()(response) if response.body else None

        return self.http.put(decode, f"/v1/{path}", params=parameters, data=json.dumps(body))


@contextlib.contextmanager
def open_client(
    connections: ConsulConnections, port: int, token: str, timeout_s: float
) -> Iterator[ConsulClient]:
    """Yield a client whose calls raise only `api_errors.REQUEST_ERRORS`."""
    try:
        yield connections.client(port, token, timeout_s)
    except consul.ConsulException as error:
        # The library's message quotes the whole response, which can contain tokens.
        raise ValueError(f"unclear answer: {error.__cause__ or type(error).__name__}") from None

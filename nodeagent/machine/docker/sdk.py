"""Sets up the Docker SDK's low-level client for an Engine's Unix socket.

It changes these defaults of the SDK:

- Every request has the client's timeout. The SDK has none for a pull, nor while it saves an image.
- An error status always raises ApiError, with the Engine's own message. The SDK treats a 503 as
  success when it leaves a Swarm, and does not check the status when it loads an image.
- ~/.docker/config.json is read only by a pull, for its registry credentials.
- The variables DOCKER_HOST and the like are ignored, and so are those of `requests`
  (machine/network/http_session.py).

Importing the SDK is slow, so other adapters import this module when they first call an Engine.
"""

from __future__ import annotations

import contextlib
import http.client
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import docker
import requests
from docker.constants import DEFAULT_DOCKER_API_VERSION
from docker.errors import DockerException, StreamParseError
from docker.transport.unixconn import UnixHTTPConnectionPool

from nodeagent.core import json_text
from nodeagent.machine.docker.responses import parse_json
from nodeagent.machine.network.api_errors import ApiError
from nodeagent.machine.network.http_session import PoolSession, unwrapped_errors

BASE_URL = "http+docker://localhost"  # what the SDK calls any Unix socket


class EngineClient(docker.APIClient, PoolSession):
    """The SDK's client.

    `timeout_s` limits each read of every response. With None, a request has only its own timeout.
    """

    def __init__(
        self,
        socket: Path,
        timeout_s: float | None = None,
        api_version: str = DEFAULT_DOCKER_API_VERSION,
    ) -> None:
        """Set what `APIClient.__init__` sets, which is not called.

        It would read ~/.docker/config.json: a mistake in that file would make every request fail,
        and the file's `HttpHeaders` would be added to all of them.
        """
        PoolSession.__init__(self, UnixHTTPConnectionPool(BASE_URL, str(socket), maxsize=2))
        self.base_url = BASE_URL
        self.timeout: Any = timeout_s
        self.credstore_env = None
        self._version = api_version
        self._general_configs: dict[str, object] = {}
        self._auth_configs = None  # a pull loads them
        self._responses: list[requests.Response] = []

    def send(self, request: requests.PreparedRequest, **options: Any) -> requests.Response:
        if self.timeout is not None:
            options["timeout"] = self.timeout
        response = super().send(request, **options)
        if options.get("stream"):
            self._responses.append(response)
        return response

    def close(self) -> None:
        """Also close streams that were not read to their end, which cancels a pull."""
        for response in self._responses:
            response.close()
        super().close()

    def daemon_api_version(self) -> str:
        """Ping the daemon, and return the newest API version that it supports.

        The SDK's `ping` needs a version itself, and does not return this header.
        """
        version = self.get(f"{BASE_URL}/_ping").headers.get("Api-Version")
        if not version:
            raise ValueError("the program on its socket is not a Docker Engine")
        return version

    def post_json(
        self, path: str, body: object, headers: Mapping[str, str] | None = None, **parameters: Any
    ) -> requests.Response:
        """Send a POST request to `/vVERSION/PATH` where the SDK has no suitable call."""
        url = f"{BASE_URL}/v{self.api_version}/{path}"
        return self.post(url, json=body, headers=dict(headers or {}), params=parameters)

    def _disable_socket_timeout(self, socket: object) -> None:
        """Keep the timeout, which the SDK removes from the socket of a stream."""

    def _result(self, response: requests.Response, json: bool = False, binary: bool = False) -> Any:
        """Decode a response for the SDK, with the limit on the depth of JSON."""
        if json:
            return parse_json(response.content)
        return response.content if binary else response.content.decode("utf-8", "replace")


class _RaisingClient(EngineClient):
    """A client that raises ApiError for every error status."""

    def send(self, request: requests.PreparedRequest, **options: Any) -> requests.Response:
        response = super().send(request, **options)
        _raise_for_error_status(response)
        return response


@contextlib.contextmanager
def open_client(
    socket: Path, timeout_s: float | None, api_version: str = DEFAULT_DOCKER_API_VERSION
) -> Iterator[EngineClient]:
    """Yield a client whose calls raise only `api_errors.REQUEST_ERRORS`, then close it.

    No connection is kept, so the next client reaches the daemon even if its socket was replaced.
    """
    try:
        with _RaisingClient(socket, timeout_s, api_version) as client, unwrapped_errors():
            yield client
    except (DockerException, StreamParseError) as error:
        raise ValueError(str(error)) from error


def _raise_for_error_status(response: requests.Response) -> None:
    """Raise ApiError with the daemon's message, which is usually JSON and sometimes plain text."""
    status = response.status_code
    if status < http.client.BAD_REQUEST:
        return
    with unwrapped_errors():  # a stream has not been read yet
        message = response.content.decode("utf-8", "replace").strip()
    with contextlib.suppress(ValueError, KeyError, TypeError):
        message = str(json_text.parse(message)["message"])
    raise ApiError(status, message or f"status {status}")

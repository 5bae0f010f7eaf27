"""The `requests` session on which py-consul and the Docker SDK send their requests.

Importing `requests` is slow, so other adapters import this module when they first send a request.
"""

from __future__ import annotations

import contextlib
import http.client
from collections.abc import Iterator, Mapping
from typing import Any

import requests
import urllib3

_WRAPPERS = (requests.RequestException, urllib3.exceptions.HTTPError)
_PLAIN_ERRORS = (OSError, http.client.HTTPException)


class DirectSession(requests.Session):
    """A session that sends each request to exactly its URL, and raises the socket's own errors."""

    def __init__(self) -> None:
        super().__init__()
        self.trust_env = False  # no proxy, CA bundle or ~/.netrc from the environment
        self.headers["Accept-Encoding"] = "identity"  # or Consul would compress its responses

    def prepare_request(self, request: requests.Request) -> requests.PreparedRequest:
        """Keep the path as it is.

        `requests` would resolve `..` in it. Names in paths can come from other nodes, and must not
        lead to another endpoint.
        """
        prepared = super().prepare_request(request)
        if not request.params:
            prepared.url = str(request.url)
        return prepared

    def get_redirect_target(self, resp: requests.Response) -> None:
        """Follow no redirect: `requests` would send Consul's token to the new location."""

    def send(self, request: requests.PreparedRequest, **options: Any) -> requests.Response:
        with unwrapped_errors():
            return super().send(request, **options)

    def get_limited(
        self,
        url: str,
        *,
        timeout_s: float,
        max_bytes: int,
        headers: Mapping[str, str] | None = None,
    ) -> tuple[requests.Response, bytes]:
        """Send a GET request; return the response, and at most `max_bytes` of its body."""
        response = self.get(url, headers=dict(headers or {}), timeout=timeout_s, stream=True)
        with response, unwrapped_errors():
            return response, response.raw.read(max_bytes)


@contextlib.contextmanager
def unwrapped_errors() -> Iterator[None]:
    """Raise the OSError or HTTPException that `requests` and urllib3 wrap in errors of their own.

    Callers tell a timeout from a refused connection by its type. The wrappers' types depend on the
    phase of the request, and their messages are long and contain the URL.
    """
    try:
        yield
    except _WRAPPERS as wrapper:
        raise _innermost_error(wrapper) from None


def _innermost_error(error: BaseException) -> BaseException:
    if not isinstance(error, _WRAPPERS):
        return error
    for inner in (error.__cause__, *error.args, error.__context__):
        if isinstance(inner, (*_WRAPPERS, *_PLAIN_ERRORS)):
            return _innermost_error(inner)
    return OSError(str(error))

"""The `requests` sessions on which py-consul and the Docker SDK send their requests.

Importing `requests` is slow, so other adapters import this module when they first send a request.
"""

from __future__ import annotations

import contextlib
import http.client
from collections.abc import Iterator, Mapping
from typing import Any
from urllib.parse import urlencode

import requests
import urllib3

_WRAPPERS = (requests.RequestException, urllib3.exceptions.HTTPError)
_PLAIN_ERRORS = (OSError, http.client.HTTPException)
_NO_RETRIES = urllib3.Retry(0, read=False)  # as in `requests`


class DirectSession(requests.Session):
    """A session that sends each request to exactly its URL, and raises the socket's own errors."""

    def __init__(self) -> None:
        super().__init__()
        self.trust_env = False  # no proxy, CA bundle or ~/.netrc from the environment
        self.headers["Accept-Encoding"] = "identity"  # `get_limited` does not decompress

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
        self, url: str, *, timeout_s: float, max_bytes: int
    ) -> tuple[requests.Response, bytes]:
        """Send a GET request; return the response, and at most `max_bytes` of its body."""
        response = self.get(url, timeout=timeout_s, stream=True)
        with response, unwrapped_errors():
            return response, response.raw.read(max_bytes)


class PoolSession(DirectSession):
    """A session for one daemon on this machine, which sends all requests over one connection pool.

    It has no cookies, authentication, proxies, hooks or transport adapters. Setting them up and
    merging their settings would take as much CPU time as the rest of a request. A request
    changes nothing in the session, so threads can share it.
    """

    def __init__(self, pool: urllib3.HTTPConnectionPool) -> None:
        """`Session.__init__` is not called: `request` and `send` use nothing else that it sets."""
        self._pool = pool
        self.headers = {"Accept-Encoding": "identity"}  # or Consul would compress its responses

    def request(  # type: ignore[override]  # the libraries pass all options by keyword
        self,
        method: str,
        url: str,
        *,
        params: Mapping[str, object] | None = None,
        headers: Mapping[str, str] | None = None,
        data: Any = None,
        json: Any = None,
        timeout: float | None = None,
        stream: bool = False,
        **_tls_and_redirect_options: object,
    ) -> requests.Response:
        """Send a request to the URL's path as it is, without resolving `..` in it."""
        request = requests.PreparedRequest()
        request.method = method
        request.url = _with_query(url, params or {})
        request.prepare_headers({**self.headers, **(headers or {})})
        request.prepare_body(data, files=None, json=json)
        return self.send(request, timeout=timeout, stream=stream)

    def send(self, request: requests.PreparedRequest, **options: Any) -> requests.Response:
        """Send the request once, and read the response unless the option `stream` is set."""
        with unwrapped_errors():
            raw = self._pool.urlopen(
                str(request.method),
                request.path_url,
                body=request.body,
                headers=request.headers,
                chunked="Transfer-Encoding" in request.headers,
                timeout=options["timeout"],
                retries=_NO_RETRIES,
                redirect=False,
                assert_same_host=False,
                preload_content=False,
                decode_content=False,
            )
            response = requests.Response()
            response.request = request
            response.raw = raw
            response.status_code = raw.status
            response.headers = raw.headers  # type: ignore[assignment]  # it ignores case, too
            if not options["stream"]:
                _ = response.content  # this returns the connection to the pool
        return response

    def close(self) -> None:
        self._pool.close()


def _with_query(url: str, parameters: Mapping[str, object]) -> str:
    """Return the URL with the parameters added, except for None values."""
    given = {name: value for name, value in parameters.items() if value is not None}
    if not given:
        return url
    separator = "&" if "?" in url else "?"
    return f"{url}{separator}{urlencode(given, doseq=True)}"


@contextlib.contextmanager
def unwrapped_errors() -> Iterator[None]:
    """Raise the OSError or HTTPException that `requests` and urllib3 wrap in errors of their own.

    Callers tell a timeout from a refused connection by its type. The wrappers' types depend on the
    phase of the request, and their messages are long and contain the URL.
    """
    try:
        yield
    except _WRAPPERS as wrapper:
        raise innermost_error(wrapper) from None


def innermost_error(error: BaseException) -> BaseException:
    if not isinstance(error, _WRAPPERS):
        return error
    for inner in (error.__cause__, *error.args, error.__context__):
        if isinstance(inner, (*_WRAPPERS, *_PLAIN_ERRORS)):
            return innermost_error(inner)
    return OSError(str(error))

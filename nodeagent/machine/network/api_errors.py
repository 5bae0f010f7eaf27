"""The errors that a request to Consul or to a Docker Engine can raise.

The libraries' own exceptions are converted to these (http_session.py, consul/sdk.py,
docker/sdk.py), so an adapter can handle errors without importing a library.
"""

from __future__ import annotations

import http.client

NOT_CONSUL = "what answers on its port is not Consul"


class ApiError(Exception):
    """The daemon has responded with an HTTP status of 400 or above."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


class NotConsulError(Exception):
    """Another program listens on Consul's port."""

    def __init__(self) -> None:
        super().__init__(NOT_CONSUL)


#: OSError includes TimeoutError. ValueError is for a response that cannot be decoded.
REQUEST_ERRORS = (ApiError, NotConsulError, OSError, http.client.HTTPException, ValueError)
#: Raised by code that reads JSON in which an expected field is missing or has another type.
SHAPE_ERRORS = (KeyError, TypeError, AttributeError)


def error_status(error: BaseException | None) -> int:
    """Return the HTTP status of an ApiError; 0 for any other error."""
    return error.status if isinstance(error, ApiError) else 0

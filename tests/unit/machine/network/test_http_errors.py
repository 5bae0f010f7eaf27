"""The message and the retry delay of the error for an HTTP response."""

from __future__ import annotations

import email.utils
import io
import time

import pytest
import requests
import urllib3

from nodeagent.core.errors import HostError
from nodeagent.machine.network.http_errors import raise_for_status

S3 = "<Error><Message>It has expired</Message><SignatureProvided>canary</SignatureProvided></Error>"


def error_for(body: str = "", retry_after: str = "") -> HostError:
    response = requests.Response()
    response.status_code = 429
    response.reason = "Too Many Requests"
    response.url = "https://cdn.example/canary/data?verify=canary"
    response.headers["Retry-After"] = retry_after
    response.raw = urllib3.HTTPResponse(io.BytesIO(body.encode()), preload_content=False)
    with pytest.raises(HostError) as raised:
        raise_for_status(response, "pull", "consul")
    return raised.value


@pytest.mark.parametrize(
    ("body", "explanation"),
    [
        ('{"errors": [{"code": "TOOMANYREQUESTS", "message": "Log in"}]}', ": Log in"),
        (S3, ": It has expired"),
        ("<html><title>429</title></html>", ""),
        ("slow\ndown\n", ": slow down"),
        ('{"errors": []}', ': {"errors": []}'),
        ("", ""),
    ],
    ids=["registry", "s3", "page", "text", "other-json", "empty"],
)
def test_the_error_has_the_explanation_and_not_the_url(body: str, explanation: str) -> None:
    assert error_for(body).cause == f"cdn.example answers 429 Too Many Requests{explanation}"


@pytest.mark.parametrize(
    ("header", "seconds"),
    [("120", 120), ("", 0), ("soon", 0), ("-5", 0), ("Wed, 21 Oct 2015 07:28:00 GMT", 0)],
)
def test_retry_after_in_seconds_or_of_no_use(header: str, seconds: float) -> None:
    assert error_for(retry_after=header).retry_after_s == seconds


def test_retry_after_as_a_date() -> None:
    date = email.utils.formatdate(time.time() + 86_400, usegmt=True)
    assert error_for(retry_after=date).retry_after_s == pytest.approx(86_400, abs=3600)

"""Converts the error response of a registry or web server to a HostError with its message."""

from __future__ import annotations

import contextlib
import email.utils
import re
import time
import urllib.parse

import requests
import urllib3

from nodeagent.core import json_text
from nodeagent.core.errors import HostError
from nodeagent.core.redaction import safe_line

MAX_BODY_BYTES = 4096
MAX_EXPLANATION_LENGTH = 300


def raise_for_status(response: requests.Response, operation: str, target: str) -> None:
    """Raise HostError for a status of 400 or above; the request must use `stream=True`.

    The cause mentions only the host that responded, because a redirect may have led to a signed
    URL.
    """
    if response.ok:
        return
    body = b""
    with response, contextlib.suppress(OSError, urllib3.exceptions.HTTPError):
        body = response.raw.read(MAX_BODY_BYTES, decode_content=True)
    server = urllib.parse.urlsplit(response.url).hostname
    cause = safe_line(f"{server} answers {response.status_code} {response.reason}")
    explanation = _explanation(body.decode("utf-8", "replace"))
    if explanation:
        cause = f"{cause}: {safe_line(explanation, MAX_EXPLANATION_LENGTH)}"
    retry_after_s = _retry_after_s(response.headers.get("Retry-After", ""))
    raise HostError(operation, target, cause, retry_after_s=retry_after_s)


def _explanation(body: str) -> str:
    """Return the part of a body that is meant for people; "" if it has none."""
    text = body.strip()
    if text.startswith("<"):  # of S3's XML only the message, since the rest repeats the signature
        message = re.search(r"<Message>([^<]*)<", text)
        return message[1] if message else ""
    with contextlib.suppress(ValueError):
        match json_text.parse(text):
            case {"errors": [{"message": str(reason)}, *_]}:  # OCI's distribution-spec
                return reason
    return text


def _retry_after_s(header: str) -> float:
    """Parse a Retry-After of RFC 9110, which is seconds or a date; 0 for anything else."""
    if header.strip().isdecimal():
        return float(header)
    try:
        date = email.utils.parsedate_to_datetime(header)
        return max(date.timestamp() - time.time(), 0.0)
    except (ValueError, OverflowError):
        return 0.0

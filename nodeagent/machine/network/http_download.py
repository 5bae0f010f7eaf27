"""Downloads files, and keeps them only if they have the expected SHA-256.

A location is a URL, or a local path for machines without network access. A download goes to a
temporary file, which replaces the target once its digest is verified.
"""

from __future__ import annotations

import contextlib
import hashlib
import re
import tempfile
import urllib.parse
from collections.abc import Callable, Iterator
from pathlib import Path

import requests
import urllib3

from nodeagent.core.errors import HostError
from nodeagent.machine.linux.files import replacing
from nodeagent.machine.network.http_errors import raise_for_status

CONNECT_TIMEOUT_S = 5
READ_TIMEOUT_S = 20  # without a single byte
# All downloads use one temporary name, so that killed ones cannot pile up and fill the disk.
TEMPORARY_NAME = "download"
# Downloads are stored without decoding, so a server or a proxy must not compress them on the way.
UNCOMPRESSED = {"Accept-Encoding": "identity"}
CA_FILE = Path("/etc/ssl/certs/ca-certificates.crt")  # of Debian's package ca-certificates
MAX_ANSWER_BYTES = 100  # of the response in `call_secret_url`
CHUNK_BYTES = 1 << 16  # small, so that a slow link fills one well within the watchdog's 60 s


class WebFetcher:
    """Fetches over HTTP and HTTPS, and from the local disk. All failures are HostError."""

    def fetch(self, location: str, path: Path, sha256: str, alive: Callable[[], None]) -> None:
        digest = hashlib.sha256()
        try:
            with replacing(path, TEMPORARY_NAME) as (temporary, _):
                with temporary.open("wb") as file:
                    for chunk in _read_chunks(location):
                        alive()
                        digest.update(chunk)
                        file.write(chunk)
                actual_sha256 = digest.hexdigest()
                if actual_sha256 != sha256:  # raising within `replacing` keeps the old file
                    cause = f"its sha256 is {actual_sha256}, not {sha256}"
                    raise HostError("fetch", location, cause)
        except (OSError, urllib3.exceptions.HTTPError) as error:
            raise HostError("fetch", location, error) from error

    def digest(self, location: str) -> str:
        digest = hashlib.sha256()
        try:
            for chunk in _read_chunks(location):
                digest.update(chunk)
        except (OSError, urllib3.exceptions.HTTPError) as error:
            raise HostError("fetch", location, error) from error
        return digest.hexdigest()


@contextlib.contextmanager
def as_local_file(location: str) -> Iterator[Path]:
    """Yield a local file's path, or that of a temporary download; raises HostError."""
    if "://" not in location:
        yield Path(location)
        return
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory, "download")
        try:
            with path.open("wb") as file:
                file.writelines(_read_chunks(location))
        except (OSError, urllib3.exceptions.HTTPError) as error:
            raise HostError("fetch", location, error) from error
        yield path


def call_secret_url(url: str) -> None:
    """Send a GET request; on failure, raises a HostError that reveals only the URL's host."""
    host = "its address"
    try:
        host = urllib.parse.urlsplit(url).hostname or host
        with _get(url) as response:
            answer = response.raw.read(MAX_ANSWER_BYTES, decode_content=True)
    except (OSError, ValueError, urllib3.exceptions.HTTPError) as error:
        raise HostError("call", host, type(error).__name__) from None
    if not response.ok:
        raise HostError("call", host, f"it answers with status {response.status_code}")
    # For a UUID, healthchecks.io reports a refusal with status 200, as in `OK (not found)`.
    if refusal := re.fullmatch(rb"OK \(([a-z ]+)\)", answer):
        raise HostError("call", host, f"it answers: {refusal[1].decode()}")


def _get(url: str) -> requests.Response:
    # Use the system's CAs, as other programs do: the user may have added their own.
    authorities = str(CA_FILE) if CA_FILE.exists() else True
    timeouts = (CONNECT_TIMEOUT_S, READ_TIMEOUT_S)
    return requests.get(
        url, headers=UNCOMPRESSED, stream=True, timeout=timeouts, verify=authorities
    )


def _read_chunks(location: str) -> Iterator[bytes]:
    """Yield a file's bytes as they arrive, in chunks of at most CHUNK_BYTES.

    Raises HostError, OSError or urllib3's HTTPError. The errors of requests are OSErrors.
    """
    if location.startswith("/"):
        with open(location, "rb") as file:
            while chunk := file.read(CHUNK_BYTES):
                yield chunk
        return
    with _get(location) as response:
        raise_for_status(response, "fetch", location)
        # Do not decode: some servers send an archive with a Content-Encoding, and requests would
        # decompress it.
        yield from response.raw.stream(CHUNK_BYTES, decode_content=False)

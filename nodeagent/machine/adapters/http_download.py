"""Files from elsewhere: kept only with the right digest.

A location is a URL, or a local path for machines that have no network to fetch from. Downloads go
to a file beside their target, which takes its place when the digest is right.
"""

from __future__ import annotations

import contextlib
import hashlib
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import requests
import urllib3

from nodeagent.errors import HostError
from nodeagent.machine.adapters.files import replacing

CONNECT_S = 5
READ_S = 20  # without a single byte
# One for all: a download that was killed and is not wanted any more must not fill the disk.
DOWNLOAD = "download"
CA_FILE = Path("/etc/ssl/certs/ca-certificates.crt")  # of Debian's package ca-certificates
CHUNK_BYTES = 1 << 16  # small: a slow line must fill one well within the watchdog's 60 s


class WebFetcher:
    """Fetches by HTTP, HTTPS and from the local disk. All failures are HostError."""

    def fetch(self, location: str, path: Path, sha256: str, alive: Callable[[], None]) -> None:
        digest = hashlib.sha256()
        try:
            with replacing(path, DOWNLOAD) as (temporary, _):
                with temporary.open("wb") as file:
                    for chunk in _chunks(location):
                        alive()
                        digest.update(chunk)
                        file.write(chunk)
                actual_sha256 = digest.hexdigest()
                if actual_sha256 != sha256:  # to raise within `replacing` keeps the old file
                    cause = f"its sha256 is {actual_sha256}, not {sha256}"
                    raise HostError("fetch", location, cause)
        except (OSError, urllib3.exceptions.HTTPError) as error:
            raise HostError("fetch", location, error) from error

    def digest(self, location: str) -> str:
        digest = hashlib.sha256()
        try:
            for chunk in _chunks(location):
                digest.update(chunk)
        except (OSError, urllib3.exceptions.HTTPError) as error:
            raise HostError("fetch", location, error) from error
        return digest.hexdigest()


@contextlib.contextmanager
def at_hand(location: str) -> Iterator[Path]:
    """Yield the path of a file, or of a download that is removed afterwards; raises HostError."""
    if "://" not in location:
        yield Path(location)
        return
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory, "download")
        try:
            with path.open("wb") as file:
                file.writelines(_chunks(location))
        except (OSError, urllib3.exceptions.HTTPError) as error:
            raise HostError("fetch", location, error) from error
        yield path


def _chunks(location: str) -> Iterator[bytes]:
    """Yield a file's bytes as they arrive, in pieces of at most CHUNK_BYTES.

    Raises OSError or urllib3's HTTPError. requests' own errors are OSErrors.
    """
    if location.startswith("/"):
        with open(location, "rb") as file:
            while chunk := file.read(CHUNK_BYTES):
                yield chunk
        return
    # As all else on this machine: its owner may have added a CA of his own to these.
    authorities = str(CA_FILE) if CA_FILE.exists() else True
    timeouts = (CONNECT_S, READ_S)
    response = requests.get(location, stream=True, timeout=timeouts, verify=authorities)
    with response:
        response.raise_for_status()
        # As it was sent: some servers call an archive encoded, and requests would unpack it.
        yield from response.raw.stream(CHUNK_BYTES, decode_content=False)

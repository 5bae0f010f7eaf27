"""The agent's downloads: they run in helper processes, and back off after a failure."""

from __future__ import annotations

import contextlib
import hashlib
import logging
import re
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TypeVar

from nodeagent.core import paths, port_numbers
from nodeagent.core.errors import HostError, RetryPostponed, as_host_error
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.redaction import redact
from nodeagent.machine.host_wrappers import with_methods
from nodeagent.machine.process.helper_process import OutOfProcess, do_nothing
from nodeagent.machine.protocols import Clock, Files, Host

log = logging.getLogger(__name__)

# -- Downloads in helper processes

CHUNK_BYTES = 1 << 16


class Downloads:
    """Implements `Web`, by running http_download.py in a helper process."""

    def __init__(self) -> None:
        self._fetcher = OutOfProcess("nodeagent.machine.network.http_download", "WebFetcher")

    def fetch(self, location: str, path: Path, sha256: str, alive: Callable[[], None]) -> None:
        self._fetcher.call("fetch", location, path, sha256, do_nothing, alive=alive)

    def digest(self, location: str) -> str:
        if location.startswith("/"):  # a local file needs none of the helper's libraries
            return _file_digest(location)
        return str(self._fetcher.call("digest", location))


def _file_digest(path: str) -> str:
    """Return a local file's SHA-256; raises HostError."""
    digest = hashlib.sha256()
    with as_host_error("fetch", path, OSError), open(path, "rb") as file:
        while chunk := file.read(CHUNK_BYTES):
            digest.update(chunk)
    return digest.hexdigest()


class ImageFiles:
    """Implements `Images`, by running machine/docker/archives.py in a helper process."""

    def __init__(self) -> None:
        self._images = OutOfProcess("nodeagent.machine.docker.archives", "ImageArchives")

    def id(self, image: str) -> str:
        return str(self._images.call("id", image))

    def pull(self, image: str, archive: Path, alive: Callable[[], None]) -> None:
        self._images.call("pull", image, archive, do_nothing, alive=alive)

    def unpack_program(self, archive: Path, image: str, path: Path) -> str:
        return str(self._images.call("unpack_program", archive, image, path))


# -- Back-off
#
# Failed requests that leave the cluster back off: pulls, downloads and metadata queries. Loops
# retry every few seconds, which suits the cluster's own daemons. But a registry counts requests,
# and refuses all machines behind one address when there are too many. So `local_host` wraps its
# adapters with `with_backoff`: during the wait they raise the last error, and send nothing. A loop
# keeps its pace for everything else, such as asking the servers for the same image.
#
# Waits are kept in memory, so a new process tries at once.

QUICK_ATTEMPTS = 5  # are made without any wait
WAIT_FACTOR = 0.5  # then the wait is this fraction of the time since the first failure
MIN_WAIT_S = 1.0
MAX_WAIT_S = 600.0
MAX_RETRY_AFTER_S = 6 * 3600.0  # the period of Docker Hub's pull limit
#: A change to one of these files ends every wait: the spec, and root's `docker login` credentials.
SETTINGS = (paths.SPEC, Path("/root/.docker/config.json"))

_PULL_HINT = (
    "on this node, run `sudo docker login{registry}`; or in the spec, name a mirror in "
    "consul.image, or a file of `docker save` in consul.archive and consul.sha256"
)
_CLASSIC_PULL_HINT = "; classic Swarm's image has the same keys under swarm"
_FETCH_HINT = "check the URL; or copy the file to this node, and give its path in the spec"
_METADATA_HINT = "without that service, write the values into the spec in place of `metadata:…`"
_URL_QUERY = re.compile(r"""(?<=\S)\?[^\s"'=]*=[^\s"')]*""")  # may contain a URL's signature

Result = TypeVar("Result")


def wait_s(failing_s: float, retry_after_s: float = 0.0) -> float:
    """Return how long to wait after a failure; `failing_s` is the time since the first in a row.

    `retry_after_s` is the delay that the server has requested.
    """
    own_wait_s = min(max(WAIT_FACTOR * failing_s, MIN_WAIT_S), MAX_WAIT_S)
    return max(own_wait_s, min(retry_after_s, MAX_RETRY_AFTER_S))


def with_backoff(host: Host) -> Host:
    """Return a host whose failed external requests back off, and suggest a workaround."""
    backoff = _Backoff(host.clock, host.files)

    def image_id(image: str) -> str:
        return backoff.attempt(image, partial(host.images.id, image), _pull_hint(image))

    def pull(image: str, archive: Path, alive: Callable[[], None]) -> None:
        backoff.attempt(image, partial(host.images.pull, image, archive, alive), _pull_hint(image))

    def pull_image(image: str, alive: Callable[[], None]) -> None:
        request = partial(host.system_engine.pull_image, image, alive)
        backoff.attempt(image, request, _pull_hint(image) + _CLASSIC_PULL_HINT)

    def fetch(location: str, path: Path, sha256: str, alive: Callable[[], None]) -> None:
        request = partial(host.web.fetch, location, path, sha256, alive)
        is_in_cluster = location.startswith("/") or f":{port_numbers.FILES_PORT}/" in location
        if is_in_cluster:
            request()
        else:
            backoff.attempt(location, request, _FETCH_HINT)

    query = partial(backoff.attempt, "metadata", host.metadata.query, _METADATA_HINT)
    return replace(
        host,
        images=with_methods(host.images, id=image_id, pull=pull),
        system_engine=with_methods(host.system_engine, pull_image=pull_image),
        web=with_methods(host.web, fetch=fetch),
        metadata=with_methods(host.metadata, query=query),
    )


def _pull_hint(image: str) -> str:
    """Return the workarounds for a failed pull. `docker login` defaults to Docker Hub."""
    first_part, slash, _ = image.partition("/")
    has_registry = slash and ("." in first_part or ":" in first_part or first_part == "localhost")
    return _PULL_HINT.format(registry=f" {first_part}" if has_registry else "")


@frozen_dataclass
class _Failures:
    """The consecutive failures of one request. Times are by the monotonic clock."""

    count: int
    first_at: float
    retry_at: float
    last_error: HostError
    settings: int  # a hash of the files in SETTINGS


@dataclass
class _Backoff:
    """Tracks failed requests by their subject, such as an image or a URL."""

    clock: Clock
    files: Files
    _failures: dict[str, _Failures] = field(default_factory=dict)

    def attempt(self, subject: str, request: Callable[[], Result], hint: str) -> Result:
        """Return what `request` returns, or raise its HostError with `hint`.

        During the wait after a failure, raises RetryPostponed without calling `request`.
        """
        settings = self._settings_hash()
        failures = self._failures.get(subject)
        if failures and failures.settings != settings:
            failures = None
        if failures and self.clock.monotonic() < failures.retry_at:
            last = failures.last_error
            raise RetryPostponed(last.operation, last.target, last.cause, last.hint)
        try:
            result = request()
        except HostError as error:
            self._failures[subject] = self._after_failure(failures, error, hint, settings)
            raise self._failures[subject].last_error from error.__cause__
        self._failures.pop(subject, None)
        return result

    def _after_failure(
        self, earlier: _Failures | None, error: HostError, hint: str, settings: int
    ) -> _Failures:
        now = self.clock.monotonic()
        count = earlier.count + 1 if earlier else 1
        first_at = earlier.first_at if earlier else now
        cause = _URL_QUERY.sub("", error.cause)
        pause_s = 0.0
        if count >= QUICK_ATTEMPTS or error.retry_after_s:
            pause_s = wait_s(now - first_at, error.retry_after_s)
            retry_time = time.strftime("%H:%M:%S UTC", time.gmtime(self.clock.now() + pause_s))
            cause = f"{cause.rstrip('.')}; no retry before {retry_time}"
        target = _URL_QUERY.sub("", error.target)
        reported = HostError(
            error.operation, target, cause, error.hint or hint, retry_after_s=error.retry_after_s
        )
        if pause_s:
            log.warning("%s", redact(str(reported)))
        return _Failures(count, first_at, now + pause_s, reported, settings)

    def _settings_hash(self) -> int:
        texts = []
        for path in SETTINGS:
            with contextlib.suppress(HostError):
                texts.append(self.files.read(path))
        return hash(tuple(texts))

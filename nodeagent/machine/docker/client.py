"""Opens Docker SDK clients for an Engine's socket, with an API version that the Engine supports.

The API is described at https://docs.docker.com/reference/api/engine/.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from nodeagent.core.quantities import version_numbers
from nodeagent.machine.docker.socket_owner import refuse_other_engine

if TYPE_CHECKING:
    from nodeagent.machine.docker.sdk import EngineClient

MAX_API_VERSION = "1.45"  # requests to newer daemons use this version; older daemons use their own


class EngineSocket:
    """The socket of one daemon. Nothing is imported or connected before the first request.

    Requests raise `api_errors.REQUEST_ERRORS`, including OtherEngineError. A request starts a
    socket-activated Engine.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._daemon_api_version = ""  # the newest that it supports; "" if that is not known

    def ping(self, timeout_s: float) -> str:
        """Check that the daemon responds; record and return its newest API version."""
        from nodeagent.machine.docker import sdk

        self._daemon_api_version = ""
        refuse_other_engine(self._path, timeout_s)
        with sdk.open_client(self._path, timeout_s) as client:
            version = client.daemon_api_version()
        self._daemon_api_version = version
        return version

    @contextlib.contextmanager
    def client(self, timeout_s: float, *, newest_api: bool = False) -> Iterator[EngineClient]:
        """Yield a client; the daemon is pinged first if its API version is not known.

        With `newest_api` the client uses the daemon's own version. With an older version, responses
        would omit the fields that were added since.
        """
        from nodeagent.machine.docker import sdk

        version = self._daemon_api_version or self.ping(timeout_s)
        if not newest_api:
            version = min(version, MAX_API_VERSION, key=version_numbers)
        try:
            refuse_other_engine(self._path, timeout_s)
            with sdk.open_client(self._path, timeout_s, version) as client:
                yield client
        except Exception:
            self._daemon_api_version = ""  # the next daemon may be an older one
            raise

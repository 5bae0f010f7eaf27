"""Accepts TCP connections from this computer only."""

from __future__ import annotations

import contextlib
import errno
import os
import socket
import threading
from collections.abc import Callable
from typing import NoReturn, TypeAlias

from nodeagent.machine.protocols import Clock

ADDRESS = "127.0.0.1"
RETRY_S = 0.2  # after a failed accept, for example with too many open files
SIGNAL_CHECK_S = 0.5  # a Ctrl-C that reaches another thread does not interrupt `accept`
PROBE_TIMEOUT_S = 1.0

Connection: TypeAlias = socket.socket


def _is_answered(port: int) -> bool:
    """Whether a client of `localhost` reaches something on this port.

    A successful `bind` does not show that the port is free. macOS binds 127.0.0.1 beside a listener
    on all addresses, and a listener on ::1 or a port that Docker only redirects is no conflict.
    """
    for address in (ADDRESS, "::1"):
        with contextlib.suppress(OSError):
            socket.create_connection((address, port), PROBE_TIMEOUT_S).close()
            return True
    return False


class LocalListener:
    def __init__(self, port: int) -> None:
        """Listen on this port, or on a free one for 0; raises OSError."""
        if port and _is_answered(port):
            raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))
        self._socket = socket.create_server((ADDRESS, port))
        self.port: int = self._socket.getsockname()[1]

    def serve(self, handle: Callable[[Connection], None], clock: Clock) -> NoReturn:
        """Call `handle` in a new thread for each connection; raises OSError once it is closed."""
        self._socket.settimeout(SIGNAL_CHECK_S)
        while True:
            try:
                connection, _ = self._socket.accept()
            except TimeoutError:
                continue
            except OSError as error:
                if error.errno in (errno.EBADF, errno.EINVAL):
                    raise
                clock.wait(RETRY_S)
            else:
                threading.Thread(target=handle, args=(connection,), daemon=True).start()

    def close(self) -> None:
        self._socket.close()

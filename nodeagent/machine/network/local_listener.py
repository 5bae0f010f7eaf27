"""Accepts TCP connections from this computer only."""

from __future__ import annotations

import errno
import socket
import threading
from collections.abc import Callable
from typing import NoReturn, TypeAlias

from nodeagent.machine.protocols import Clock

ADDRESS = "127.0.0.1"
RETRY_S = 0.2  # after a failed accept, for example with too many open files

Connection: TypeAlias = socket.socket


class LocalListener:
    def __init__(self, port: int) -> None:
        """Listen on this port, or on a free one for 0; raises OSError."""
        self._socket = socket.create_server((ADDRESS, port))
        self.port: int = self._socket.getsockname()[1]

    def serve(self, handle: Callable[[Connection], None], clock: Clock) -> NoReturn:
        """Call `handle` in a new thread for each connection; raises OSError once it is closed."""
        while True:
            try:
                connection, _ = self._socket.accept()
            except OSError as error:
                if error.errno in (errno.EBADF, errno.EINVAL):
                    raise
                clock.wait(RETRY_S)
            else:
                threading.Thread(target=handle, args=(connection,), daemon=True).start()

    def close(self) -> None:
        self._socket.close()

"""Runs a server of the standard library in a thread, for the length of a `with` block."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from socketserver import BaseServer
from typing import TypeVar

Server = TypeVar("Server", bound=BaseServer)


@contextlib.contextmanager
def serving(server: Server) -> Iterator[Server]:
    """Serve in the block, and stop before the socket is closed, also if the test fails.

    A thread that outlives its socket goes on polling the file descriptor's number. It then keeps
    the sockets of later tests open for a moment after they have been closed.
    """
    with server:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()

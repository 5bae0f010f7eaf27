"""Serves files to other machines by their SHA-256, over plain HTTP.

This is how new machines get the program and Consul's image from the servers of their cluster. The
client knows the digest and verifies it, so neither side has to trust the other, and nothing is
encrypted.

It runs in background threads (connection_limits.py), which share only `candidate_paths` with the
agent. Python's own HTTP server would take 0.4 MB of the agent's memory.
"""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Callable, Iterable
from pathlib import Path

from nodeagent.core.errors import HostError
from nodeagent.machine.network.connection_limits import (
    ClientConnection,
    ConnectionLimiter,
    TcpListener,
)

# With this limit, three servers serve a hundred new machines at once. With a higher one, all would
# go to the first server and share its bandwidth; a client that is rejected tries the next server.
MAX_CLIENTS = 40
MAX_LAG_S = 20.0  # as long as the clients wait for a byte
MAX_REQUEST_BYTES = 8192
CHUNK_BYTES = 1 << 16  # at the minimum rate, a chunk takes less time than a client's credit
NOT_FOUND = b"HTTP/1.0 404 Not Found\r\nContent-Length: 0\r\n\r\n"
FOUND = b"HTTP/1.0 200 OK\r\nContent-Type: application/octet-stream\r\nContent-Length: %d\r\n\r\n"

#: Returns the paths at which the file with a digest (64 hex digits) may be.
CandidatePaths = Callable[[str], Iterable[Path]]


class FileServer:
    """Listens on at most one address."""

    def __init__(self, candidate_paths: CandidatePaths) -> None:
        """`candidate_paths` is called for each request; the first path that is a file is sent."""
        self._candidate_paths = candidate_paths
        self._address = ""  # where it listens
        self._listener: TcpListener | None = None

    def listen(self, address: str, port: int) -> None:
        """Listen on this address only; with an empty address, stop listening.

        Raises HostError when the port is in use or the address is not this machine's.
        """
        if address == self._address:
            return
        if self._listener is not None:
            self._listener.close()
            self._listener = None
        self._address = ""
        if not address:
            return
        limiter = ConnectionLimiter(MAX_CLIENTS, MAX_LAG_S)
        try:
            self._listener = TcpListener((address, port), limiter, self._send_file)
        except OSError as error:
            raise HostError("listen on", f"{address}:{port}", error) from error
        self._address = address

    def _send_file(self, client: ClientConnection) -> None:
        """Send the file whose digest is the path; 404 for any other path."""
        connection = client.connection
        path = self._requested_file(_receive_request(connection))
        if path is None:
            connection.sendall(NOT_FOUND)
            return
        # Otherwise the client would be credited for megabytes that only wait in the kernel's
        # buffer.
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, 2 * CHUNK_BYTES)
        with path.open("rb") as file:
            connection.sendall(FOUND % os.fstat(file.fileno()).st_size)
            offset = 0
            while size := os.sendfile(connection.fileno(), file.fileno(), offset, CHUNK_BYTES):
                client.credit_bytes(size)
                offset += size

    def _requested_file(self, request: bytes) -> Path | None:
        """Return the file that a request names; None if the request is invalid or there is none."""
        digest = re.match(rb"GET /([0-9a-f]{64}) HTTP/", request)
        if digest is None:
            return None
        for path in self._candidate_paths(digest[1].decode()):
            if path.is_file():
                return path
        return None


def _receive_request(connection: socket.socket) -> bytes:
    """Return a request with its headers, or as much of it as arrives."""
    request = b""
    while b"\r\n\r\n" not in request and len(request) < MAX_REQUEST_BYTES:
        data = connection.recv(MAX_REQUEST_BYTES)
        if not data:
            break
        request += data
    return request

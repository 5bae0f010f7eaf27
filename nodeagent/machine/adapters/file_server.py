"""Files that other machines ask this one for, by their SHA-256 over plain HTTP.

New machines have the program and Consul's image from servers of their cluster this way. Who asks
knows the digest and checks it, so neither side has to trust the other, and nothing is encrypted.

It goes on in threads beside the agent's loop (callers.py), which touch nothing of the agent's but
`places`. Python's own HTTP server would take 0.4 MB of the agent's memory.
"""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Callable, Iterable
from pathlib import Path

from nodeagent.errors import HostError
from nodeagent.machine.adapters.connection_limits import Caller, Callers, Port

# Three servers take a hundred new machines at once. More would all go to the first server, and
# share its line; whoever is turned away asks the next one.
MAX_AT_ONCE = 40
PATIENCE_S = 20.0  # as long as the clients wait for a byte
MAX_REQUEST_BYTES = 8192
PIECE_BYTES = 1 << 16  # at the least speed, one takes less time than can be paid for in advance
NOT_FOUND = b"HTTP/1.0 404 Not Found\r\nContent-Length: 0\r\n\r\n"
FOUND = b"HTTP/1.0 200 OK\r\nContent-Type: application/octet-stream\r\nContent-Length: %d\r\n\r\n"

Places = Callable[[str], Iterable[Path]]  # where the file with a digest (64 hex digits) can be


class FileServer:
    """Listens on one address, or on none."""

    def __init__(self, places: Places) -> None:
        """`places` is asked anew for each request; the first path that is a file is sent."""
        self._places = places
        self._address = ""  # where it listens
        self._port: Port | None = None

    def listen(self, address: str, port: int) -> None:
        """Answer there from now on, and nowhere else; with an empty address, nowhere.

        Raises HostError when the port is taken or the address is not this machine's.
        """
        if address == self._address:
            return
        if self._port is not None:
            self._port.close()
            self._port = None
        self._address = ""
        if not address:
            return
        callers = Callers(MAX_AT_ONCE, PATIENCE_S)
        try:
            self._port = Port((address, port), callers, self._send_file)
        except OSError as error:
            raise HostError("listen on", f"{address}:{port}", error) from error
        self._address = address

    def _send_file(self, caller: Caller) -> None:
        """Send the file whose digest is the path; 404 for any other path."""
        connection = caller.connection
        path = self._asked_file(_receive_request(connection))
        if path is None:
            connection.sendall(NOT_FOUND)
            return
        # Else megabytes that nobody has taken yet would wait in the kernel, and be paid for.
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, 2 * PIECE_BYTES)
        with path.open("rb") as file:
            connection.sendall(FOUND % os.fstat(file.fileno()).st_size)
            offset = 0
            while size := os.sendfile(connection.fileno(), file.fileno(), offset, PIECE_BYTES):
                caller.pay(size)
                offset += size

    def _asked_file(self, request: bytes) -> Path | None:
        digest = re.match(rb"GET /([0-9a-f]{64}) HTTP/", request)
        if digest is None:
            return None
        for path in self._places(digest[1].decode()):
            if path.is_file():
                return path
        return None


def _receive_request(connection: socket.socket) -> bytes:
    """Return a request with its headers, or as much of it as comes."""
    request = b""
    while b"\r\n\r\n" not in request and len(request) < MAX_REQUEST_BYTES:
        data = connection.recv(MAX_REQUEST_BYTES)
        if not data:
            break
        request += data
    return request

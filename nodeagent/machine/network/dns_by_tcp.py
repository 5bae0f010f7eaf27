"""Sends and receives DNS messages over TCP, each prefixed with its length (RFC 1035, 4.2.2).

dnspython can do that too, but its module for it takes more than a megabyte of memory.
"""

from __future__ import annotations

import socket
import struct

Endpoint = tuple[str, int]  # an address and a port


def query(server: Endpoint, message: bytes, timeout_s: float) -> bytes:
    """Send a query and return the server's response; raises OSError if none arrives."""
    with socket.create_connection(server, timeout_s) as connection:
        send(connection, message)
        return receive(connection)


def send(connection: socket.socket, message: bytes) -> None:
    connection.sendall(struct.pack("!H", len(message)) + message)


def receive(connection: socket.socket) -> bytes:
    """Return the next message; raises OSError if none arrives."""
    with connection.makefile("rb") as stream:
        head = stream.read(2)
        if len(head) < 2:
            raise ConnectionError("the connection ended before a message came")
        [size] = struct.unpack("!H", head)
        return stream.read(size)

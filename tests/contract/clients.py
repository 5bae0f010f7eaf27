"""Clients of all kinds, on this machine: all 127.x.x.x are its own, so they come from anywhere."""

from __future__ import annotations

import errno
import socket

WAIT_S = 10


def addresses(count: int) -> list[str]:
    return [f"127.0.{1 + number // 250}.{1 + number % 250}" for number in range(count)]


def bind_both(address: str) -> tuple[socket.socket, socket.socket]:
    """A socket for UDP and a listener for TCP, on one port.

    A port that the kernel gives out for the one may be in use for the other.
    """
    while True:
        connections = socket.create_server((address, 0))
        datagrams = socket.socket(type=socket.SOCK_DGRAM)
        try:
            datagrams.bind(connections.getsockname())
        except OSError as error:
            datagrams.close()
            connections.close()
            if error.errno != errno.EADDRINUSE:
                raise
        else:
            return datagrams, connections


def connect(port: int, address: str, first: bytes = b"") -> socket.socket:
    """Connect to a port of 127.0.0.1 as a client with this address, and send something."""
    connection = socket.create_connection(("127.0.0.1", port), WAIT_S, (address, 0))
    connection.sendall(first)
    return connection


def creep(connection: socket.socket, most: int = 100) -> int:
    """Send a byte each tenth of a second; return how many went before the other side hung up."""
    connection.settimeout(0.1)
    for sent in range(most):
        try:
            connection.sendall(b"a")
            connection.recv(1)
        except TimeoutError:
            continue
        except ConnectionError:
            pass
        return sent
    return most

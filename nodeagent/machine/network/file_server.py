"""Serves files to other machines by their SHA-256, over plain HTTP.

This is how new machines download the program and Consul's image from the servers of their cluster.
The client knows the digest and verifies it, so neither side has to trust the other, and nothing is
encrypted. A TLS connection is for the cluster's images, and is passed to the process that serves
them, `machine/image_store/endpoint.py`.

It runs in background threads, which share only `candidate_paths` with the agent. Python's own HTTP
server would take 0.4 MB of the agent's memory.
"""

from __future__ import annotations

import contextlib
import os
import re
import socket
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterable
from pathlib import Path
from time import monotonic

from nodeagent.core import paths
from nodeagent.core.errors import as_host_error

TCP_NOTSENT_LOWAT = 25  # linux/tcp.h; `socket` lacks it in portable builds of Python

# -- Connection limits
#
# The listener resists stalled clients, slow clients and connection floods. Each client is served in
# its own thread, and has to keep up a minimum transfer rate: every MIN_BYTES_PER_S bytes that it
# receives earn it one second. Its *lag* is the time that it has used and not earned. A client that
# lags too much is disconnected. When the client limit is exceeded, the listener takes the address
# with the most connections, and disconnects its client with the largest lag. That may be the new
# client, which then retries.

# A slower download is useless: cloud-init/bootstrap.py gives up on the program after ten minutes.
MIN_BYTES_PER_S = 25_000
MAX_CREDIT_S = 5.0  # can be earned in advance, so that a short stall does not end a download
MIN_CHECK_INTERVAL_S = 0.05
ACCEPT_RETRY_S = 1.0  # before the next accept, when the process has too many open files


class ClientConnection:
    """One client that is being served."""

    def __init__(self, address: str, connection: socket.socket, lock: threading.Lock) -> None:
        self.address = address
        self.connection = connection  # the socket that its thread blocks on
        # The limiter's lock, so that a client chosen for disconnection makes no more progress.
        self._lock = lock
        self._earned_until_s = monotonic()

    def credit_bytes(self, size: int) -> None:
        """Credit the client with the time that it earns by receiving this many bytes."""
        with self._lock:
            earned_until_s = self._earned_until_s + size / MIN_BYTES_PER_S
            self._earned_until_s = min(earned_until_s, monotonic() + MAX_CREDIT_S)

    def lag_s(self) -> float:
        """Return how far the client is behind the minimum rate; negative while it has credit."""
        return monotonic() - self._earned_until_s


class ConnectionLimiter:
    """Serves clients in threads, and limits their number and their lag."""

    def __init__(self, max_clients: int, max_lag_s: float) -> None:
        self._max_clients = max_clients
        self._max_lag_s = max_lag_s
        self._clients: set[ClientConnection] = set()
        self._lock = threading.Lock()  # for `_clients`, their credit, and closing their sockets
        # A disconnected client frees its slot, but its thread may still wait for another program.
        self._threads = threading.Semaphore(2 * max_clients)

    def serve(
        self, address: str, connection: socket.socket, handler: Callable[[ClientConnection], None]
    ) -> None:
        """Call `handler` in a new thread, and close the connection when it returns."""
        if not self._threads.acquire(timeout=self._max_lag_s):
            connection.close()
            return
        client = ClientConnection(address, connection, self._lock)
        with self._lock:
            self._clients.add(client)
            if len(self._clients) > self._max_clients:
                counts = Counter(each.address for each in self._clients)
                self._disconnect(max(self._clients, key=lambda c: (counts[c.address], c.lag_s())))
        try:
            threading.Thread(target=self._run_handler, args=(client, handler), daemon=True).start()
        except RuntimeError:  # this process cannot start more threads
            self._release(client)

    def disconnect_lagging(self) -> float | None:
        """Disconnect the clients that lag too much.

        Returns the seconds until the next client could reach the limit; None if there are no
        clients.
        """
        with self._lock:
            for client in list(self._clients):
                if client.lag_s() >= self._max_lag_s:
                    self._disconnect(client)
            if not self._clients:
                return None
            worst_lag_s = max(client.lag_s() for client in self._clients)
            return max(self._max_lag_s - worst_lag_s, MIN_CHECK_INTERVAL_S)

    def disconnect_all(self) -> None:
        with self._lock:
            for client in list(self._clients):
                self._disconnect(client)

    def _disconnect(self, client: ClientConnection) -> None:
        """Shut down a client's connection, which wakes its thread."""
        self._clients.remove(client)
        with contextlib.suppress(OSError):  # the client has already closed it
            client.connection.shutdown(socket.SHUT_RDWR)

    def _run_handler(
        self, client: ClientConnection, handler: Callable[[ClientConnection], None]
    ) -> None:
        try:
            with contextlib.suppress(OSError):  # the client has closed the connection, or we have
                handler(client)
        finally:
            self._release(client)

    def _release(self, client: ClientConnection) -> None:
        with self._lock:
            self._clients.discard(client)
            client.connection.close()
        self._threads.release()


class TcpListener:
    """Accepts and serves TCP connections in a background thread, until `close`."""

    def __init__(
        self,
        endpoint: tuple[str, int],
        limiter: ConnectionLimiter,
        handler: Callable[[ClientConnection], None],
        is_allowed: Callable[[str], bool] = lambda _address: True,
    ) -> None:
        """Raises OSError when the port is in use, or the address is not this machine's."""
        self._limiter = limiter
        self._handler = handler
        self._is_allowed = is_allowed
        self._listener = socket.create_server(endpoint)
        self._is_closed = threading.Event()
        self._thread = threading.Thread(target=self._accept_connections, daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop accepting connections, close the open ones, and release the port."""
        self._is_closed.set()
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)  # wakes the thread in accept
        self._thread.join()
        self._listener.close()
        self._limiter.disconnect_all()

    def _accept_connections(self) -> None:
        while not self._is_closed.is_set():
            self._listener.settimeout(self._limiter.disconnect_lagging())
            try:
                connection, peer = self._listener.accept()
            except TimeoutError:
                continue
            except OSError:  # the listener is closed, or this process has too many open files
                self._is_closed.wait(ACCEPT_RETRY_S)
                continue
            if self._is_allowed(peer[0]):
                self._limiter.serve(peer[0], connection, self._handler)
            else:
                connection.close()


# -- File server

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
        with as_host_error("listen on", f"{address}:{port}", OSError):
            self._listener = TcpListener((address, port), limiter, self._send_file)
        self._address = address

    def _send_file(self, client: ClientConnection) -> None:
        """Send the file whose digest is the path; 404 for any other path."""
        connection = client.connection
        if is_tls(connection):
            _hand_over(client)
            return
        path = self._requested_file(receive_request(connection))
        if path is None:
            connection.sendall(NOT_FOUND)
            return
        # Otherwise the client would be credited for megabytes that only wait in the kernel's
        # buffer.
        connection.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, 2 * CHUNK_BYTES)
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


def is_tls(connection: socket.socket) -> bool:
    """Whether the client begins with a TLS handshake (RFC 8446, 5.1); nothing is consumed."""
    return connection.recv(1, socket.MSG_PEEK) == b"\x16"


def _hand_over(client: ClientConnection) -> None:
    """Send the connection's descriptor and the client's address to nodeagent-images.service."""
    descriptor = client.connection.fileno().to_bytes(4, sys.byteorder)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as service:
        service.settimeout(MAX_LAG_S)
        service.connect(str(paths.IMAGES_SOCKET))
        rights = (socket.SOL_SOCKET, socket.SCM_RIGHTS, descriptor)
        service.sendmsg([client.address.encode()], [rights])


def receive_request(connection: socket.socket) -> bytes:
    """Return a request with its headers, or as much of it as arrives."""
    request = b""
    while b"\r\n\r\n" not in request and len(request) < MAX_REQUEST_BYTES:
        data = connection.recv(MAX_REQUEST_BYTES)
        if not data:
            break
        request += data
    return request

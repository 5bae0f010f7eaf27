"""The read-only registry from which a node's Engine pulls the cluster's images.

systemd starts it at the first connection, and passes it two sockets:

- On the loopback address, it answers only this node's Engine. It sends a blob from the local
  store, or else relays it from a server.
- On a unix socket, the agent passes it the TLS connections of other nodes. They need a certificate
  of the cluster's CA, and receive only blobs of the local store.

It implements pulls by digest: https://github.com/opencontainers/distribution-spec, "Pull".
It ignores `Range`, as HTTP allows, because only a whole blob can be verified.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import logging
import re
import select
import socket
import threading
from collections.abc import Callable, Iterable, Iterator
from http import HTTPStatus
from typing import NamedTuple

from nodeagent.machine.docker.engine_connections import engine_clients
from nodeagent.machine.image_store import manifests, peers
from nodeagent.machine.image_store.references import DIGEST
from nodeagent.machine.image_store.store import ClusterImages, verified
from nodeagent.machine.network import file_server
from nodeagent.machine.network.file_server import ClientConnection, ConnectionLimiter

log = logging.getLogger(__name__)

IDLE_S = 300.0
ENGINE_TIMEOUT_S = 120.0  # for its request, and for each chunk that it receives
MAX_ACCEPTED = 256  # connections that are checked with one reading of /proc
MAX_PEERS = 128  # each takes up to three chunks of memory
MAX_PEER_LAG_S = 30.0
CHUNK_BYTES = 1 << 17
FIRST_DESCRIPTOR = 3  # sd_listen_fds(3)

_REQUEST = re.compile(r"(\S+) (\S+) HTTP/1\.[01]\r\n")
_CONTENT = re.compile(rf"/v2/[^?]+/(manifests|blobs)/({DIGEST.pattern})(\?.*)?")


class Response(NamedTuple):
    status: HTTPStatus
    size: int
    chunks: Iterable[bytes]
    media_type: str = "application/json"
    digest: str = ""

    def head(self) -> bytes:
        lines = [
            f"HTTP/1.1 {self.status.value} {self.status.phrase}",
            f"Content-Type: {self.media_type}",
            f"Content-Length: {self.size}",
            "Docker-Distribution-Api-Version: registry/2.0",
            "Connection: close",
        ]
        if self.digest:
            lines.append(f"Docker-Content-Digest: {self.digest}")
        return "\r\n".join([*lines, "", ""]).encode()


def run() -> None:
    """Serve on the sockets of nodeagent-images.socket, until nothing is asked for IDLE_S."""
    sockets = [socket.socket(fileno=FIRST_DESCRIPTOR + number) for number in range(2)]
    by_family = {each.family: each for each in sockets}
    endpoint = Endpoint(ClusterImages(), peers.Servers())
    endpoint.serve(by_family[socket.AF_INET], by_family[socket.AF_UNIX])


class Endpoint:
    def __init__(self, store: ClusterImages, servers: peers.Servers) -> None:
        self._store = store
        self._servers = servers
        self._peers = ConnectionLimiter(MAX_PEERS, MAX_PEER_LAG_S)
        self._engine_threads: list[threading.Thread] = []

    def serve(self, listener: socket.socket, handover: socket.socket) -> None:
        """Return when idle. A connection that arrives then waits in systemd's socket."""
        listener.setblocking(False)
        while True:
            next_check_s = self._peers.disconnect_lagging()
            self._engine_threads = [each for each in self._engine_threads if each.is_alive()]
            was_idle = next_check_s is None and not self._engine_threads
            timeout_s = min(next_check_s or IDLE_S, IDLE_S)
            ready, _, _ = select.select([listener, handover], [], [], timeout_s)
            if was_idle and not ready:
                return
            if listener in ready:
                self._accept_local_clients(listener)
            if handover in ready:
                self._accept_peer(handover)

    # -- This node's Engine

    def _accept_local_clients(self, listener: socket.socket) -> None:
        """Other clients are refused immediately, so they cannot occupy any threads."""
        accepted: list[tuple[socket.socket, tuple[str, int]]] = []
        with contextlib.suppress(OSError):  # no more are waiting
            while len(accepted) < MAX_ACCEPTED:
                accepted.append(listener.accept())
        allowed = engine_clients(listener.getsockname())
        if any(client not in allowed for _, client in accepted):
            # The kernel's table can omit a row if other sockets close while it is read.
            allowed |= engine_clients(listener.getsockname())
        for connection, client in accepted:
            if client not in allowed:
                _refuse(connection)
                continue
            thread = threading.Thread(target=self._serve_engine, args=(connection,), daemon=True)
            thread.start()
            self._engine_threads.append(thread)

    def _serve_engine(self, connection: socket.socket) -> None:
        with connection, contextlib.suppress(OSError):
            connection.settimeout(ENGINE_TIMEOUT_S)
            if file_server.is_tls(connection):
                # With containerd's store, it tries HTTP only after a status line.
                connection.recv(file_server.MAX_REQUEST_BYTES)
                connection.sendall(Response(HTTPStatus.BAD_REQUEST, 0, ()).head())
                return
            for part in answer(file_server.receive_request(connection), self._any_blob):
                connection.sendall(part)

    def _any_blob(self, digest: str) -> peers.Blob:
        """Return a blob of this node or of a server; if one fails, the next one continues."""
        copies = self._servers.copies(digest)
        with contextlib.suppress(OSError):
            copies = itertools.chain([self._local_blob(digest)], copies)
        first = _first_readable(copies)
        same_size = (copy for copy in copies if copy.size == first.size)
        chunks = _continued(itertools.chain([first], same_size))
        return peers.Blob(first.size, verified(digest, chunks))

    # -- Other nodes

    def _accept_peer(self, handover: socket.socket) -> None:
        address, descriptors, _, _ = socket.recv_fds(handover, 64, 1)
        for descriptor in descriptors:
            self._peers.serve(address.decode(), socket.socket(fileno=descriptor), self._serve_peer)

    def _serve_peer(self, client: ClientConnection) -> None:
        client.connection.setblocking(True)  # the limiter ends a connection that stalls
        # `wrap_socket` detaches its argument, and the limiter still needs the socket.
        with peers.server_context().wrap_socket(client.connection.dup(), server_side=True) as tls:
            for part in answer(file_server.receive_request(tls), self._local_blob):
                tls.sendall(part)
                client.credit_bytes(len(part))

    def _local_blob(self, digest: str) -> peers.Blob:
        return peers.Blob(self._store.size(digest), self._store.read(digest, CHUNK_BYTES))


def answer(request: bytes, find_blob: Callable[[str], peers.Blob]) -> Iterator[bytes]:
    """Yield the response to a request. Raises OSError before its end if the blob is damaged."""
    found = _REQUEST.match(request.decode("ascii", "replace"))
    method, path = found.groups() if found else ("", "")
    if method in ("GET", "HEAD"):
        response = _get(path, find_blob)
    else:
        response = _error(HTTPStatus.METHOD_NOT_ALLOWED, "this registry is read-only")
    yield response.head()
    if method == "HEAD":
        return
    try:
        yield from response.chunks
    except OSError as error:
        log.warning("%s", error)
        raise


def _get(path: str, find_blob: Callable[[str], peers.Blob]) -> Response:
    if path == "/v2/":
        return Response(HTTPStatus.OK, 2, [b"{}"])
    found = _CONTENT.fullmatch(path)
    if found is None:
        return _error(HTTPStatus.NOT_FOUND, "the cluster's images have only digests")
    kind, digest, _ = found.groups()
    try:
        size, chunks = find_blob(digest)
        if kind == "blobs":
            return Response(HTTPStatus.OK, size, chunks, "application/octet-stream", digest)
        content = b"".join(chunks) if size <= manifests.MAX_MANIFEST_BYTES else b""
        return Response(HTTPStatus.OK, len(content), [content], manifests.parse(content)[0], digest)
    except (FileNotFoundError, ValueError):
        return _error(HTTPStatus.NOT_FOUND, f"the cluster's servers do not have {digest[:19]}")
    except OSError as error:
        log.warning("%s", error)
        return _error(HTTPStatus.SERVICE_UNAVAILABLE, str(error))


def _error(status: HTTPStatus, message: str) -> Response:
    codes = {403: "DENIED", 404: "MANIFEST_UNKNOWN", 405: "UNSUPPORTED", 503: "UNAVAILABLE"}
    body = json.dumps({"errors": [{"code": codes[status], "message": message}]}).encode()
    return Response(status, len(body), [body])


def _refuse(connection: socket.socket) -> None:
    response = _error(HTTPStatus.FORBIDDEN, "only this node's Docker Engine may pull from here")
    with connection, contextlib.suppress(OSError):
        connection.setblocking(False)
        connection.send(b"".join([response.head(), *response.chunks]))
        connection.recv(file_server.MAX_REQUEST_BYTES)  # unread data would cause a reset


def _first_readable(copies: Iterator[peers.Blob]) -> peers.Blob:
    """Read each copy's first chunk, which finds a small damaged blob before its size is sent."""
    while True:
        size, chunks = next(copies)
        try:
            return peers.Blob(size, itertools.chain([next(chunks)], chunks))
        except OSError as error:
            log.warning("%s", error)


def _continued(copies: Iterator[peers.Blob]) -> Iterator[bytes]:
    """Yield a blob's content. Where one copy breaks off, continue with the next one."""
    sent = 0
    for copy in copies:
        position = 0
        try:
            for chunk in copy.chunks:
                position += len(chunk)
                if position > sent:
                    yield chunk[sent - position :]
                    sent = position
            return
        except OSError as error:
            log.warning("%s", error)

"""Reads blobs from the servers' stores, over TLS with this node's certificate for Consul."""

from __future__ import annotations

import contextlib
import http.client
import json
import random
import socket
import ssl
import threading
import time
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from nodeagent.core import paths, port_numbers
from nodeagent.machine.image_store.store import CHUNK_BYTES, ClusterImages, verified

CONNECT_TIMEOUT_S = 3.0
READ_TIMEOUT_S = 30.0  # also for the handshake, for which a busy server first starts a process
LOOKUP_TIMEOUT_S = 2.0  # without a leader, Consul may wait for one before it checks a token
ADDRESSES_VALID_S = 30.0
AVOID_S = 300.0  # for this long after a failure, a server is asked last


class Blob(NamedTuple):
    size: int
    chunks: Iterator[bytes]  # as `verified` yields them


class Servers:
    """Chooses the servers that a long-running process asks. Threads may share it."""

    def __init__(self) -> None:
        self._addresses: list[str] = []
        self._valid_until_s = 0.0
        self._avoided_until_s: dict[str, float] = {}
        self._lookup_lock = threading.Lock()

    def copies(self, digest: str) -> Iterator[Blob]:
        """Yield a blob from one server after another; then raise OSError.

        That is FileNotFoundError if all servers have answered that they do not have it.
        """
        failures: dict[str, OSError] = {}
        for server in self._candidates():
            try:
                with open_blob(digest, server) as blob:
                    yield blob
                raise ConnectionError("its copy is incomplete or damaged")  # or it would suffice
            except FileNotFoundError as error:
                failures[server] = error
            except OSError as error:
                failures[server] = error
                self._avoided_until_s[server] = time.monotonic() + AVOID_S
        causes = [f"{server}: {error}" for server, error in failures.items()]
        is_absent = {type(error) for error in failures.values()} == {FileNotFoundError}
        raise (FileNotFoundError if is_absent else OSError)(_not_sent(digest, causes))

    def _candidates(self) -> Iterator[str]:
        """Yield the servers in random order, which spreads the load."""
        with self._lookup_lock:
            if time.monotonic() >= self._valid_until_s or not self._addresses:
                self._addresses = server_addresses()
                self._valid_until_s = time.monotonic() + ADDRESSES_VALID_S
            known = random.sample(self._addresses, len(self._addresses))
        now_s = time.monotonic()
        yield from sorted(
            known, key=lambda server: max(self._avoided_until_s.get(server, 0), now_s)
        )
        # A Consul that has just started does not know all servers yet.
        yield from (manager for manager in _swarm_managers() if manager not in known)


def server_addresses() -> list[str]:
    """Return the addresses of the servers that are up, as far as this node knows; may be empty.

    This needs neither the agent nor a leader.
    """
    return _consul_servers() or _swarm_managers()


def server_context() -> ssl.SSLContext:
    """Return the settings for one connection from another node; raises OSError."""
    context = _context(ssl.Purpose.CLIENT_AUTH)
    context.verify_mode = ssl.CERT_REQUIRED
    context.num_tickets = 0
    return context


def copy_image(store: ClusterImages, lease: str, image: str, servers: Sequence[str]) -> None:
    """Add what the store lacks of an image, from the servers at these addresses. Raises OSError."""
    store.lease(lease, [image])
    pending = [image]
    while pending:
        for digest in pending:
            if not store.has(digest):
                _copy_blob(store, digest, servers)
        store.lease(lease, [image])  # waits for a collection that has not seen the manifest
        pending = [part.digest for part in store.parts(image) if not store.has(part.digest)]
    if not store.is_complete(image):
        raise OSError(f"{image[:19]} is not an image")


@contextlib.contextmanager
def open_blob(digest: str, server: str) -> Iterator[Blob]:
    """Yield a server's blob. Raises OSError; FileNotFoundError if the server does not have it."""
    context = _context(ssl.Purpose.SERVER_AUTH)
    context.check_hostname = False  # the digest proves the content, and the CA that it is a node
    connection = http.client.HTTPSConnection(server, port_numbers.FILES_PORT, context=context)
    with socket.create_connection((server, connection.port), CONNECT_TIMEOUT_S) as plain:
        plain.settimeout(READ_TIMEOUT_S)
        connection.sock = context.wrap_socket(plain)
    try:
        connection.request("GET", f"/v2/store/blobs/{digest}")
        response = connection.getresponse()
        with response:
            if response.status == http.HTTPStatus.NOT_FOUND:
                raise FileNotFoundError("it does not have it")
            if response.status != http.HTTPStatus.OK or response.length is None:
                raise ConnectionError(f"it answers {response.status}")
            yield Blob(response.length, verified(digest, _read_body(response)))
    except http.client.HTTPException as error:
        raise ConnectionError("its answer is incomplete") from error
    finally:
        connection.close()


def _copy_blob(store: ClusterImages, digest: str, servers: Sequence[str]) -> None:
    causes = []
    for server in servers:
        try:
            with open_blob(digest, server) as (_, chunks):
                store.add(digest, chunks)
                return
        except OSError as error:
            causes.append(f"{server}: {error}")
    raise OSError(_not_sent(digest, causes))


def _not_sent(digest: str, causes: Sequence[str]) -> str:
    return f"no server has sent {digest[:19]}: {'; '.join(causes) or 'none is known'}"


def _read_body(response: http.client.HTTPResponse) -> Iterator[bytes]:
    while chunk := response.read(CHUNK_BYTES):
        yield chunk
    if response.length:
        raise ConnectionError("the server has closed the connection before the end of a blob")


def _context(purpose: ssl.Purpose) -> ssl.SSLContext:
    """The files are read for each connection, so a rotation of the CA needs no restart."""
    try:
        context = ssl.create_default_context(purpose, cafile=paths.CONSUL_AUTHORITIES)
        context.load_cert_chain(paths.CONSUL_CERTIFICATE)
    except FileNotFoundError as error:
        raise OSError("this node has no certificate of the cluster") from error
    return context


def _consul_servers() -> list[str]:
    connection = http.client.HTTPConnection(port_numbers.CONSUL_HTTP, timeout=LOOKUP_TIMEOUT_S)
    try:
        connection.request("GET", "/v1/agent/members")
        members = json.load(connection.getresponse())
        alive = [member for member in members if member["Status"] == 1]  # serf's StatusAlive
        return [member["Addr"] for member in alive if member["Tags"].get("role") == "consul"]
    except (OSError, http.client.HTTPException, ValueError, LookupError, TypeError, AttributeError):
        return []
    finally:
        connection.close()


def _swarm_managers() -> list[str]:
    """The Engine remembers its managers, which are the servers."""
    from nodeagent.machine.docker.engine_requests import ask_running_engine

    swarm = (ask_running_engine("/info") or {}).get("Swarm") or {}
    return [manager["Addr"].rpartition(":")[0] for manager in swarm.get("RemoteManagers") or ()]

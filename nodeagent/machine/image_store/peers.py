"""Reads blobs from the servers' stores, over TLS with this node's certificate for Consul."""

from __future__ import annotations

import contextlib
import http.client
import ssl
from collections.abc import Iterator, Sequence

from nodeagent.core import paths, port_numbers
from nodeagent.machine.image_store.store import CHUNK_BYTES, ClusterImages, verified

CONNECT_TIMEOUT_S = 3.0
READ_TIMEOUT_S = 30.0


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
def open_blob(digest: str, server: str) -> Iterator[tuple[int, Iterator[bytes]]]:
    """Yield a blob's size, and its chunks as `verified` does. Raises OSError."""
    context = ssl.create_default_context(cafile=paths.CONSUL_AUTHORITIES)
    context.check_hostname = False  # the digest proves the content, and the CA that it is a node
    context.load_cert_chain(paths.CONSUL_CERTIFICATE)
    connection = http.client.HTTPSConnection(
        server, port_numbers.FILES_PORT, timeout=CONNECT_TIMEOUT_S, context=context
    )
    try:
        connection.connect()
        connection.sock.settimeout(READ_TIMEOUT_S)
        connection.request("GET", f"/v2/store/blobs/{digest}")
        response = connection.getresponse()
        if response.status != http.HTTPStatus.OK or response.length is None:
            raise FileNotFoundError(f"{server} answers {response.status}")
        yield response.length, verified(digest, iter(lambda: response.read(CHUNK_BYTES), b""))
    except http.client.HTTPException as error:
        raise ConnectionError(f"{server} gives an incomplete answer") from error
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
            causes.append(str(error))
    raise OSError(f"no server has sent {digest[:19]}: {'; '.join(causes) or 'none is known'}")

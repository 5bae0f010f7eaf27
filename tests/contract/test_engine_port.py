"""Who gets in at an Engine's port: files as nodes have them, and a TLS server as dockerd is one.

Like dockerd with `tlsverify` it asks for a client's certificate, and refuses one that its CAs have
not signed for clients (moby cmd/dockerd/daemon.go, newAPIServerTLSConfig).
"""

from __future__ import annotations

import contextlib
import socket
import ssl
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from nodeagent.machine.pki.local_pki import LocalPki
from nodeagent.spec import cluster_secrets
from nodeagent.spec.cluster_secrets import ServerSecrets, engine_authorities
from tests.unit.fakes import make_spec

PKI = LocalPki()
NOW = time.time()
ADDRESS = "127.0.0.2"  # one of this machine's that no certificate names by itself
CLUSTER, OTHER = cluster_secrets.new(PKI, NOW), cluster_secrets.new(PKI, NOW)
LIFETIME_S = 3600.0
TIMEOUT_S = 10


def servers(kept: ServerSecrets = CLUSTER) -> str:
    """What a server has, for its Engine's port and its Swarm manager."""
    authority = engine_authorities(kept, PKI)[0]
    addresses = (ADDRESS, "127.0.0.1")
    return PKI.issue(*authority, ("server11",), LIFETIME_S, NOW, addresses).reveal()


def workers(kept: ServerSecrets = CLUSTER, address: str = ADDRESS) -> str:
    """What a worker has had signed for its Engine's port."""
    made = PKI.request("worker21").reveal()
    [key], [request] = (
        cluster_secrets.pem_blocks(made, kind) for kind in ("PRIVATE KEY", "CERTIFICATE REQUEST")
    )
    authority = engine_authorities(kept, PKI)[0]
    return PKI.sign(*authority, request, ("worker21",), (address,), LIFETIME_S, NOW) + key


def shared_by_workers() -> str:
    """What all workers show to Consul, by user-data."""
    return cluster_secrets.for_workers(CLUSTER, make_spec(), PKI, NOW).certificate.reveal()


def shown_to_consul() -> str:
    """What a server shows to Consul."""
    names = ("server.dc1.consul", "server11.server.dc1.consul")
    seed, authority = CLUSTER.seeds("ca")[0], CLUSTER.authorities[0]
    return PKI.issue(seed, authority, names, LIFETIME_S, NOW).reveal()


def authorities(*kept: ServerSecrets) -> str:
    return "".join(engine_authorities(each, PKI)[0][1] for each in kept)


@contextlib.contextmanager
def engine(directory: Path, pem: str, trusted: str) -> Iterator[int]:
    """An Engine's port with these files, which says `hello` to whom it lets in."""
    (directory / "node.pem").write_text(pem)
    (directory / "ca.pem").write_text(trusted)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(directory / "node.pem")
    context.load_verify_locations(directory / "ca.pem")
    context.verify_mode = ssl.CERT_REQUIRED
    with socket.create_server((ADDRESS, 0)) as listener:
        listener.settimeout(TIMEOUT_S)

        def serve() -> None:
            with contextlib.suppress(OSError):
                plain, _ = listener.accept()
                plain.settimeout(TIMEOUT_S)
                with plain, context.wrap_socket(plain, server_side=True) as inner:
                    inner.sendall(b"hello")

        thread = threading.Thread(target=serve)
        thread.start()
        try:
            yield listener.getsockname()[1]
        finally:
            thread.join(TIMEOUT_S)


def connect(directory: Path, port: int, pem: str | None, trusted: str) -> bytes:
    """What a Swarm manager with these files hears; raises ssl.SSLError if either refuses."""
    (directory / "trusted.pem").write_text(trusted)
    context = ssl.create_default_context(cafile=str(directory / "trusted.pem"))
    if pem is not None:
        (directory / "mine.pem").write_text(pem)
        context.load_cert_chain(directory / "mine.pem")
    with socket.create_connection((ADDRESS, port), TIMEOUT_S) as plain:
        try:
            with context.wrap_socket(plain, server_hostname=ADDRESS) as inner:
                return inner.recv(5)
        except ConnectionResetError as error:  # its refusal was not read before it closed
            raise ssl.SSLError("reset") from error


@pytest.mark.parametrize("there", [servers, workers])
def test_a_server_gets_in_at_every_engine(tmp_path: Path, there: object) -> None:
    pem = servers() if there is servers else workers()
    with engine(tmp_path, pem, authorities(CLUSTER)) as port:
        assert connect(tmp_path, port, servers(), authorities(CLUSTER)) == b"hello"


@pytest.mark.parametrize(
    "pem",
    [
        pytest.param(workers(), id="a-workers-own"),
        pytest.param(shared_by_workers(), id="what-all-workers-show-to-consul"),
        pytest.param(shown_to_consul(), id="what-a-server-shows-to-consul"),
        pytest.param(servers(OTHER), id="a-server-of-another-cluster"),
        pytest.param(workers(OTHER), id="a-worker-of-another-cluster"),
        pytest.param(None, id="none"),
    ],
)
def test_nobody_else_gets_in(tmp_path: Path, pem: str | None) -> None:
    with engine(tmp_path, workers(), authorities(CLUSTER)) as port, pytest.raises(ssl.SSLError):
        connect(tmp_path, port, pem, authorities(CLUSTER))


@pytest.mark.parametrize(
    "pem",
    [
        pytest.param(workers(address="127.0.0.3"), id="another-workers"),
        pytest.param(servers(OTHER), id="another-clusters"),
        pytest.param(shared_by_workers(), id="what-all-workers-have"),
        pytest.param(shown_to_consul(), id="what-servers-show-to-consul"),
    ],
)
def test_no_manager_takes_another_for_this_engine(tmp_path: Path, pem: str) -> None:
    with engine(tmp_path, pem, authorities(CLUSTER)) as port, pytest.raises(ssl.SSLError):
        connect(tmp_path, port, servers(), authorities(CLUSTER))


@pytest.mark.parametrize("mine", [CLUSTER, OTHER], ids=["has-the-old", "has-the-new"])
@pytest.mark.parametrize("theirs", [CLUSTER, OTHER], ids=["to-the-old", "to-the-new"])
def test_while_the_ca_is_rotated_old_and_new_get_in(
    tmp_path: Path, mine: ServerSecrets, theirs: ServerSecrets
) -> None:
    both = authorities(CLUSTER, OTHER)
    with engine(tmp_path, workers(theirs), both) as port:
        assert connect(tmp_path, port, servers(mine), both) == b"hello"

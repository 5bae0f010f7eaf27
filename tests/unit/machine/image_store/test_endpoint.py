"""The endpoints of a worker and of servers, with real sockets and the cluster's certificates."""

from __future__ import annotations

import contextlib
import http.client
import json
import socket
import ssl
import threading
import time
from types import SimpleNamespace

import pytest

from nodeagent.core import paths, port_numbers
from nodeagent.core.errors import Secret
from nodeagent.machine.image_store import endpoint, manifests, peers
from nodeagent.machine.image_store.store import CHUNK_BYTES, ClusterImages
from nodeagent.machine.network.file_server import FileServer
from nodeagent.machine.pki.local_pki import LocalPki

SMALL = b"a layer"
LARGE = bytes(range(256)) * (4 * CHUNK_BYTES // 256)
SERVER, WORKER = "server.demo.consul", "client.demo.consul"
OLD, NEW, FOREIGN = (Secret(letter * 43 + "=") for letter in "AEI")


def write_certificates(directory, name, issuer, trusted):
    pki, now = LocalPki(), time.time()
    directory.mkdir(exist_ok=True)
    (directory / "ca.pem").write_text("".join(pki.authority(seed, now) for seed in trusted))
    pem = pki.issue(issuer, pki.authority(issuer, now), (name,), 3600, now)
    (directory / "node.pem").write_text(pem.reveal())


def add(store, content):
    store.add(manifests.digest_of(content), [content])
    return manifests.digest_of(content)


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Start an endpoint, on which every local client counts as the Engine."""
    everyone = type("Everyone", (), {"__contains__": lambda *_: True})()
    monkeypatch.setattr(endpoint, "engine_clients", lambda _server: everyone)
    monkeypatch.setattr(endpoint, "IDLE_S", 0.05)
    monkeypatch.chdir(tmp_path)  # the path of a unix socket has to be short
    ended = threading.Event()
    with contextlib.ExitStack() as stack:

        def start(name, servers=None):
            store = ClusterImages(tmp_path / name)
            listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
            handover = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
            handover.bind(f"{name}.sock")

            def activate():  # as systemd does, so idle exits happen throughout the tests
                while not ended.is_set():
                    endpoint.Endpoint(store, servers or peers.Servers()).serve(listener, handover)

            thread = threading.Thread(target=activate, daemon=True)
            thread.start()
            stack.callback(thread.join, 20)
            return SimpleNamespace(store=store, port=listener.getsockname()[1])

        yield start
        ended.set()


def ask(port, path, method="GET"):
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=20)) as client:
        client.request(method, path)
        response = client.getresponse()
        return response.status, response.headers, response.read()


# -- The Engine's requests


@pytest.fixture
def worker(start, tmp_path, monkeypatch):
    """A node whose servers are asked in the order of their names. Server `a` is down."""
    stores = {name: ClusterImages(tmp_path / name) for name in "bc"}
    asked = []

    @contextlib.contextmanager
    def open_blob(digest, server):
        asked.append(server)
        if server == "a":
            raise TimeoutError("timed out")
        yield peers.Blob(stores[server].size(digest), stores[server].read(digest))

    monkeypatch.setattr(peers, "open_blob", open_blob)
    monkeypatch.setattr(peers, "_consul_servers", lambda: ["b", "c"])
    monkeypatch.setattr(peers, "_swarm_managers", list)
    monkeypatch.setattr(peers.random, "sample", lambda servers, _count: servers)
    return SimpleNamespace(**vars(start("worker", peers.Servers())), **stores, asked=asked)


@pytest.mark.parametrize(
    ("method", "path", "status"),
    [
        ("GET", "/v2/", 200),
        ("GET", "/v2/any/name/blobs/{layer}", 200),
        ("GET", "/v2/web/blobs/{layer}?ns=127.0.0.1", 200),
        ("GET", "/v2/web/manifests/{layer}", 404),
        ("GET", "/v2/web/manifests/latest", 404),
        ("GET", "/v2/web/blobs/sha256:" + "0" * 64, 404),
        ("GET", "/v2/web/blobs/sha256:../../lock", 404),
        ("GET", "/v2/_catalog", 404),
        ("DELETE", "/v2/web/blobs/{layer}", 405),
        ("POST", "/v2/web/blobs/uploads/", 405),
    ],
)
def test_only_pulls_by_digest_are_answered(worker, method, path, status):
    layer = add(worker.store, SMALL)
    assert ask(worker.port, path.format(layer=layer), method)[0] == status


@pytest.mark.parametrize("method", ["GET", "HEAD"])
def test_a_manifest_comes_from_a_server_with_its_type(worker, method):
    config = json.dumps({"rootfs": {"diff_ids": []}})
    manifest = manifests.assemble([config], len)[-1]
    digest = add(worker.c, manifest)
    _, headers, body = ask(worker.port, f"/v2/web/manifests/{digest}", method)
    assert headers["Content-Type"] == manifests.MANIFEST
    assert headers["Docker-Content-Digest"] == digest
    assert int(headers["Content-Length"]) == len(manifest)
    assert body == (manifest if method == "GET" else b"")


def test_a_handshake_is_answered_with_a_status_line(worker):
    with socket.create_connection(("127.0.0.1", worker.port), 20) as client:
        client.sendall(b"\x16\x03\x01\x00\x01\x01")
        assert client.recv(12) == b"HTTP/1.1 400"


def test_other_local_clients_are_refused(worker, monkeypatch):
    monkeypatch.setattr(endpoint, "engine_clients", lambda _server: set())
    layer = add(worker.store, SMALL)
    assert ask(worker.port, f"/v2/web/blobs/{layer}")[0] == 403


@pytest.mark.parametrize("where", ["store", "b"])
@pytest.mark.parametrize(
    ("content", "damaged", "is_first_try_good"),
    [
        pytest.param(SMALL, b"", True, id="emptied"),
        pytest.param(SMALL, SMALL.upper(), True, id="small"),
        pytest.param(LARGE, LARGE[:-1] + b"x", True, id="at the end"),
        pytest.param(LARGE, b"x" + LARGE[1:], False, id="at the start"),
        pytest.param(LARGE, LARGE[: 3 * CHUNK_BYTES], False, id="cut off"),
    ],
)
def test_a_damaged_blob_is_never_sent_whole(worker, where, content, damaged, is_first_try_good):
    store = getattr(worker, where)
    store.path(add(store, content)).write_bytes(damaged)
    path = f"/v2/web/blobs/{add(worker.c, content)}"
    if not is_first_try_good:
        with pytest.raises(http.client.IncompleteRead):
            ask(worker.port, path)
    assert manifests.digest_of(ask(worker.port, path)[2]) == manifests.digest_of(content)
    assert not store.digests()


def test_a_dead_server_delays_only_one_blob(worker, monkeypatch):
    monkeypatch.setattr(peers, "_consul_servers", lambda: ["a", "b"])
    for content in (b"one", b"two"):
        assert ask(worker.port, f"/v2/web/blobs/{add(worker.b, content)}")[2] == content
    assert worker.asked == ["a", "b", "b"]


def test_a_blob_that_a_dead_server_may_have_is_not_called_missing(worker, monkeypatch):
    monkeypatch.setattr(peers, "_consul_servers", lambda: ["a", "b"])
    status, _, body = ask(worker.port, f"/v2/web/blobs/{manifests.digest_of(SMALL)}")
    assert status == 503
    assert b"a: timed out" in body


@pytest.mark.parametrize("in_consul", [[], ["b"]], ids=["stopped", "just started"])
def test_the_engine_knows_the_servers_that_consul_does_not(worker, monkeypatch, in_consul):
    monkeypatch.setattr(peers, "_consul_servers", lambda: in_consul)
    monkeypatch.setattr(peers, "_swarm_managers", lambda: ["b", "c"])
    assert ask(worker.port, f"/v2/web/blobs/{add(worker.c, SMALL)}")[2] == SMALL
    assert worker.asked == ["b", "c"]


# -- Between nodes


@pytest.fixture
def server(start, tmp_path, monkeypatch):
    """A server behind its agent's port. This thread has the certificates in `worker`."""
    real_context, lock = peers._context, threading.Lock()

    def context(purpose):
        directory = tmp_path / ("server" if purpose == ssl.Purpose.CLIENT_AUTH else "worker")
        with lock:
            monkeypatch.setattr(paths, "CONSUL_AUTHORITIES", directory / "ca.pem")
            monkeypatch.setattr(paths, "CONSUL_CERTIFICATE", directory / "node.pem")
            return real_context(purpose)

    monkeypatch.setattr(peers, "_context", context)
    monkeypatch.setattr(paths, "IMAGES_SOCKET", "server.sock")
    write_certificates(tmp_path / "server", SERVER, OLD, [OLD])
    write_certificates(tmp_path / "worker", WORKER, OLD, [OLD])
    agent = FileServer(lambda _digest: ())
    agent.listen("127.0.0.1", 0)
    monkeypatch.setattr(port_numbers, "FILES_PORT", agent._listener._listener.getsockname()[1])
    yield start("server").store
    agent.listen("", 0)


def fetch(digest):
    with peers.open_blob(digest, "127.0.0.1") as blob:
        return b"".join(blob.chunks)


@pytest.mark.parametrize(
    ("name", "issuer", "servers_issuer"),
    [(WORKER, OLD, OLD), (SERVER, OLD, OLD), (WORKER, OLD, NEW), (WORKER, NEW, OLD)],
    ids=["worker", "server", "the server has rotated", "the worker has rotated"],
)
def test_a_node_reads_a_servers_blob(server, tmp_path, name, issuer, servers_issuer):
    write_certificates(tmp_path / "server", SERVER, servers_issuer, [NEW, OLD])
    write_certificates(tmp_path / "worker", name, issuer, [OLD, NEW])
    digest = add(server, LARGE)
    assert manifests.digest_of(fetch(digest)) == digest


@pytest.mark.usefixtures("server")
def test_a_server_does_not_ask_others_for_a_node():
    with pytest.raises(FileNotFoundError):
        fetch(manifests.digest_of(SMALL))


def test_another_clusters_node_gets_nothing(server, tmp_path):
    write_certificates(tmp_path / "worker", WORKER, FOREIGN, [OLD])
    with pytest.raises((ssl.SSLError, ConnectionError)):
        fetch(add(server, SMALL))


def test_a_client_without_a_certificate_gets_nothing(server, monkeypatch):
    digest, context = add(server, SMALL), peers._context
    anonymous = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    anonymous.check_hostname, anonymous.verify_mode = False, ssl.CERT_NONE
    monkeypatch.setattr(
        peers, "_context", lambda it: anonymous if it == ssl.Purpose.SERVER_AUTH else context(it)
    )
    with pytest.raises((ssl.SSLError, ConnectionError)):
        fetch(digest)
    assert ask(port_numbers.FILES_PORT, f"/v2/store/blobs/{digest}")[0] == 404


def test_a_server_breaks_off_a_damaged_blob(server):
    digest = add(server, LARGE)
    server.path(digest).write_bytes(b"x" + LARGE[1:])
    with pytest.raises((ssl.SSLError, ConnectionError)):
        fetch(digest)
    assert not server.has(digest)

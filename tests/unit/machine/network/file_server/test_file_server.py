"""New machines get files from a server by their digests, over real sockets."""

from __future__ import annotations

import hashlib
import http.client
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from nodeagent.core.errors import HostError
from nodeagent.machine.network.file_server import FileServer

DATA = b"a program " * 100_000
DIGEST = hashlib.sha256(DATA).hexdigest()


@pytest.fixture
def port() -> int:
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        return int(free.getsockname()[1])


@pytest.fixture
def server(tmp_path: Path) -> Iterator[FileServer]:
    (tmp_path / DIGEST).write_bytes(DATA)
    (tmp_path / "secret").write_text("a key")
    made = FileServer(lambda sha256: (tmp_path / "nowhere", tmp_path / sha256))
    yield made
    made.listen("", 0)


def get(address: str, port: int, path: str) -> tuple[int, bytes]:
    connection = http.client.HTTPConnection(address, port, timeout=10)
    connection.request("GET", path)
    answer = connection.getresponse()
    return answer.status, answer.read()


def test_a_file_is_given_whole_and_nothing_else(server: FileServer, port: int) -> None:
    server.listen("127.0.0.1", port)
    assert get("127.0.0.1", port, f"/{DIGEST}") == (200, DATA)
    for path in ("/secret", "/", f"/../{DIGEST}", f"/{'0' * 64}", f"/{DIGEST}/", "//etc/passwd"):
        assert get("127.0.0.1", port, path)[0] == 404, path


def test_it_works_in_a_portable_build_of_python(
    server: FileServer, port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(socket, "TCP_NOTSENT_LOWAT", raising=False)
    server.listen("127.0.0.1", port)
    assert get("127.0.0.1", port, f"/{DIGEST}") == (200, DATA)


def test_the_file_server_follows_the_nodes_address(server: FileServer, port: int) -> None:
    server.listen("127.0.0.1", port)
    server.listen("127.0.0.1", port)  # again: nothing changes
    server.listen("127.0.0.2", port)
    assert get("127.0.0.2", port, f"/{DIGEST}")[0] == 200
    with pytest.raises(ConnectionRefusedError):
        get("127.0.0.1", port, f"/{DIGEST}")
    server.listen("", port)
    with pytest.raises(ConnectionRefusedError):
        get("127.0.0.2", port, f"/{DIGEST}")


def test_a_port_that_is_taken_is_an_error(server: FileServer, port: int) -> None:
    with socket.socket() as other:
        other.bind(("127.0.0.1", port))
        other.listen()
        with pytest.raises(HostError, match="Address already in use"):
            server.listen("127.0.0.1", port)

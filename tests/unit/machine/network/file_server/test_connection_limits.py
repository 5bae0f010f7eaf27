"""Which clients the connection limiter disconnects, by a clock that the tests advance."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from nodeagent.machine.network import file_server
from nodeagent.machine.network.file_server import (
    MAX_CREDIT_S,
    MIN_BYTES_PER_S,
    ClientConnection,
    ConnectionLimiter,
)

MAX_LAG_S = 20.0
SLOW_LINE = 125_000  # bytes/s: 1 Mbit/s
WAIT_S = 10


class Server:
    """A limiter for three clients, which stay until they are disconnected or the test is over."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now_s = 1000.0
        monkeypatch.setattr(file_server, "monotonic", lambda: self.now_s)
        self.limiter = ConnectionLimiter(3, MAX_LAG_S)
        self.ends = ExitStack()  # the clients' ends of the connections

    def connect(self, address: str) -> ClientConnection:
        ours, theirs = socket.socketpair()
        self.ends.enter_context(theirs)
        has_come = threading.Event()
        found: list[ClientConnection] = []

        def handler(client: ClientConnection) -> None:
            found.append(client)
            has_come.set()
            client.connection.recv(1)

        self.limiter.serve(address, ours, handler)
        assert has_come.wait(WAIT_S)
        return found[0]

    def connected(self) -> set[ClientConnection]:
        return set(self.limiter._clients)

    def receive(self, client: ClientConnection, speed: float, seconds: int) -> None:
        """Let a client receive this many bytes each second."""
        for _ in range(seconds):
            self.now_s += 1
            client.credit_bytes(int(speed))
            self.limiter.disconnect_lagging()


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    made = Server(monkeypatch)
    yield made
    made.ends.close()
    made.limiter.disconnect_all()


@pytest.mark.parametrize(
    ("speed", "stays"),
    [
        pytest.param(SLOW_LINE, True, id="slow-line"),
        pytest.param(MIN_BYTES_PER_S, True, id="minimum-rate"),
        pytest.param(MIN_BYTES_PER_S / 2, False, id="half-of-it"),
        pytest.param(1, False, id="trickles"),
        pytest.param(0, False, id="hangs"),
    ],
)
def test_a_slow_line_gets_an_image_whole(server: Server, speed: float, *, stays: bool) -> None:
    client = server.connect("10.10.0.21")
    server.receive(client, speed, 60_000_000 // SLOW_LINE)
    assert server.connected() == ({client} if stays else set())


def test_a_fast_client_that_stalls_gets_no_more_time_than_others(server: Server) -> None:
    client = server.connect("10.10.0.21")
    server.receive(client, 100_000_000, 3)
    server.now_s += MAX_CREDIT_S + MAX_LAG_S - 1
    assert server.limiter.disconnect_lagging() == pytest.approx(1)
    server.now_s += 1
    assert server.limiter.disconnect_lagging() is None
    assert server.connected() == set()


def test_the_client_that_lags_most_is_dropped_for_a_new_one(server: Server) -> None:
    hanging = server.connect("10.10.0.21")
    server.now_s += 1
    loading = server.connect("10.10.0.22")
    late = server.connect("10.10.0.23")
    server.receive(loading, SLOW_LINE, 1)
    newcomer = server.connect("10.10.0.24")
    assert server.connected() == {loading, late, newcomer}
    assert hanging not in server.connected()


def test_a_download_in_progress_is_not_interrupted(server: Server) -> None:
    loading = {server.connect(f"10.10.0.{number}") for number in (21, 22, 23)}
    for client in loading:
        client.credit_bytes(SLOW_LINE)
    server.connect("10.10.0.24")
    assert server.connected() == loading


def test_one_address_cannot_keep_others_out(server: Server) -> None:
    """Even if its clients keep up the minimum rate, and the others have only just connected."""
    many = [server.connect("10.10.0.66") for _ in range(3)]
    for client in many:
        client.credit_bytes(SLOW_LINE)
    others = {server.connect("10.10.0.21"), server.connect("10.10.0.22")}
    for _ in range(5):
        server.connect("10.10.0.66")
        assert others < server.connected()
        assert len(server.connected()) == 3

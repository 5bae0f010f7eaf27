"""Who hangs, creeps or comes in crowds keeps no new machine from the files of a server."""

from __future__ import annotations

import hashlib
import runpy
import socket
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from nodeagent.machine.network import file_server
from nodeagent.machine.network.file_server import FileServer
from nodeagent.machine.network.http_download import WebFetcher
from tests.contract.clients import addresses, connect, creep

HERE = "127.0.0.1"
SIZE = 15_000_000  # as the program; more than the kernel keeps for who does not read
BOOTSTRAP = runpy.run_path(str(Path(__file__).parents[2] / "cloud-init" / "bootstrap.py"))
REQUEST = b"GET /%s HTTP/1.1\r\nHost: server1\r\n\r\n"


@pytest.fixture(scope="module")
def program(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A file with its digest for a name."""
    data = b"a program " * (SIZE // 10)
    path = tmp_path_factory.mktemp("files") / hashlib.sha256(data).hexdigest()
    path.write_bytes(data)
    return path


@pytest.fixture
def port(program: Path) -> Iterator[int]:
    """Where a server gives the program to whoever asks."""
    with socket.create_server((HERE, 0)) as free:
        number = int(free.getsockname()[1])
    server = FileServer(lambda sha256: (program.with_name(sha256),))
    server.listen(HERE, number)
    yield number
    server.listen("", 0)


def by_cloud_init(url: str, path: Path, sha256: str) -> str:
    found, cause, _ = BOOTSTRAP["download"](url, path, time.monotonic() + 60)
    return cause or ("" if found == sha256 else found)


def by_agent(url: str, path: Path, sha256: str) -> str:
    WebFetcher().fetch(url, path, sha256, lambda: None)
    return ""


@pytest.mark.parametrize("fetch", [by_cloud_init, by_agent])
@pytest.mark.parametrize(
    ("count", "address_count", "asks"),
    [
        pytest.param(16, 1, False, id="idle"),
        pytest.param(500, 1, False, id="many-idle"),
        pytest.param(500, 500, False, id="idle-from-many-addresses"),
        pytest.param(50, 1, True, id="never-reading"),
        pytest.param(100, 5, True, id="never-reading-from-five"),
    ],
)
def test_a_new_machine_gets_the_program_at_its_first_try_beside_other_clients(
    port: int,
    program: Path,
    tmp_path: Path,
    fetch: Callable[[str, Path, str], str],
    *,
    count: int,
    address_count: int,
    asks: bool,
) -> None:
    first = REQUEST % program.name.encode() if asks else b""
    with ExitStack() as hanging:
        for number in range(count):
            address = addresses(address_count)[number % address_count]
            hanging.enter_context(connect(port, address, first))
        assert fetch(f"http://{HERE}:{port}/{program.name}", tmp_path / "got", program.name) == ""


@pytest.fixture
def narrow(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fewer clients and a shorter timeout, so that a test ends soon; a busy machine may stall."""
    monkeypatch.setattr(file_server, "MAX_CLIENTS", 4)
    monkeypatch.setattr(file_server, "MAX_LAG_S", 0.5)
    monkeypatch.setattr(file_server, "MAX_CREDIT_S", 60.0)


@pytest.mark.usefixtures("narrow", "port")
def test_a_client_that_never_ends_its_request_is_cut_off(port: int) -> None:
    with connect(port, "127.0.0.2", b"GET /") as connection:
        assert creep(connection, most=100) < 100


def receive(connection: socket.socket, most: int) -> int:
    """Take so many bytes, or what comes until the end; return how many those were."""
    size = 0
    with suppress(ConnectionError):
        while data := connection.recv(min(most - size, 1 << 20)):
            size += len(data)
    return size


def download(port: int, address: str, name: str, tries: int = 1_000_000) -> tuple[int, int]:
    """Ask until the file has come; return how often hardly any of it came, and how often a part."""
    refused, broken = 0, 0
    for _ in range(tries):
        size = 0
        with suppress(ConnectionError), connect(port, address, REQUEST % name.encode()) as machine:
            size = receive(machine, 2 * SIZE)
        if size > SIZE:
            break
        if size > SIZE / 10:
            broken += 1
        else:
            refused += 1
    return refused, broken


@pytest.fixture
def preempted(monkeypatch: pytest.MonkeyPatch) -> None:
    """As on a busy machine, other threads run before a chosen client is disconnected."""
    shutdown = socket.socket.shutdown

    def late_shutdown(connection: socket.socket, how: int) -> None:
        time.sleep(0.005)  # the injected fault, not a wait: enough to download megabytes
        shutdown(connection, how)

    monkeypatch.setattr(socket.socket, "shutdown", late_shutdown)


@pytest.mark.usefixtures("narrow", "preempted", "port")
def test_a_hundred_machines_that_boot_at_once_all_get_the_program(port: int, program: Path) -> None:
    """Whoever has begun is left alone, though there are more of them than the limit."""
    with ThreadPoolExecutor(100) as machines:
        ways = [
            machines.submit(download, port, address, program.name) for address in addresses(100)
        ]
        refused, broken = map(sum, zip(*(way.result() for way in ways), strict=True))
    print(f"turned away {refused} times")
    assert broken == 0


def test_a_client_too_many_asks_again_and_interrupts_nobody(
    port: int, program: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(file_server, "MAX_CREDIT_S", 60.0)
    request = REQUEST % program.name.encode()
    with ExitStack() as loading:
        machines = []
        for address in addresses(file_server.MAX_CLIENTS):
            machines.append(loading.enter_context(connect(port, address, request)))
            assert receive(machines[-1], 200_000) == 200_000, "it has begun"
        assert download(port, "127.0.0.2", program.name, tries=3) == (3, 0)
        for machine in machines:
            assert receive(machine, 2 * SIZE) > SIZE - 200_000


def test_nothing_is_left_of_a_server_that_has_ended(program: Path) -> None:
    before = set(threading.enumerate())
    server = FileServer(lambda _sha256: (program,))
    with socket.create_server((HERE, 0)) as free:
        number = int(free.getsockname()[1])
    server.listen(HERE, number)
    with ExitStack() as hanging:
        for first in (b"", b"GET /"):
            hanging.enter_context(connect(number, "127.0.0.2", first))
        with connect(number, "127.0.0.2", REQUEST % (b"0" * 64)) as last:
            assert last.recv(1), "so the others have been let in, too"
        server.listen("", 0)
        left = set(threading.enumerate()) - before
        for thread in left:
            thread.join(10)
        assert not [thread for thread in left if thread.is_alive()]

"""`tunnel`, with both of its ends. A process on this machine takes the place of a container."""

from __future__ import annotations

import contextlib
import errno
import os
import queue
import select
import signal
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from nodeagent.cli import main
from nodeagent.core.errors import Exit
from nodeagent.machine.network.local_listener import LocalListener
from tests.lab.rig.host import wait_until

TIMEOUT_S = 60
TASK_ADDRESS = "127.0.0.2"  # a stand-in for its address in the stack's network


class Service:
    """The service `db`, whose port the test answers by itself."""

    def __init__(self, swarm, engines, stack):
        self.swarm, self.engines, self.stack = swarm, engines, stack
        self.listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.listener.settimeout(TIMEOUT_S)
        self.port = self.listener.getsockname()[1]
        self.spec = swarm.service("db", mode={"Replicated": {"Replicas": 1}})
        self.start("worker1")

    def start(self, node):
        self.process = self.stack.enter_context(subprocess.Popen("cat", stdin=subprocess.PIPE))
        state = {"Running": True, "Pid": self.process.pid}
        networks = {"Networks": {"shop_default": {"IPAddress": TASK_ADDRESS}}}
        task = self.swarm.task(self.spec, node)
        self.engines[node].add(task, State=state, NetworkSettings=networks)

    def stop(self):
        self.process.kill()
        self.process.wait()
        self.swarm.tasks.clear()

    def accept(self):
        connection = self.stack.enter_context(self.listener.accept()[0])
        connection.settimeout(TIMEOUT_S)
        return connection


@pytest.fixture
def db(swarm, engines):
    with contextlib.ExitStack() as stack:
        yield Service(swarm, engines, stack)


@pytest.fixture
def connect(db, monkeypatch):
    """Run the command in a thread; the result opens a connection to it."""
    listeners: queue.Queue[LocalListener] = queue.Queue()
    serve = LocalListener.serve

    def announce(listener, *arguments):
        listeners.put(listener)
        with contextlib.suppress(OSError):
            serve(listener, *arguments)
        raise KeyboardInterrupt

    monkeypatch.setattr(LocalListener, "serve", announce)
    with ThreadPoolExecutor(1) as pool:
        exit_code = pool.submit(main, ["tunnel", "demo", "db", str(db.port), "--local", "0"])
        listening = listeners.get(timeout=TIMEOUT_S)._socket
        address = listening.getsockname()
        yield lambda: db.stack.enter_context(socket.create_connection(address, TIMEOUT_S))
        listening.shutdown(socket.SHUT_RDWR)
    assert (address[0], exit_code.result()) == ("127.0.0.1", 130)


def read_all(connection):
    return b"".join(iter(lambda: connection.recv(2**20), b""))


def send_all(connection, data):
    connection.sendall(data)
    connection.shutdown(socket.SHUT_WR)


def flood(connection):
    with contextlib.suppress(ConnectionError):
        while True:
            connection.sendall(bytes(2**20))


def test_large_transfers_and_half_closed_connections_beside_a_stalled_one(db, connect):
    stalled, data = connect(), os.urandom(5 * 2**20)
    with ThreadPoolExecutor() as pool:
        flooding = pool.submit(flood, db.accept())
        pairs = [(connect(), db.accept()) for _ in range(12)]
        for client, server in (pairs[0], pairs[-1][::-1]):
            pool.submit(send_all, client, data)
            assert read_all(server) == data
            pool.submit(send_all, server, data[::-1])
            assert read_all(client) == data[::-1]
        stalled.close()
        flooding.result(TIMEOUT_S)


def test_a_lost_session_resets_its_connections_and_is_replaced(db, connect, processes):
    client, server = connect(), db.accept()
    server.sendall(b"half")
    assert client.recv(4) == b"half"
    processes[0].kill()
    with pytest.raises(ConnectionResetError):
        client.recv(1)
    send_all(connect(), b"again")
    assert read_all(db.accept()) == b"again"


def test_a_connection_waits_for_the_next_task(db, capfd, connect, machines, processes):
    db.stop()
    assert processes[0].wait(TIMEOUT_S) == 0
    has_waited = threading.Event()

    def start_once():
        if not has_waited.is_set():
            has_waited.set()
            db.start("server2")

    machines.clock.on_wait = start_once
    send_all(connect(), b"hello")
    assert read_all(db.accept()) == b"hello"
    assert "Reconnected to db on server2.\n" in capfd.readouterr().err


def test_a_port_that_closes_is_reported_once(db, capfd, connect):
    db.listener.close()
    assert [read_all(connect()) for _ in range(2)] == [b"", b""]
    sentence = f"nodeagent: nothing listens on port {db.port} in db on worker1\n"
    assert capfd.readouterr().err == sentence


def test_the_loopback_is_used_only_if_the_program_listens_nowhere_else(db, connect):
    connect()
    assert db.accept().getsockname()[0] == "127.0.0.1"
    beside = db.stack.enter_context(socket.create_server((TASK_ADDRESS, db.port)))
    db.listener, loopback = beside, db.listener
    beside.settimeout(TIMEOUT_S)
    connect()
    assert db.accept().getsockname()[0] == TASK_ADDRESS
    assert select.select([loopback], [], [], 0)[0] == []


def test_a_port_that_answers_is_not_taken_even_if_it_can_be_bound(monkeypatch):
    """SO_REUSEPORT is a stand-in for macOS, where SO_REUSEADDR allows the second `bind`."""
    monkeypatch.setattr(socket, "create_server", partial(socket.create_server, reuse_port=True))
    with socket.create_server(("127.0.0.1", 0)) as local, pytest.raises(OSError, match="in use"):
        LocalListener(local.getsockname()[1])


def refusal(capfd, exit_code, *words):
    assert main(["tunnel", "demo", "db", *map(str, words)]) == exit_code
    [line] = capfd.readouterr().err.splitlines()
    return line


def test_a_tunnel_that_cannot_work_says_why(db, capfd, monkeypatch):
    assert refusal(capfd, Exit.USAGE, db.port).endswith(
        f"is in use on this computer; choose another: nodeagent tunnel demo db {db.port} "
        f"--local {db.port + 1}"
    )
    db.listener.close()
    assert "nothing listens on port" in refusal(capfd, Exit.BLOCKED, db.port, "--local", 0)
    db.stop()
    assert "none runs; see nodeagent" in refusal(capfd, Exit.BLOCKED, db.port, "--local", 0)

    def deny(_address):
        raise PermissionError(errno.EACCES, "Permission denied")

    monkeypatch.setattr(socket, "create_server", deny)
    assert refusal(capfd, Exit.USAGE, 80).endswith(
        "only root can listen on port 80 of this computer; choose another: "
        "nodeagent tunnel demo db 80 --local 8080"
    )


@pytest.mark.parametrize("words", ["0", "65536", "http", "80 --local 65536"])
def test_an_invalid_port_is_refused(words, capfd):
    with pytest.raises(SystemExit):
        main(["tunnel", "demo", "db", *words.split()])
    assert "to 65535 is needed" in capfd.readouterr().err


def test_a_ctrl_c_that_reaches_another_thread_ends_the_listener():
    def interrupt(connection):
        with connection:
            wait_until(lambda: sys._current_frames()[main].f_code.co_name == "accept", 30, "accept")
            signal.pthread_kill(threading.get_ident(), signal.SIGINT)

    main, listener = threading.get_ident(), LocalListener(0)
    with socket.create_connection(("127.0.0.1", listener.port)), pytest.raises(KeyboardInterrupt):
        listener.serve(interrupt, None)
    listener.close()

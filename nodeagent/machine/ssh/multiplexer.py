"""Carries TCP connections over one SSH session, to a port inside a container's network namespace.

OpenSSH's own forwarding cannot enter a namespace, and may be turned off. A session for each
connection would soon exceed sshd's MaxSessions, which is 10.

Both ends use `Multiplexer`. `serve_container` runs on the node: see calls.py.
"""

from __future__ import annotations

import contextlib
import os
import queue
import socket
import struct
import sys
import threading
from collections.abc import Callable
from typing import IO, Any, NoReturn

from nodeagent.core import json_records
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.docker.engine_requests import ask_running_engine
from nodeagent.machine.linux.proc_net import parse_listeners
from nodeagent.machine.ssh.remote_programs import list_interfaces, read_text

# The kinds of frames.
HELLO = 0  # the node's first frame, with a `Hello`
OPEN = 1  # asks for a connection; the answer is one of the next three
OPENED = 2
REFUSED = 3  # with the reason
GONE = 4  # the container has stopped, or the session has ended
DATA = 5
ACK = 6  # one DATA has been delivered
END = 7  # no more DATA follows in this direction
RESET = 8
HEARTBEAT = 9  # fails once the other end is gone
_SENT = 10  # not a frame: this end has sent its END

CHUNK_BYTES = 2**16
WINDOW = 32  # DATA frames without an ACK, so that a slow reader holds up only its own connection
CONNECT_TIMEOUT_S = 10.0
HEARTBEAT_S = 1.0
_HEADER = struct.Struct("!BII")  # the kind, the connection's number, the length of the data
_NO_LINGER = struct.pack("ii", 1, 0)  # makes `close` reset the connection


@frozen_dataclass
class Hello:
    ports: tuple[int, ...] = ()  # on which the container listens
    error: str = ""


class Channel:
    """One connection's received frames, and its permits to send."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.inbox: queue.Queue[tuple[int, bytes]] = queue.Queue()
        self.window = threading.Semaphore(WINDOW)


class Multiplexer:
    """One end of a session."""

    def __init__(self, reader: IO[bytes], write: Callable[[bytes], None]) -> None:
        self._reader, self._write = reader, write
        self._writing = threading.Lock()
        self._opening = threading.Lock()
        self._last_number = 0
        self.channels: dict[int, Channel] = {}
        self.has_ended = False

    def send(self, kind: int, number: int = 0, data: bytes = b"") -> None:
        """Send a frame. If the session has ended, `dispatch` notices that."""
        with self._writing, contextlib.suppress(OSError, ValueError):
            self._write(_HEADER.pack(kind, number, len(data)) + data)

    def receive(self) -> tuple[int, int, bytes] | None:
        """Return the next frame; None at the end of the session, or if it is invalid."""
        header = self._reader.read(_HEADER.size)
        if len(header) < _HEADER.size:
            return None
        kind, number, length = _HEADER.unpack(header)
        data = self._reader.read(min(length, CHUNK_BYTES))
        return (kind, number, data) if len(data) == length else None

    def dispatch(self, on_open: Callable[[Channel], None] | None = None) -> None:
        """Pass frames to their channels until the session ends. It never waits for a connection."""
        while frame := self.receive():
            kind, number, data = frame
            channel = self.channels.get(number)
            if kind == OPEN and on_open:
                channel = self.channels[number] = Channel(number)
                threading.Thread(target=on_open, args=(channel,), daemon=True).start()
            elif channel and kind == ACK:
                channel.window.release()
            elif channel and channel.inbox.qsize() > 2 * WINDOW:  # the other end ignores the window
                break
            elif channel:
                channel.inbox.put((kind, data))
        with self._opening:
            self.has_ended = True
        for channel in list(self.channels.values()):
            channel.inbox.put((GONE, b""))

    def forward(self, connection: socket.socket) -> tuple[int, str]:
        """Ask for a connection, and relay this one to it; return the answer with its reason.

        Unless the answer is OPENED, the connection is still open, and nothing was read from it.
        """
        with self._opening:
            if self.has_ended:
                return GONE, ""
            self._last_number += 1
            channel = self.channels[self._last_number] = Channel(self._last_number)
        self.send(OPEN, channel.number)
        answer, reason = channel.inbox.get()
        if answer == OPENED:
            self.relay(channel, connection)
        del self.channels[channel.number]
        return answer, reason.decode("utf-8", "replace")

    def relay(self, channel: Channel, connection: socket.socket) -> None:
        """Copy both directions until both have ended, and close the connection.

        If it ends in any other way, it is reset, so that a truncated transfer does not look whole.
        """
        is_aborted = threading.Event()
        arguments = (channel, connection, is_aborted)
        sender = threading.Thread(target=self._send_data, args=arguments, daemon=True)
        with connection:
            with contextlib.suppress(OSError):
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            sender.start()
            if not self._deliver_data(channel, connection):
                is_aborted.set()
                channel.window.release()
                with contextlib.suppress(OSError):
                    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)
                    connection.shutdown(socket.SHUT_RD)  # wakes the sender
                self.send(RESET, channel.number)
            sender.join()

    def _send_data(
        self, channel: Channel, connection: socket.socket, is_aborted: threading.Event
    ) -> None:
        try:
            while channel.window.acquire() and (data := connection.recv(CHUNK_BYTES)):
                if is_aborted.is_set():
                    return
                self.send(DATA, channel.number, data)
        except OSError:
            channel.inbox.put((RESET, b""))
            return
        if not is_aborted.is_set():
            self.send(END, channel.number)
            channel.inbox.put((_SENT, b""))

    def _deliver_data(self, channel: Channel, connection: socket.socket) -> bool:
        """Return whether both directions have ended properly.

        After a failed write, what the connection has already received is still passed on.
        """
        open_directions, has_failed = {END, _SENT}, False
        while open_directions:
            kind, data = channel.inbox.get()
            if kind not in (DATA, END, _SENT):
                return False
            open_directions.discard(kind)
            try:
                if kind == DATA:
                    connection.sendall(data)
                elif kind == END:
                    connection.shutdown(socket.SHUT_WR)
            except OSError:
                has_failed = has_failed or kind == DATA
            if kind == DATA:
                self.send(ACK, channel.number)
            if has_failed and _SENT not in open_directions:
                return False
        return True


# -- The node's end


def serve_container(container_id: str, port: int) -> NoReturn:
    """Open connections to a container's port, until the session ends or the container has."""
    session = Multiplexer(sys.stdin.buffer, _write_output)
    try:
        container = _Container(container_id)
    except OSError as error:
        session.send(HELLO, data=json_records.dump(Hello(error=str(error))).encode())
        os._exit(0)
    hello = Hello(tuple(container.listening_ports()[:1000]))
    session.send(HELLO, data=json_records.dump(hello).encode())

    def serve(channel: Channel) -> None:
        try:
            connection = container.connect(port)
        except OSError as error:
            answer = REFUSED if container.is_running() else GONE
            is_closed = isinstance(error, ConnectionRefusedError)
            session.send(answer, channel.number, b"" if is_closed else str(error).encode())
        else:
            session.send(OPENED, channel.number)
            session.relay(channel, connection)
        del session.channels[channel.number]

    def watch() -> None:
        while container.is_running() or session.channels:
            session.send(HEARTBEAT)
            threading.Event().wait(HEARTBEAT_S)
        os._exit(0)

    threading.Thread(target=watch, daemon=True).start()
    session.dispatch(serve)
    os._exit(0)


def _write_output(data: bytes) -> None:
    sys.stdout.buffer.write(data)
    sys.stdout.buffer.flush()


def _own_addresses(networks: dict[str, Any]) -> list[str]:
    """Return a container's IPv4 addresses, with the one for published ports last."""
    if "host" in networks:
        found = [address.partition("/")[0] for name, address in list_interfaces() if name != "lo"]
    else:
        names = sorted(networks, key=lambda name: name == "ingress")
        found = [networks[name].get("IPAddress") for name in names]
    return [address for address in found if address]


class _Container:
    """Creating it moves this thread, and those that it starts, into the container's network."""

    def __init__(self, container_id: str) -> None:
        """Raises OSError if the container is not running."""
        details: Any = ask_running_engine(f"/containers/{container_id}/json")
        if not details or not details["State"]["Running"]:
            raise OSError("its container is not running")
        self._process = f"/proc/{details['State']['Pid']}"
        self._addresses = _own_addresses(details["NetworkSettings"].get("Networks") or {})
        with open(f"{self._process}/ns/net", "rb") as namespace:
            self._namespace = os.fstat(namespace.fileno()).st_ino
            if self._namespace != os.stat("/proc/self/ns/net").st_ino:
                import ctypes  # `os` has this call only from Python 3.12 on

                if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0) != 0:
                    raise OSError(f"cannot enter its network: {os.strerror(ctypes.get_errno())}")

    def is_running(self) -> bool:
        try:
            return os.stat(f"{self._process}/ns/net").st_ino == self._namespace
        except OSError:
            return False

    def listening_ports(self) -> list[int]:
        tables = read_text("/proc/self/net/tcp") + read_text("/proc/self/net/tcp6")
        return sorted({each.port for each in parse_listeners(tables, "tcp")})

    def connect(self, port: int) -> socket.socket:
        """Connect to one of the container's own addresses; raises OSError.

        A program may trust its loopback, as PostgreSQL does. So that is used only if the port was
        open before, and every other address has refused the connection.
        """
        was_listening = port in self.listening_ports()
        try:
            return _connect_to_first(self._addresses, port)
        except ConnectionRefusedError:
            if not was_listening:
                raise
        return _connect_to_first(["127.0.0.1", "::1"], port)


def _connect_to_first(addresses: list[str], port: int) -> socket.socket:
    """Raises ConnectionRefusedError if all addresses refuse, and any other error at once."""
    for address in addresses:
        with contextlib.suppress(ConnectionRefusedError):
            connection = socket.create_connection((address, port), CONNECT_TIMEOUT_S)
            connection.settimeout(None)
            return connection
    raise ConnectionRefusedError

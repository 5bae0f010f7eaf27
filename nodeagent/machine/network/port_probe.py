"""Sends real packets to other machines' ports, and reports which have arrived.

A port is written `tcp/8300`, and an endpoint `tcp/8300/192.0.2.11`. This needs only the standard
library, because laptop/ssh/probe_on_node.py uses it before anything is installed.
"""

from __future__ import annotations

import contextlib
import fcntl
import re
import select
import selectors
import socket
import struct
import subprocess
import sys
import termios
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import NamedTuple

CONNECT_TIMEOUT_S = 2.5  # Linux sends a second SYN after one second
BACKLOG = 1024  # the kernel completes this many connections; `accept` is never called
PAYLOAD = b"nodeagent probe"

# How a measuring packet begins, so that Consul's gossip port logs no error (hashicorp/memberlist,
# net.go): as an encrypted message of 128 KiB, which never ends, or as a ping.
ENCRYPTED_GOSSIP = b"\x0a\x00\x02\x00\x00"
PLAIN_GOSSIP = b"\x00\x80"
ACK_TIMEOUT_S = 1.0  # on a local network, Linux sends a packet three times within it
SMALL_BYTES = 576  # a packet that every network carries (RFC 791)
SIZES_PER_ROUND = 21  # three rounds then find any size up to 9,837 bytes
HEADER_BYTES, TIMESTAMP_BYTES = 40, 12  # IPv4 and TCP; TCP's option
SO_TIMESTAMPING = 37
# SOF_TIMESTAMPING_TX_ACK and _OPT_TSONLY: poll(2) returns when the data has been acknowledged.
# https://docs.kernel.org/networking/timestamping.html
REPORT_ACK = 1 << 9 | 1 << 11


class SizeLimit(NamedTuple):
    """A path that silently drops large packets. Sizes include the IP header, as an MTU does."""

    full_bytes: int  # what the MTUs of both machines allow
    largest_bytes: int  # that arrives
    interface: str  # by which the packets leave; "" if that is unknown


class _Delivery(NamedTuple):
    size_bytes: int
    has_arrived: bool


def listen(address: str, ports: list[str]) -> dict[str, socket.socket]:
    """Return a socket for each of these ports that is not already in use."""
    listeners = {}
    for port in ports:
        protocol, number = port.split("/")
        with contextlib.suppress(OSError):
            if protocol == "tcp":
                listener = socket.create_server((address, int(number)), backlog=BACKLOG)
            else:
                listener = socket.socket(type=socket.SOCK_DGRAM)
                listener.bind((address, int(number)))
            listener.setblocking(False)
            listeners[port] = listener
    return listeners


def received(listeners: dict[str, socket.socket]) -> set[str]:
    """Return the port and the sender of each datagram that has arrived since the last call."""
    found = set()
    for port, listener in listeners.items():
        with contextlib.suppress(OSError):
            while port.startswith("udp"):
                payload, (sender, _) = listener.recvfrom(len(PAYLOAD) + 1)
                if payload == PAYLOAD:
                    found.add(f"{port}/{sender}")
    return found


def send(address: str, endpoints: set[str], interface: str = "") -> set[str]:
    """Send a packet to each endpoint, and return those that have accepted a connection."""
    connected = set()
    with contextlib.ExitStack() as stack:
        selector = stack.enter_context(selectors.DefaultSelector())
        for endpoint in endpoints:
            protocol, port, peer = endpoint.split("/")
            kind = socket.SOCK_STREAM if protocol == "tcp" else socket.SOCK_DGRAM
            sender = stack.enter_context(socket.socket(type=kind))
            sender.setblocking(False)
            if interface:
                sender.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, interface.encode())
            sender.bind((address, 0))
            if protocol == "tcp":
                sender.connect_ex((peer, int(port)))
                selector.register(sender, selectors.EVENT_WRITE, endpoint)
            else:
                with contextlib.suppress(OSError):  # no route, or this machine's own firewall
                    sender.sendto(PAYLOAD, (peer, int(port)))
        deadline = time.monotonic() + CONNECT_TIMEOUT_S
        while selector.get_map() and time.monotonic() < deadline:
            for key, _ in selector.select(deadline - time.monotonic()):
                selector.unregister(key.fileobj)
                assert isinstance(key.fileobj, socket.socket)
                with contextlib.suppress(OSError):
                    key.fileobj.getpeername()
                    connected.add(key.data)
    return connected


def find_size_limit(
    address: str,
    peer: str,
    port: int,
    *,
    prefix: bytes = ENCRYPTED_GOSSIP,
    connect_timeout_s: float = CONNECT_TIMEOUT_S,
) -> SizeLimit | None:
    """Return the limit if small packets reach a peer's TCP port, and packets of full size do not.

    The peer's kernel acknowledges each packet, so this needs neither ICMP nor a program there. If
    a router reports its smaller MTU, TCP adapts, and nothing is lost. Returns None, too, if the
    peer does not answer, or if the losses do not depend on the size.
    """
    deliver = partial(_deliver, address, (peer, port), prefix)
    first = deliver(connect_timeout_s, sys.maxsize)
    if first is None or first.has_arrived:
        return None
    largest, too_large = SMALL_BYTES, first.size_bytes
    while too_large - largest > 1:
        step = -((largest - too_large) // SIZES_PER_ROUND)  # rounded up
        sizes = [*range(largest, too_large, step), too_large]
        with ThreadPoolExecutor(len(sizes)) as pool:
            results = list(pool.map(partial(deliver, CONNECT_TIMEOUT_S), sizes))
        arrived = [each.size_bytes for each in results if each and each.has_arrived]
        if None in results or not arrived or too_large in arrived:
            return None
        largest = max(arrived)
        too_large = sizes[sizes.index(largest) + 1] if largest in sizes else largest
    if largest == too_large:  # the route's MTU has changed meanwhile
        return None
    return SizeLimit(first.size_bytes, largest, _interface_to(peer, address))


def _deliver(
    address: str, endpoint: tuple[str, int], prefix: bytes, connect_timeout_s: float, size: int
) -> _Delivery | None:
    """Send one packet of at most this size on a new connection; None if the connection fails."""
    try:
        with socket.create_connection(endpoint, connect_timeout_s, (address, 0)) as sender:
            options = sender.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 8)[5]  # tcpi_options
            header_bytes = HEADER_BYTES + (TIMESTAMP_BYTES if options & 1 else 0)
            segment_bytes = sender.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG)
            payload = prefix.ljust(min(size - header_bytes, segment_bytes), b"\0")
            sender.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMPING, REPORT_ACK)
            sender.sendall(payload)
            events = select.poll()
            events.register(sender, select.POLLERR)
            has_event = bool(events.poll(ACK_TIMEOUT_S * 1000))
            is_acknowledged = not any(fcntl.ioctl(sender, termios.TIOCOUTQ, bytes(4)))
            if has_event and not is_acknowledged:  # the peer has reset the connection
                return None
            if not is_acknowledged:  # or the kernel would keep sending it
                sender.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            return _Delivery(len(payload) + header_bytes, is_acknowledged)
    except OSError:
        return None


def _interface_to(peer: str, address: str) -> str:
    command = ("ip", "route", "get", peer, "from", address)
    try:
        route = subprocess.run(command, capture_output=True, text=True, timeout=5, check=False)
    except (OSError, subprocess.TimeoutExpired):
        return ""
    return "".join(re.findall(r" dev (\S+)", route.stdout)[:1])

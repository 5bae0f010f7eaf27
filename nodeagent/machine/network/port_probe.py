"""Sends real packets to other machines' ports, and reports which have arrived.

It runs on all machines at once, as `python3 -c SOURCE ADDRESS PORTS ENDPOINTS`, so it needs only
the standard library. A port is written `tcp/8300`, and an endpoint `tcp/8300/192.0.2.11`.

A refused connection shows nothing, because a firewall can refuse too. So each machine listens on
its ports, until its standard input ends. The receiver reports on UDP, because VXLAN sends no
replies, and a firewall that allows VXLAN need not allow replies.

For each line `?` on standard input, it prints a line of JSON. The first line lists the ports that
it listens on. For each later `?`, it sends the packets again, and lists all endpoints that are
known to work: for TCP with the receiver's address, and for UDP with the sender's.
"""

from __future__ import annotations

import contextlib
import json
import selectors
import signal
import socket
import sys
import time

CONNECT_TIMEOUT_S = 2.5  # Linux sends a second SYN after one second
IDLE_TIMEOUT_S = 60  # without input for this long, the caller is assumed to be gone
BACKLOG = 1024  # the kernel completes this many connections; `accept` is never called
PAYLOAD = b"nodeagent probe"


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


def main(address: str, ports: str, endpoints: str) -> None:
    listeners = listen(address, ports.split())
    working: set[str] = set()
    is_first = True
    signal.alarm(IDLE_TIMEOUT_S)
    for line in sys.stdin:
        signal.alarm(IDLE_TIMEOUT_S)
        if line != "?\n":
            continue
        if not is_first:
            # The UDP entries describe other senders, so UDP packets are always sent.
            done = {each for each in working if each.startswith("tcp")}
            working |= send(address, set(endpoints.split()) - done)
            working |= received(listeners)
        print(json.dumps(sorted(listeners if is_first else working)), flush=True)
        is_first = False


if __name__ == "__main__":
    main(*sys.argv[1:])

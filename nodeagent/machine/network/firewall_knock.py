"""Port knocking: sends the UDP packet that makes a node open the cluster's ports to the sender.

The payload is an HMAC of the receiver's address under Consul's gossip key. So a stranger who has
been given the address of a former node learns nothing that another node accepts.

A new machine has to knock before it can fetch nodeagent, so user-data has this file too, and runs
it with Python 3.9 or newer and only the standard library:

    python3 firewall_knock.py PARENT_PID PORT SERVER… <KEY
"""

from __future__ import annotations

import contextlib
import hmac
import os
import socket
import sys
import threading
from collections.abc import Iterable

PAYLOAD_BYTES = 16  # the most that one expression of nftables compares
INTERVAL_S = 3.0


def payload(key: str, address: str) -> bytes:
    """Return the payload that the node at this address accepts."""
    message = f"nodeagent 1 port knock {address}"
    return hmac.new(key.encode(), message.encode(), "sha256").digest()[:PAYLOAD_BYTES]


def send(key: str, hosts: Iterable[str], port: int) -> None:
    """Knock at all addresses of these hosts. There is no reply, and nothing is raised."""
    for host in hosts:
        with contextlib.suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as sender:
            sender.setblocking(False)
            for *_, target in socket.getaddrinfo(host, port, socket.AF_INET, socket.SOCK_DGRAM):
                sender.sendto(payload(key, str(target[0])), target)


def main(parent: str, port: str, *servers: str) -> None:
    """Knock repeatedly for as long as the parent process lives."""
    key = sys.stdin.read().strip()
    while os.getppid() == int(parent):
        send(key, servers, int(port))
        threading.Event().wait(INTERVAL_S)


if __name__ == "__main__":
    main(*sys.argv[1:])

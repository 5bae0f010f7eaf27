"""Asks ports of a machine as a stranger would, in the lab's network. Not part of the program.

    scanner.py ADDRESS,… PORT,…|all [FILE]

Prints those that answer, as `ADDRESS PORT/PROTOCOL`, and then how many rounds it has made. With
FILE it goes on until that exists.
"""

from __future__ import annotations

import contextlib
import resource
import select
import socket
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

AT_ONCE = 4000
WAIT_S = 0.15


def answering(address: str, ports: Sequence[int], kind: int) -> Iterator[int]:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    asking = {}
    poll = select.poll()
    with contextlib.ExitStack() as opened:
        for port in ports:
            connection = opened.enter_context(socket.socket(family, kind | socket.SOCK_NONBLOCK))
            with contextlib.suppress(OSError):
                connection.connect_ex((address, port))
                if kind == socket.SOCK_DGRAM:
                    connection.send(b"anybody?\n")
                poll.register(
                    connection, select.POLLIN if kind == socket.SOCK_DGRAM else select.POLLOUT
                )
                asking[connection.fileno()] = port
        time.sleep(WAIT_S)  # who is silent for so long does not answer
        for descriptor, events in poll.poll(0):
            if not events & (select.POLLERR | select.POLLHUP):
                yield asking[descriptor]


def main(addresses: str, which: str, end_file: str = "/") -> None:
    resource.setrlimit(resource.RLIMIT_NOFILE, (AT_ONCE + 50, AT_ONCE + 50))
    ports = range(1, 65536) if which == "all" else [int(port) for port in which.split(",")]
    found = set()
    rounds = 0
    while not rounds or not Path(end_file).exists():
        rounds += 1
        for address in addresses.split(","):
            for name, kind in (("tcp", socket.SOCK_STREAM), ("udp", socket.SOCK_DGRAM)):
                for first in range(0, len(ports), AT_ONCE):
                    for port in answering(address, ports[first : first + AT_ONCE], kind):
                        found.add(f"{address} {port}/{name}")
    print(*sorted(found), rounds, sep="\n")


if __name__ == "__main__":
    main(*sys.argv[1:])

"""One machine's part of probe.py. It runs on all machines at once: see machine/ssh/calls.py.

A refused connection shows nothing, because a firewall can refuse too. So each machine listens on
its ports until the stream is closed. The receiver reports on UDP, because VXLAN sends no replies,
and a firewall that allows VXLAN need not allow replies.
"""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.network import port_probe
from nodeagent.machine.ssh.calls import questions

MAX_SILENCE_S = 60  # after which the user's computer is assumed to be gone


@frozen_dataclass
class NarrowPath:
    """A path that drops packets of full size."""

    peer: str  # its address
    full_bytes: int
    largest_bytes: int  # that arrives
    interface: str  # the sender's; "" if it is unknown


@frozen_dataclass
class ProbeReport:
    """What a machine has found so far."""

    listening: list[str]  # ports
    working: list[str]  # endpoints: for TCP with the receiver's address, for UDP with the sender's
    narrow: list[NarrowPath]


def probe(
    address: str, ports: list[str], endpoints: list[str], measured: list[str]
) -> Iterator[ProbeReport]:
    """Only listen before the first answer, and send the packets before each later one.

    The TCP endpoints in `measured` also get a packet of full size.
    """
    listeners = port_probe.listen(address, ports)
    connected: set[str] = set()
    received: set[str] = set()
    narrow: list[NarrowPath] = []

    def measure(endpoint: str) -> None:
        _, port, peer = endpoint.split("/")
        if limit := port_probe.find_size_limit(address, peer, int(port)):
            narrow.append(NarrowPath(peer, *limit))

    for number, _ in enumerate(questions(MAX_SILENCE_S)):
        if number:
            new = port_probe.send(address, set(endpoints) - connected)
            connected |= new
            with ThreadPoolExecutor(len(new) or 1) as pool:
                list(pool.map(measure, new.intersection(measured)))
            received |= port_probe.received(listeners)
        yield ProbeReport(sorted(listeners), sorted(connected | received), narrow)

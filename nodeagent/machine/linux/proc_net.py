"""Parses the routing table and the socket tables in /proc/net; see proc_pid_net(5)."""

from __future__ import annotations

import functools
import re
import struct
from ipaddress import IPv4Address, IPv4Network, IPv6Address, ip_address
from typing import NamedTuple

# -- Main IPv4 routing table

ROUTE_TABLE = "/proc/net/route"
RTF_REJECT = 0x200  # linux/route.h


class Route(NamedTuple):
    interface: str  # `*` for none
    network: IPv4Network
    has_gateway: bool
    metric: int
    is_rejected: bool  # of the type `unreachable` or `prohibit`


def parse_routes(table: str) -> list[Route]:
    """Return the routes in ROUTE_TABLE, which may be cut off."""
    routes = []
    for line in table.splitlines():
        columns = line.split()
        if len(columns) < 11 or columns[0] == "Iface":
            continue
        interface, destination, gateway, flags, _, _, metric, mask = columns[:8]
        prefix_length = int(mask, 16).bit_count()
        route = Route(
            interface=interface,
            network=IPv4Network((_parse_address(destination), prefix_length), strict=False),
            has_gateway=int(gateway, 16) != 0,
            metric=int(metric),
            is_rejected=bool(int(flags, 16) & RTF_REJECT),
        )
        routes.append(route)
    return routes


# -- Socket tables
#
# These are /proc/PID/net/tcp, tcp6, udp and udp6:
# https://docs.kernel.org/networking/proc_net_tcp.html

#: The state of a socket that listens: TCP_LISTEN, and TCP_CLOSE for UDP, which has no such state.
LISTENING_STATES = {"tcp": 0x0A, "udp": 0x07}
FIRST_EPHEMERAL_PORT = 32768  # ip_local_port_range, from which the kernel chooses ports
EMBEDDED_DNS = "127.0.0.11"  # the Engine's own sockets in a container
_ENDPOINT = r"([0-9A-F]{8}|[0-9A-F]{32}):([0-9A-F]{4})"
_ROW = re.compile(rf"(?m)^ *\d+: {_ENDPOINT} {_ENDPOINT} ([0-9A-F]{{2}}) ")


class Socket(NamedTuple):
    address: IPv4Address | IPv6Address
    port: int
    peer_address: IPv4Address | IPv6Address
    peer_port: int  # 0 without a peer
    state: int

    @property
    def endpoint(self) -> str:
        """`0.0.0.0:80` or `[::]:80`."""
        address = f"[{self.address}]" if self.address.version == 6 else self.address
        return f"{address}:{self.port}"


def parse_sockets(table: str) -> list[Socket]:
    """Return the sockets in a table, which may be cut off."""
    return [
        Socket(
            address=_parse_address(address),
            port=int(port, 16),
            peer_address=_parse_address(peer_address),
            peer_port=int(peer_port, 16),
            state=int(state, 16),
        )
        for address, port, peer_address, peer_port, state in _ROW.findall(table)
    ]


def parse_stalled_queues(table: str) -> dict[tuple[int, int], int]:
    """Return the unsent bytes of each TCP connection whose peer has no room for more.

    The keys are the local port and the peer's. Such a socket runs timer 4, the zero window probe.
    """
    rows = re.findall(rf"{_ROW.pattern}([0-9A-F]{{8}}):[0-9A-F]{{8}} 04:", table)
    return {
        (int(port, 16), int(peer_port, 16)): int(unsent, 16)
        for _, port, _, peer_port, _, unsent in rows
    }


def parse_clients(table: str, server: tuple[str, int]) -> dict[int, tuple[str, int]]:
    """Return the address and port of each socket that is connected to `server`, by its inode."""
    clients = {}
    rows = re.findall(rf"{_ROW.pattern}(?:\S+ +){{5}}([1-9]\d*) ", table)
    for address, port, peer_address, peer_port, _, inode in rows:
        if (str(_parse_address(peer_address)), int(peer_port, 16)) == server:
            clients[int(inode)] = (str(_parse_address(address)), int(port, 16))
    return clients


def parse_listeners(table: str, protocol: str) -> list[Socket]:
    """Return the sockets on which a container's programs listen."""
    return [
        socket
        for socket in parse_sockets(table)
        if socket.state == LISTENING_STATES[protocol]
        and not socket.peer_port
        and str(socket.address) != EMBEDDED_DNS
    ]


@functools.lru_cache(maxsize=256)  # a table can have tens of thousands of rows with one address
def _parse_address(digits: str) -> IPv4Address | IPv6Address:
    """Parse an address in /proc/net. A mapped address such as ::ffff:10.0.0.1 becomes IPv4.

    Each word of 32 bits is printed as a hexadecimal number, in the machine's byte order.
    """
    words = [int(word, 16) for word in re.findall(".{8}", digits)]
    address = ip_address(struct.pack(f"={len(words)}I", *words))
    return getattr(address, "ipv4_mapped", None) or address

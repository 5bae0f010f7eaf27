"""Parses the kernel's main routing table for IPv4, as proc_pid_net(5) describes it."""

from __future__ import annotations

from ipaddress import IPv4Network
from typing import NamedTuple

from nodeagent.machine.linux.sockets import parse_address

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
            network=IPv4Network((parse_address(destination), prefix_length), strict=False),
            has_gateway=int(gateway, 16) != 0,
            metric=int(metric),
            is_rejected=bool(int(flags, 16) & RTF_REJECT),
        )
        routes.append(route)
    return routes

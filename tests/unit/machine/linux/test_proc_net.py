"""Parsing the routing and socket tables, with rows as the kernel prints them."""

from __future__ import annotations

from ipaddress import IPv4Network, ip_address

from nodeagent.machine.linux.proc_net import Route, Socket, parse_routes, parse_sockets


def test_routes_are_parsed_without_the_heading_and_a_row_that_is_cut_off() -> None:
    table = """\
Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT
eth0\t00000000\t01000A0A\t0003\t0\t0\t100\t00000000\t0\t0\t0
*\t0C060A0A\t00000000\t0205\t0\t0\t0\tFFFFFFFF\t0\t0\t0
eth0\t00000A0A\t00000000\t0001\t0\t0\t0\t0000F"""
    assert parse_routes(table) == [
        Route("eth0", IPv4Network("0.0.0.0/0"), has_gateway=True, metric=100, is_rejected=False),
        Route("*", IPv4Network("10.10.6.12/32"), has_gateway=False, metric=0, is_rejected=True),
    ]


def test_an_ipv4_peer_of_an_ipv6_socket_has_its_ipv4_address() -> None:
    row = f"  12: {'0' * 24}01000000:9C40 {'0' * 16}FFFF000015060A0A:1538 01 00000000:00000000"
    assert parse_sockets(row) == [
        Socket(ip_address("::1"), 40000, ip_address("10.10.6.21"), 5432, state=1)
    ]

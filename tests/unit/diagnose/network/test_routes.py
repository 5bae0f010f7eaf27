"""The facts about routes."""

from __future__ import annotations

from tests.unit.diagnose.probes import FakeProbes
from tests.unit.diagnose.read_source import read

ROUTES = """\
Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT
host0\t00000000\t01000A0A\t0003\t0\t0\t0\t00000000\t0\t0\t0
host0\t00000A0A\t00000000\t0001\t0\t0\t0\t0000FFFF\t0\t0\t0
*\t0C060A0A\t00000000\t0205\t0\t0\t5\tFFFFFFFF\t0\t0\t0
"""


def test_routes_are_converted_to_dotted_form() -> None:
    probes = FakeProbes(
        files={"/proc/net/route": ROUTES},
        commands={
            ("systemctl", "show"): "Id=docker.service\nActiveState=inactive\n",
            ("ip", "route", "get"): "198.51.100.1 dev veth0a1b2c3 src 169.254.3.4 uid 0",
        },
    )
    found = read("net.routes", probes)
    assert (found["overlays"], found["default_into"]) == ({}, "veth0a1b2c3")
    assert [(each["card"], each["network"]) for each in found["routes"]] == [
        ("host0", "0.0.0.0/0"),
        ("host0", "10.10.0.0/16"),
        ("*", "10.10.6.12/32"),
    ]
    assert [each["is_refused"] for each in found["routes"]] == [False, False, True]

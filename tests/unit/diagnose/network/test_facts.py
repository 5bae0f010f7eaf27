"""The facts about routes, other machines, listeners and name servers."""

from __future__ import annotations

from typing import Any

from nodeagent.diagnose import run_checks
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.network import facts as network_facts
from nodeagent.machine.probes.protocol import HttpResponse
from nodeagent.shared.findings import Facts
from tests.unit.diagnose.probes import FakeProbes

ROUTES = """\
Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT
host0\t00000000\t01000A0A\t0003\t0\t0\t0\t00000000\t0\t0\t0
host0\t00000A0A\t00000000\t0001\t0\t0\t0\t0000FFFF\t0\t0\t0
*\t0C060A0A\t00000000\t0205\t0\t0\t5\tFFFFFFFF\t0\t0\t0
"""
ARP = """\
IP address       HW type     Flags       HW address            Mask     Device
10.10.0.1        0x1         0x2         5e:9e:16:bc:16:1a     *        host0
10.10.6.21       0x1         0x0         00:00:00:00:00:00     *        host0
"""


def read(name: str, probes: FakeProbes) -> Any:
    [source] = [source for source in network_facts.SOURCES if source.name == name]
    return source.read(Context(probes))


def test_routes_are_converted_to_dotted_form() -> None:
    probes = FakeProbes(
        files={"/proc/net/route": ROUTES},
        commands={("systemctl", "show"): "Id=docker.service\nActiveState=inactive\n"},
    )
    found = read("net.routes", probes)
    assert found["overlays"] == {}
    assert [(each["card"], each["network"]) for each in found["routes"]] == [
        ("host0", "0.0.0.0/0"),
        ("host0", "10.10.0.0/16"),
        ("*", "10.10.6.12/32"),
    ]
    assert [each["is_refused"] for each in found["routes"]] == [False, False, True]


def test_members_that_consul_saw_last_are_asked_while_it_is_down() -> None:
    probes = FakeProbes(
        files={
            str(network_facts.SERF_SNAPSHOT): "alive: a 10.10.6.21:8301\nalive: b 10.10.6.22:8301\n"
            "clock: 9\nnot-alive: b\n",
            "/proc/net/arp": ARP,
        },
        connections={("10.10.6.21", 8301): "timeout"},
    )
    found = read("net.peers", probes)
    assert found["asked"] == {"10.10.6.21": {"8301": "timeout"}}
    assert found["engines"] == {"10.10.6.21": "refused"}
    assert found["neighbours"] == {"10.10.0.1": True, "10.10.6.21": False}


def test_members_come_from_the_running_consul_and_not_from_its_serf_snapshot() -> None:
    """Of a node that was cut off and has come back, the last line in the file can say that it has
    failed, until Consul has something else to append."""
    member = {"Name": "b", "Addr": "10.10.6.22", "Status": 1, "Tags": {}}
    failed = {"Name": "c", "Addr": "10.10.6.23", "Status": 4, "Tags": {}}
    probes = FakeProbes(
        files={str(network_facts.SERF_SNAPSHOT): "alive: b 10.10.6.22:8301\nnot-alive: b\n"},
        answers={
            "http://127.0.0.1:8500/": HttpResponse(200, {}, "Consul Agent"),
            "http://127.0.0.1:8500/v1/agent/members": HttpResponse(200, {}, [member, failed]),
        },
        connections={("10.10.6.22", 8301): "connected", ("10.10.6.22", 7946): "timeout"},
    )
    found = read("net.peers", probes)
    assert found["asked"] == {"10.10.6.22": {"8301": "connected"}}
    assert found["failed"] == ["10.10.6.23"]
    assert found["engines"] == {"10.10.6.22": "timeout"}


def test_the_unit_of_a_listener_is_in_its_cgroup() -> None:
    listener = {"protocol": "tcp", "address": "0.0.0.0", "port": 8500, "pid": 9, "program": "nginx"}
    probes = FakeProbes(
        files={"/proc/9/cgroup": "0::/system.slice/nginx.service\n"},
        listening_ports=[listener, {**listener, "port": 80}],
    )
    assert read("net.ports", probes) == [{**listener, "unit": "nginx.service"}]


def test_a_time_service_is_known_by_its_port() -> None:
    listener = {"protocol": "udp", "address": "0.0.0.0", "port": 123, "pid": 0, "program": "ntpd"}
    facts = {
        **{"clock": {"is_synced": False, "uptime_s": 5000.0}, "units": {}},
        **{"host.kernel": {"is_container": False}, "net.ports": []},
    }
    [check] = run_checks.find_checks("host.clock.sync")
    assert list(check.judge(Facts(facts, {})))
    facts["net.ports"] = read("net.ports", FakeProbes(listening_ports=[listener]))
    assert not list(check.judge(Facts(facts, {})))


def test_a_dangling_resolv_conf_is_distinguished_from_a_missing_one() -> None:
    assert read("net.dns", FakeProbes())["is_dangling"] is False
    found = read("net.dns", FakeProbes(files={"/etc/resolv.conf": "nameserver 10.10.0.1\n"}))
    assert (found["servers"], found["answers"]) == (["10.10.0.1"], {"10.10.0.1": "answers"})

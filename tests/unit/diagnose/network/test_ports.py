"""The facts about the programs that listen on ports."""

from __future__ import annotations

from nodeagent.diagnose import diagnose
from nodeagent.shared.findings import Facts
from tests.unit.diagnose.probes import FakeProbes
from tests.unit.diagnose.read_source import read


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
    [check] = diagnose.find_checks("host.clock.sync")
    assert list(check.judge(Facts(facts, {})))
    facts["net.ports"] = read("net.ports", FakeProbes(listening_ports=[listener]))
    assert not list(check.judge(Facts(facts, {})))

"""Ingress ports are told from those of containers, in answers recorded from Engine 29.8.0."""

from __future__ import annotations

import pytest

from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.consul.agent import CONSUL_INGRESS
from nodeagent.diagnose.engine.containers import LEAKED_PORTS
from nodeagent.diagnose.engine.facts import SOCKET
from nodeagent.machine.probes.protocol import HttpResponse
from tests.unit.diagnose.probes import FakeProbes

PROXIES = """\
     33 /usr/bin/docker-proxy -proto tcp -host-ip 0.0.0.0 -host-port 80 -container-ip 172.18.0.2 \
-container-port 80 -use-listen-fd
     33 /usr/bin/docker-proxy -proto tcp -host-ip :: -host-port 80 -container-ip 172.18.0.2 \
-container-port 80 -use-listen-fd
"""
RULES = """\
*nat
:DOCKER - [0:0]
-A DOCKER ! -i docker_gwbridge -p tcp -m tcp --dport 80 -j DNAT --to-destination 172.18.0.2:80
-A DOCKER ! -i docker_gwbridge -p tcp -m tcp --dport 8300 -j DNAT --to-destination 172.18.0.2:8300
COMMIT
"""
#: Of `ip -j address` in the sandbox, without the keys that are not read.
LINKS = """[
{"ifname":"lo","addr_info":[{"local":"127.0.0.1"},{"local":"::1"}]},
{"ifname":"eth0","addr_info":[{"local":"10.0.0.2"},{"local":"10.0.0.3"}]},
{"ifname":"eth1","addr_info":[{"local":"172.18.0.2"}]}
]"""


@pytest.mark.parametrize(
    ("destination", "leaked", "taken_from_consul"),
    [
        pytest.param("172.18.0.2", {}, {"8300": ""}, id="the-sandbox"),
        pytest.param("172.18.0.3", {"80/tcp": 33}, {}, id="a-container-on-the-same-bridge"),
    ],
)
def test_a_port_is_an_ingress_port_by_its_destination(
    destination: str, leaked: dict[str, int], taken_from_consul: dict[str, str]
) -> None:
    probes = FakeProbes(
        commands={
            ("systemctl", "show"): "Id=docker.service\nActiveState=active\nMainPID=7",
            ("ps",): PROXIES.replace("172.18.0.2", destination),
            ("iptables-save",): RULES.replace("172.18.0.2", destination),
            ("nsenter",): LINKS,
        },
        answers={f"{SOCKET}/containers/json": HttpResponse(200, {}, [])},
    )
    assert LEAKED_PORTS.read(Context(probes)) == leaked
    assert CONSUL_INGRESS.read(Context(probes)) == taken_from_consul

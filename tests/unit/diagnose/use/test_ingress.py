"""Which services have no ingress ports on this node. networks/test_ingress_ports.py has Docker."""

from __future__ import annotations

import json
import urllib.parse

import pytest

from nodeagent.diagnose import diagnose
from nodeagent.diagnose.engine.facts import SOCKET
from nodeagent.diagnose.use.ingress import IPVS
from nodeagent.machine.probes.protocol import HttpResponse
from tests.unit.diagnose.cases import Case
from tests.unit.diagnose.probes import FakeProbes
from tests.unit.diagnose.read_source import read
from tests.unit.diagnose.test_diagnose import facts_of

OVERLAYS = urllib.parse.quote(json.dumps({"driver": ["overlay"]}))
PORTS = ["Target: 80, Publish: 80", "Target: 443, Publish: 443"]


def listener(program, port, protocol="tcp"):
    return {"program": program, "port": port, "protocol": protocol}


def node(*listeners, version="29.8.0"):
    bodies = {
        "/version": {"Version": version},
        f"/networks?filters={OVERLAYS}": [{"Id": "a"}, {"Id": "b", "Ingress": True}],
        "/networks/b?verbose=true": {"Services": {"": {"Ports": []}, "web": {"Ports": PORTS}}},
    }
    return FakeProbes(
        files={IPVS: ""},
        commands={("systemctl", "show"): "Id=docker.service\nActiveState=active"},
        answers={SOCKET + path: HttpResponse(200, {}, body) for path, body in bodies.items()},
        listening_ports=list(listeners),
    )


@pytest.mark.parametrize(
    ("listeners", "ending"),
    [
        ([listener("nginx", 80), listener("sshd", 22)], "on this node: nginx has port 80/tcp"),
        ([], "web (80, 443) are not published on this node"),
    ],
    ids=["taken", "free-again"],
)
def test_closed_ports_are_the_cause(listeners, ending):
    changes = {"engine.ingress": read("engine.ingress", node(*listeners))}
    cause = diagnose.diagnose(facts_of(Case("", "", "", changes))).root_cause
    assert cause.finding.cause.endswith(ending)
    assert cause.finding.fix[0].command == "docker service update --force web"


@pytest.mark.parametrize(
    "probes",
    [
        node(listener("docker-proxy", 80), listener("docker-proxy", 443)),
        node(listener("dockerd", 80), listener("dockerd", 443), listener("caddy", 443, "udp")),
        node(listener("nginx", 80), version="29.7.2"),
    ],
    ids=["published", "another-protocol-is-taken", "dockers-rules-come-first"],
)
def test_published_ports_are_no_fault(probes):
    assert read("engine.ingress", probes) == []


def test_ports_that_are_being_published_are_no_fault(monkeypatch):
    probes = node()
    monkeypatch.setattr(
        probes, "wait", lambda _: probes.listening_ports.append(listener("docker-proxy", 80))
    )
    assert read("engine.ingress", probes) == []

"""A new ingress port is refused where a node's own program has it, if that does harm."""

from __future__ import annotations

import pytest

from nodeagent.laptop.deploy import on_node
from tests.unit.laptop.deploy.plan.test_plan import refusal, web
from tests.unit.laptop.deploy.simulated_swarm import WORKERS, SimulatedSwarm

SS = """\
udp   UNCONN 0      0            0.0.0.0:4789       0.0.0.0:*
udp   UNCONN 0      0      127.0.0.53%lo:53         0.0.0.0:*    users:(("systemd-resolve",pid=5,fd=18))
tcp   LISTEN 0      511             [::]:80            [::]:*    users:(("nginx",pid=7,fd=6),("nginx",pid=8,fd=6))
tcp   LISTEN 0      4096         0.0.0.0:81         0.0.0.0:*    users:(("docker-proxy",pid=9,fd=7))
"""  # noqa: E501  as ss prints it


def swarm_with(engine):
    swarm = SimulatedSwarm(*WORKERS)
    swarm.set_engine("cedar", engine)
    swarm.taken_ports["cedar"] = {"80/tcp": "nginx", "514/udp": "rsyslogd"}
    return swarm


@pytest.mark.parametrize(
    ("engine", "port", "words"),
    [
        ("29.8.0", "80:80", "nginx has the port 80/tcp on cedar, so Docker would publish none"),
        ("29.10.2", "514:514/udp", "rsyslogd has the port 514/udp on cedar"),
        ("29.1.3", "514:514/udp", "would crash"),
        ("29.6.2", "514:514/udp", "would crash"),
    ],
)
def test_a_taken_port_is_refused(engine, port, words):
    assert words in refusal(swarm_with(engine), web(f"ports: ['443:443', '{port}']"))


@pytest.mark.parametrize(
    ("engine", "port"),
    [
        pytest.param("29.7.2", "'80:80'", id="dockers-rules-come-first"),
        pytest.param("29.7.0", "'514:514/udp'", id="the-crash-is-fixed"),
        pytest.param("28.5.2", "'514:514/udp'", id="before-the-crash"),
        pytest.param("29.10.2", "'80:80/udp'", id="another-protocol"),
        pytest.param("29.10.2", "{published: 80, target: 80, mode: host}", id="host-mode"),
    ],
)
def test_a_port_that_does_no_harm_is_deployed(engine, port):
    assert swarm_with(engine).deploy(web(f"ports: [{port}]"))


def test_a_service_that_has_the_port_already_can_be_updated():
    swarm = swarm_with("29.7.2")
    swarm.deploy(web("ports: ['80:80']"))
    swarm.set_engine("cedar", "29.10.2")
    assert swarm.deploy(web("ports: ['80:80'], environment: [A=1]"))


def test_a_node_lists_its_programs_and_containers_but_no_tasks(monkeypatch):
    def container(name, port, **labels):
        ports = [{"PublicPort": port, "Type": "tcp"}, {"PrivatePort": 1, "Type": "tcp"}]
        return {"Names": [f"/{name}"], "Labels": labels, "Ports": ports}

    containers = [container("old", 81), container("task", 82, **{"com.docker.swarm.task.id": "1"})]
    monkeypatch.setattr(on_node, "output_of", lambda *_: SS)
    monkeypatch.setattr(on_node, "ask_engine", lambda _: containers)
    assert on_node.taken_ports() == {
        "4789/udp": "the kernel",
        "53/udp": "systemd-resolve",
        "80/tcp": "nginx",
        "81/tcp": "container old",
    }

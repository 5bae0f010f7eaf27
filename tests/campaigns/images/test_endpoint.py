"""The endpoint of installed nodes: without their daemons, after a flood, and after a downgrade."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest

from nodeagent.core import paths
from nodeagent.core.port_numbers import FILES_PORT
from tests.contract.test_image_endpoint import ARCHITECTURE, SERVICE, add_image
from tests.lab.clusters import cluster
from tests.lab.rig import releases
from tests.lab.rig.host import wait_until
from tests.lab.rig.lab import Lab, Machine

MACHINES = {"server1": "10.10.0.11", "worker1": "10.10.0.21"}
STATES = f"systemctl is-active {paths.IMAGES_SOCKET_UNIT} {SERVICE}"
FLOOD = f"""
import socket
for _ in range(3000):
    socket.create_connection(("127.0.0.1", {FILES_PORT})).close()
"""


@pytest.fixture(scope="module")
def nodes(lab: Lab) -> Iterator[list[Machine]]:
    settings = cluster.cluster_file(lab, servers=1, join=cluster.servers_of(MACHINES))
    with cluster.ready(cluster.make(lab, settings, MACHINES), 400) as machines:
        yield machines


def assert_pulls(server: Machine, worker: Machine, text: str) -> None:
    image, _ = add_image(server, text, ARCHITECTURE)
    assert worker.sh(f"docker run --rm --network none {image} cat /text", timeout_s=120) == text


def test_a_worker_pulls_without_its_agent_and_without_its_consul(nodes):
    server, worker = nodes
    assert worker.sh(STATES, check=False) == "active\ninactive"
    worker.sh(f"systemctl stop {paths.AGENT_UNIT}")
    assert_pulls(server, worker, "without the agent")
    worker.sh(f"systemctl stop {paths.CONSUL_UNIT} {SERVICE}", timeout_s=90)
    assert_pulls(server, worker, "without Consul")
    worker.sh(f"systemctl start {paths.AGENT_UNIT}", timeout_s=90)
    cluster.wait_ready(nodes)


def test_a_flood_leaves_the_socket_working(nodes):
    server, worker = nodes
    worker.sh(f"systemctl stop {SERVICE}")
    worker.run("python3", "-c", FLOOD, timeout_s=120)
    assert_pulls(server, worker, "after a flood")


def test_diagnose_does_not_mind_the_endpoint(nodes):
    for node in nodes:
        report = json.loads(node.sh("nodeagent diagnose --json", timeout_s=90, check=False))
        findings = json.dumps([check["cause"] for check in report["checks"]])
        assert "nodeagent-images" not in findings
        assert str(FILES_PORT) not in findings


def test_a_downgrade_leaves_no_failing_unit_and_an_upgrade_starts_the_socket(lab: Lab, nodes):
    server, worker = nodes
    started = f"systemctl show -P InvocationID {paths.ENGINE_UNIT}"
    engine = worker.sh(started)

    def install(url: str) -> None:
        worker.sh(f"curl -sSfo /root/n.pyz {url}; python3 /root/n.pyz install", timeout_s=400)

    install(lab.serve(releases.of(releases.LAST), "last.pyz"))
    worker.sh(
        f"systemctl stop {SERVICE}; curl -sm 30 127.0.0.1:{FILES_PORT}", check=False, timeout_s=60
    )
    wait_until(lambda: worker.sh(STATES, check=False) == "inactive\ninactive", 30, "both to stop")
    install(lab.serve(cluster.release(), "next.pyz"))
    cluster.wait_ready(nodes)
    assert_pulls(server, worker, "after an upgrade")
    assert worker.sh(started) == engine


def test_reset_removes_the_units_and_the_store(nodes):
    server, _ = nodes
    server.sh("systemctl disable --now nodeagent", timeout_s=90)
    server.sh("nodeagent reset --force --drop-secrets --yes", timeout_s=300)
    assert server.sh("systemctl list-units --all --no-legend 'nodeagent-images*'") == ""
    assert server.sh(f"ls -d {paths.IMAGE_STORE} {paths.IMAGES_SOCKET}", check=False) == ""

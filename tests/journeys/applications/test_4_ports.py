"""Published ports and the cluster's own answer only those whom the spec names."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
import yaml

from tests.lab.clusters import cluster
from tests.lab.rig import pages
from tests.lab.rig.host import wait_until
from tests.lab.rig.lab import GATEWAY, Lab, Machine
from tests.lab.scenarios import published_ports
from tests.lab.scenarios.published_ports import (
    FRIEND,
    PUBLIC,
    as_the_page_says,
    fetches,
    scan,
    wait_scan,
)

#: The two public ones, and one each of a bridge, an overlay, UDP and a service.
PORTS = (80, 443, 8001, 8009, 8012, 8016)


@pytest.fixture(scope="module")
def node(lab: Lab, pair: list[Machine]) -> Iterator[Machine]:
    """The server, with containers that publish ports."""
    server = pair[0]
    with published_ports.strangers(lab):
        published_ports.publish(server, PORTS)
        yield server
    server.sh("docker service rm s8016; docker ps -aq | xargs -r docker rm --force", check=False)


def test_all_ports_are_open_without_the_key_and_two_with_it(
    lab: Lab, node: Machine, worker: Machine
) -> None:
    assert {int(each.split()[1][:-4]) for each in scan(lab)} == set(PORTS)
    as_the_page_says(node)
    wait_scan(lab, PUBLIC)
    closed = f"http://{node.address}:8001/"
    assert not fetches(lab, closed, "--interface", GATEWAY), "in the same network, and no node"
    assert fetches(lab, closed, "--interface", FRIEND)
    assert fetches(worker, closed)


def test_the_clusters_own_ports_answer_only_its_nodes(
    lab: Lab, node: Machine, worker: Machine
) -> None:
    ports = "2377,7946,8300,8301"
    open_ports = {f"{node.address} {port}/tcp" for port in ports.split(",")}
    wait_until(lambda: open_ports <= scan(lab, ports, at=node.address), 30, "them to be open")
    section = yaml.safe_load(pages.printed("network.md", "cluster: closed"))
    published_ports.give(node, section, "answer only its nodes")
    assert scan(lab, ports, at=node.address) == set()
    worker.run("bash", "-c", f": </dev/tcp/{node.address}/2377", timeout_s=10)
    cluster.wait_ready([node, worker])

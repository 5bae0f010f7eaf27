"""Ports of `ingress` on the Engine that is named to the lab, or else on Debian's.

Up to 29.7 they are rules in the chain DOCKER-INGRESS. Since 29.8 they are mapped as a container's
ports are: in the chain DOCKER, each with a docker-proxy, and for IPv6 too.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from nodeagent.core.quantities import version_numbers
from nodeagent.diagnose.engine.containers import CONTAINER_START_S
from nodeagent.laptop.deploy import on_node
from tests.lab.clusters import cluster
from tests.lab.observers.diagnosis import finding_with, wait_healthy
from tests.lab.rig import images
from tests.lab.rig.calls import call_on
from tests.lab.rig.flavours import FLAVOURS
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios import published_ports
from tests.lab.scenarios.published_ports import V4, V6, WEB, fetches, scan

ADDRESS = "10.10.22.11"
TIMEOUT_S = 600
CREATE = "docker service create -d --no-resolve-image --stop-signal KILL"


@pytest.fixture(scope="module")
def server(lab: Lab) -> Iterator[Machine]:
    """A node whose service has the ports 80 and 8082, of which only the first is public."""
    ports = {"public": [80], "cluster": "open"}
    file = cluster.cluster_file(lab, servers=1, join=[ADDRESS], ports=ports)
    user_data = cluster.user_data(file, "server")
    machine = lab.machine("server-i1", address=ADDRESS, user_data=user_data, own_kernel=True)
    published_ports.give_public_addresses(machine)
    with published_ports.strangers(lab), cluster.ready([machine], TIMEOUT_S):
        machine.sh(f"curl -sSf {lab.serve(images.box_archive())} | docker load", timeout_s=120)
        machine.sh(f"{CREATE} --name web -p 80:80 -p 8082:80 {WEB}")
        wait_until(lambda: fetches(lab, f"http://{V4}"), TIMEOUT_S, "port 80 to answer")
        yield machine


def test_only_a_public_port_answers_a_stranger(lab: Lab, server: Machine) -> None:
    wait_until(lambda: fetches(server, f"http://{ADDRESS}:8082"), 60, "8082 to answer the node")
    assert scan(lab, "80,8082") <= {f"{V4} 80/tcp", f"{V6} 80/tcp"}

    published_ports.give(server, {"ports": {"public": [8082]}}, "published 8082: open to all")
    wait_until(lambda: fetches(lab, f"http://{V4}:8082"), 60, "8082 to answer a stranger")
    assert scan(lab, "80,8082") <= {f"{V4} 8082/tcp", f"{V6} 8082/tcp"}


def test_diagnose_takes_no_port_for_a_leak(server: Machine) -> None:
    def are_proxies_old() -> bool | Waiting:
        ages_s = server.sh("ps -o etimes= -C docker-proxy", check=False).split()
        return all(int(age_s) > CONTAINER_START_S for age_s in ages_s) or Waiting(ages_s)

    wait_until(are_proxies_old, 2 * CONTAINER_START_S, "each docker-proxy to be judged")
    wait_healthy(server, 120)


@pytest.mark.skipif(
    version_numbers(FLAVOURS["trixie"].engine) < (29, 8), reason="needs Engine 29.8 or newer"
)
def test_a_taken_port_closes_all_ports_of_its_service(server: Machine) -> None:
    server.sh(f"docker run -d --stop-signal KILL --name old -p 8091:80 {WEB}", timeout_s=120)
    holders = call_on(server, on_node.taken_ports)
    assert (holders["8091/tcp"], holders["8500/tcp"]) == ("container old", "consul")
    assert "80/tcp" not in holders, "a service has it"

    server.sh(f"{CREATE} --name shop -p 8090:80 -p 8091:80 {WEB}")
    finding_with(server, "use.ports", "service shop", "container old has port 8091/tcp")
    assert not fetches(server, f"http://{ADDRESS}:8090")

    server.sh("docker rm --force old", timeout_s=120)
    [fix] = finding_with(server, "use.ports", "service shop", "may have been taken")["fix"]
    server.sh(fix, timeout_s=TIMEOUT_S)
    urls = [f"http://{ADDRESS}:{port}" for port in (8090, 8091)]
    wait_until(lambda: all(fetches(server, url) for url in urls), 60, "both ports to answer")
    wait_healthy(server, 120)

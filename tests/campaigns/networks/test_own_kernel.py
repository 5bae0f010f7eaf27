"""What needs IPVS or ESP, beyond the journey `readme`: on User-Mode Linux."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.rig import images, pages
from tests.lab.rig.host import wait_until
from tests.lab.rig.lab import GATEWAY, Lab, Machine
from tests.lab.scenarios.mtu import SIZE, carrying, fetched, set_mtu, wait_mtu

#: A file of that size, and a page that says who has asked for it.
SITE = (
    f"sh -c 'mkdir -p /www/cgi-bin; cd /www; yes | head -c {SIZE} >file; "
    'printf "#!/bin/sh\\necho; echo \\$REMOTE_ADDR\\n" >cgi-bin/who; chmod +x cgi-bin/who; '
    "httpd -f -p 0.0.0.0:80'"
)


@pytest.fixture(scope="module")
def pair(lab: Lab) -> Iterator[list[Machine]]:
    """A server and a worker on a network of 1450 bytes."""
    file = cluster.cluster_file(lab, servers=1, join=cluster.servers_of(cluster.PAIR))
    machines = cluster.make(lab, file, cluster.PAIR, own_kernel=True)
    for machine in machines:
        set_mtu(machine, 1450)
    with cluster.ready(machines):
        cluster.on_all(machines, f"curl -sSf {lab.serve(images.box_archive())} | docker load")
        yield machines


def test_ingress_and_an_encrypted_overlay_carry_full_packets(lab: Lab, pair: list[Machine]) -> None:
    """Also what a service sees of its client, through ingress and with a port of the host."""
    server, worker = pair

    def ask(url: str, timeout_s: int = 60) -> str:
        return lab.run("curl", "-sm", str(timeout_s), url, check=False, timeout_s=90).stdout

    def wait_answer(url: str) -> str:
        return wait_until(lambda: ask(url, 10).strip(), 180, f"{url} to answer")

    create = "docker service create -d --no-resolve-image --stop-signal KILL --name web"
    server.sh(f"{create} -p 81:80 --constraint node.role==worker {cluster.BOX_IMAGE} {SITE}")
    by_server = f"http://{server.address}:81"  # whose Engine passes it on to the worker
    for mtu in (1450, 1400):
        # The note stands for the ten minutes after which the agent would write it.
        worker.sh(f"ip link set host0 mtu {mtu}; echo {mtu} >{paths.OWN_MTU}")
        with carrying(lab, mtu):
            wait_mtu(pair, mtu)
            assert fetched(server, worker, f"secret{mtu}", "-o encrypted") == SIZE
            assert wait_answer(f"{by_server}/cgi-bin/who") != GATEWAY
            assert len(ask(f"{by_server}/file")) == SIZE
    with carrying(lab, 1399):
        assert len(ask(f"{by_server}/file", 10)) < SIZE / 100, "full packets go that way"

    proxy = pages.printed("network.md", "mode=host", {"IMAGE": f"{cluster.BOX_IMAGE} {SITE}"})
    server.sh(proxy.replace("create", "create -d --no-resolve-image", 1))
    assert wait_answer(f"http://{worker.address}/cgi-bin/who") == GATEWAY

"""As test_mtu.py, on droplets: their kernel has IPVS for `ingress`, and ESP for encryption."""

from __future__ import annotations

import functools
import json
from typing import Any

from nodeagent.core import paths
from nodeagent.spec.spec import Role
from tests.lab.clusters import cluster
from tests.lab.clusters.owners_pair import NFTABLES
from tests.lab.rig import images, pages
from tests.lab.rig.droplet import PUBLIC, Region, wait_ready
from tests.lab.rig.host import Waiting
from tests.lab.rig.lab import Lab
from tests.lab.scenarios.mtu import SIZE, carrying, fetched, has_mtu

#: A file of that size, and a page that says who has asked for it.
SITE = (
    f"sh -c 'mkdir -p /www/cgi-bin; cd /www; yes | head -c {SIZE} >file; "
    'printf "#!/bin/sh\\necho; echo \\$REMOTE_ADDR\\n" >cgi-bin/who; chmod +x cgi-bin/who; '
    "httpd -f -p 0.0.0.0:80'"
)


def on_droplet(lab: Lab, file: dict[str, Any], role: Role) -> str:
    """User-data for a private network of 1450 bytes, and a source of packages that has nftables."""
    source = lab.serve(images.repository(NFTABLES, "trixie"), "nftables")
    first = [
        "ip link set eth1 mtu 1450 gso_max_segs 1",
        "rm -f /etc/apt/sources.list.d/*",
        f"echo 'deb [trusted=yes] {source} ./' >/etc/apt/sources.list",
    ]
    return f"{cluster.user_data(file, role)}bootcmd: {json.dumps(first)}\n"


def test_ingress_answers_over_an_encrypted_overlay(lab: Lab, region: Region) -> None:
    """Also who reaches the ports of ingress, and what a service sees of its client."""
    addresses: dict[Role, str] = {"server": "10.10.0.64", "worker": "10.10.0.65"}
    file = cluster.cluster_file(
        lab, servers=1, join=[addresses["server"]], ports={"public": [80, 81]}
    )
    server, worker = droplets = [
        region.droplet(f"n-{role}", address=address, user_data=on_droplet(lab, file, role))
        for role, address in addresses.items()
    ]

    def ask(url: str, timeout_s: int = 60) -> str:
        return lab.run("curl", "-sm", str(timeout_s), url, check=False, timeout_s=90).stdout

    def wait_answer(url: str) -> str:
        return server.wait(lambda: ask(url, 10).strip() or Waiting("none"), f"{url} to answer")

    try:
        for droplet in droplets:
            droplet.boot()
        for droplet in droplets:
            wait_ready(droplet)
            droplet.sh(f"curl -sSf {lab.serve(images.box_archive())} | docker load")
        create = "docker service create -d --no-resolve-image --stop-signal KILL --name web"
        published = "-p 81:80 -p 8082:80 --constraint node.role==worker"
        server.sh(f"{create} {published} {cluster.BOX_IMAGE} {SITE}")
        by_server = f"http://{PUBLIC}.64:81"  # whose Engine passes it on to the worker
        for mtu in (1450, 1400):
            # The note stands for the ten minutes after which the agent would write it.
            worker.sh(f"ip link set eth1 mtu {mtu}; echo {mtu} >{paths.OWN_MTU}")
            with carrying(lab, mtu):
                for droplet in droplets:
                    droplet.wait(functools.partial(has_mtu, droplet, mtu), f"an MTU of {mtu}")
                    wait_ready(droplet)
                assert fetched(server, worker, f"secret{mtu}", "-o encrypted") == SIZE
                assert wait_answer(f"{by_server}/cgi-bin/who") != f"{PUBLIC}.1"
                assert len(ask(f"{by_server}/file")) == SIZE
        with carrying(lab, 1399):
            assert len(ask(f"{by_server}/file", 10)) < SIZE / 100, "full packets go that way"

        assert ask(f"http://{PUBLIC}.64:8082/cgi-bin/who", 5) == ""
        assert worker.sh(f"curl -sSm 20 http://{addresses['server']}:8082/cgi-bin/who")
        proxy = pages.printed("network.md", "mode=host", {"IMAGE": f"{cluster.BOX_IMAGE} {SITE}"})
        server.sh(proxy.replace("create", "create -d --no-resolve-image", 1))
        assert wait_answer(f"http://{PUBLIC}.65/cgi-bin/who") == f"{PUBLIC}.1"
    finally:
        for droplet in droplets:
            droplet.destroy()

"""Large answers arrive where the network carries less than 1500 bytes, and drops what is more."""

from __future__ import annotations

import json
from typing import Any

from nodeagent.core import paths
from nodeagent.spec.daemon_json import DRIVER_MTU
from tests.lab.clusters import cluster
from tests.lab.observers.diagnosis import wait_healthy
from tests.lab.rig import pages
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios.backups import wait_members
from tests.lab.scenarios.mtu import SIZE, carrying, fetched, set_mtu, wait_mtu


def narrow(
    lab: Lab, file: dict[str, Any], name: str, address: str, mtu: int, **more: Any
) -> Machine:
    [machine] = cluster.make(lab, file, {name: address}, **more)
    set_mtu(machine, mtu)
    return machine


def test_overlays_work_with_an_mtu_of_1450_and_then_with_a_node_of_1400(lab: Lab) -> None:
    """The sender's interface has more: where it has not, Linux tells the container by ICMP."""
    file = cluster.cluster_file(lab, servers=1, join=["10.10.22.11"])
    server = narrow(lab, file, "server-m1", "10.10.22.11", 1500)
    worker = narrow(lab, file, "worker-m1", "10.10.22.21", 1450)
    owners = {"default-network-opts": {"bridge": {DRIVER_MTU: "1300"}}}
    worker.write(str(paths.DAEMON_JSON), json.dumps(owners))
    as_before = f"-o {DRIVER_MTU}=1500"
    with cluster.ready([server, worker]):
        with carrying(lab, 1450):
            wait_mtu([server, worker], 1450)
            assert fetched(server, worker, "first") == SIZE
            wait_healthy(worker, 120)
            assert fetched(server, worker, "red1", as_before, timeout_s=5) < SIZE / 100
        smaller = narrow(lab, file, "worker-m2", "10.10.22.22", 1400)
        with carrying(lab, 1400), cluster.ready([smaller]):
            wait_mtu([server, worker, smaller], 1400)
            assert fetched(server, smaller, "second") == SIZE
            assert fetched(server, smaller, "red2", as_before, timeout_s=5) < SIZE / 100
            smaller.sh("nodeagent leave", timeout_s=120)
        wait_members(server, ["server-m1", "worker-m1"])
        server.sh(pages.printed("network.md", "kv delete"))
        wait_mtu([server, worker], 1450)
        worker.sh("systemctl disable --now nodeagent")
        worker.sh("nodeagent reset --force --yes", timeout_s=300)
        assert json.loads(worker.read(str(paths.DAEMON_JSON))) == owners


def test_an_engine_without_the_option_gets_its_ingress_anew(lab: Lab) -> None:
    """Of other networks `diagnose` says how they are to be created."""
    file = cluster.cluster_file(lab, servers=1, join=["10.10.22.12"])
    server = narrow(lab, file, "server-m3", "10.10.22.12", 1450, flavour="bookworm")
    worker = narrow(lab, file, "worker-m3", "10.10.22.23", 1450, flavour="bookworm")
    with cluster.ready([server, worker]), carrying(lab, 1450):
        wait_mtu([server, worker], 1450)
        advice = server.sh("nodeagent diagnose --only host.net.mtu", check=False)
        option = f"--opt={DRIVER_MTU}=1450"
        assert option in advice
        assert fetched(server, worker, "advised", option) == SIZE

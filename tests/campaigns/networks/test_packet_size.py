"""Links with an MTU of 9000 behind a switch that passes 1500 (docker/for-linux#1457)."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator

import pytest

from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.observers.diagnosis import wait_healthy
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios import volumes
from tests.lab.scenarios.volumes import Owner

pytestmark = pytest.mark.in_order

LIMIT_S = 30
BOOTSTRAP = "nodeagent bootstrap demo machines.txt"


@pytest.fixture(scope="module")
def owner(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Owner]:
    """The cluster's ports are closed, and the switch drops all ICMP."""
    with volumes.owner(lab, tmp_path_factory.mktemp("laptop")) as made:
        with (made.laptop.home / "demo/cluster.yaml").open("a") as file:
            file.write("ports: {cluster: closed}\n")
        made.rent({"server1": 11, "worker1": 21})
        lab.run(
            "nft",
            "add table bridge switch; "
            "add chain bridge switch sizes { type filter hook forward priority 0; }; "
            "add rule bridge switch sizes ip length > 1500 drop; "
            "add rule bridge switch sizes ip protocol icmp drop",
        )
        yield made
        lab.run("nft", "delete table bridge switch")


def enlarge(*machines: Machine) -> None:
    for machine in machines:
        machine.lab.run("ip", "link", "set", machine.port, "mtu", "9000")
        # A veth lets a longer write pass whole, whatever its MTU.
        machine.sh("ip link set host0 mtu 9000 gso_max_segs 1")


def follow_refusal(owner: Owner, command: str, new: Machine) -> None:
    began = time.monotonic()
    said = owner.laptop.type(command)
    assert time.monotonic() - began < LIMIT_S
    assert said.endswith("exit 3"), said
    assert f"9000 bytes to {new.name}, and the largest that arrives has 1500" in said
    assert not cluster.inside(new, str(paths.PROGRAM)).exists()
    for fix in re.findall(r"^  (ssh .*)$", said, re.MULTILINE):
        owner.laptop.must(fix)


def test_bootstrap_names_the_size_before_it_installs_anything(owner: Owner) -> None:
    enlarge(owner["server1"], owner["worker1"])
    follow_refusal(owner, BOOTSTRAP, owner["worker1"])
    owner.laptop.must(BOOTSTRAP)


def test_diagnose_and_the_self_test_name_the_size(owner: Owner) -> None:
    server, worker = owner["server1"], owner["worker1"]
    wait_healthy(worker, 60)
    assert "memberlist: failed" not in server.sh(f"journalctl -u {paths.CONSUL_UNIT}")
    enlarge(server, worker)
    began = time.monotonic()
    diagnosed = worker.run("nodeagent", "diagnose", check=False)
    assert time.monotonic() - began < LIMIT_S
    cause = f"drops packets of 9000 bytes to {server.address}: the largest that arrives has 1500"
    assert cause in " ".join(diagnosed.stdout.split("\n\n")[0].split()), diagnosed.stdout
    assert diagnosed.returncode != 0
    self_test = f"rm -f {paths.SELF_TEST}; nodeagent self-test --json"
    assert cause in worker.sh(self_test, check=False, timeout_s=120)

    [fix] = re.findall(r"ip link set .*", diagnosed.stdout)
    worker.sh(fix)
    wait_healthy(worker, 120)
    wait_healthy(server, 120)


def test_add_names_the_size_through_closed_ports(owner: Owner) -> None:
    owner.rent({"worker2": 22})
    enlarge(owner["server1"], owner["worker2"])
    add = "nodeagent add demo worker2 192.0.2.22 10.10.0.22"
    follow_refusal(owner, add, owner["worker2"])
    owner.laptop.must(f"{add} --plan")


def test_a_node_that_is_down_is_not_a_lost_packet(owner: Owner) -> None:
    owner["worker1"].cut()
    owner["server1"].sh("nodeagent diagnose --only host.net.size")

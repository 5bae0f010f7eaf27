"""The self-test on a server and a worker: it finds what blocks containers, and nothing else.

The steps run in order. A seccomp profile stands in for the AppArmor profile that denies signals.
"""

from __future__ import annotations

import json
import re
import time
from collections.abc import Iterator

import pytest

from nodeagent.core import paths
from tests.campaigns.rented_machines.owner import Owner, with_laptop
from tests.campaigns.rented_machines.self_tests import wait_self_test
from tests.lab.clusters import cluster
from tests.lab.rig.lab import Lab, Machine

pytestmark = pytest.mark.in_order

ADD = "nodeagent add demo worker1 10.10.0.21"
PROFILE = "/etc/docker/seccomp.json"
NO_KILL = {
    "defaultAction": "SCMP_ACT_ALLOW",
    "syscalls": [{"names": ["kill"], "action": "SCMP_ACT_ERRNO"}],
}
NO_FORWARDING = {
    "iptables": "iptables -A DOCKER-USER -j DROP; iptables -D DOCKER-USER -j RETURN || :",
    "nftables": "nft 'add table inet own; add chain inet own c "
    "{ type filter hook forward priority 0; policy drop; }'",
    "sysctl": "sysctl -w net.ipv4.ip_forward=0",
}


@pytest.fixture(scope="module")
def owner(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Owner]:
    with with_laptop(lab, tmp_path_factory.mktemp("laptop")) as made:
        made.rent("server1", "10.10.0.11").boot()
        made.configure(ports={"cluster": "closed", "public": ["80"]})
        yield made


@pytest.fixture
def worker(owner):
    return owner.nodes["10.10.0.21"]


def said(output: str) -> str:
    return " ".join(output.split())


def forget_result(machine: Machine) -> None:
    """Make the last result that of another kernel."""
    machine.sh(f"""sed -i 's/"kernel": "/&old-/' {paths.SELF_TEST}""")


def test_bootstrap_waits_for_the_result(owner) -> None:
    """It prints the share of the test in the time of the whole command."""
    [server] = owner.nodes.values()
    server.wait_cloud_init(240)
    (owner.laptop.home / "machines.txt").write_text("server1 10.10.0.11\n")
    stamp = 'while IFS= read -r line; do echo "$EPOCHREALTIME $line"; done'
    began = time.time()
    output = owner.laptop.must(f"set -o pipefail; nodeagent bootstrap demo machines.txt | {stamp}")
    last, ended = (
        float(re.findall(rf"(?m)^(\S+) {line}", output)[-1])
        for line in ("ports: ", "The node is ready")
    )
    print(f"bootstrap took {ended - began:.1f} s, and waited {ended - last:.2f} s for the result")
    assert json.loads(server.read(str(paths.SELF_TEST)))["cause"] == ""
    assert server.sh("docker ps --all --quiet") == ""

    forget_result(server)
    began = time.time()
    server.sh("nodeagent self-test")
    print(f"a whole test takes {time.time() - began:.2f} s")
    assert "old-" not in server.read(str(paths.SELF_TEST))


def test_add_fails_if_containers_may_not_send_signals(owner: Owner) -> None:
    worker = owner.rent("worker1", "10.10.0.21")
    worker.write(PROFILE, json.dumps(NO_KILL))
    worker.write(str(paths.DAEMON_JSON), json.dumps({"seccomp-profile": PROFILE}))
    worker.boot()
    output = owner.laptop.type(ADD)
    assert output.endswith("exit 3")
    assert "worker1: the processes in a container may not signal each other" in said(output)
    wait_self_test(worker, "self-test-failed")
    assert "may not signal" in said(owner.laptop.must("nodeagent status demo"))

    edit, *commands = re.findall(r"(?m)^    (.*)", output.partition("To fix it")[2])
    assert edit.startswith(f"sudoedit {PROFILE}")
    worker.write(PROFILE, json.dumps({"defaultAction": "SCMP_ACT_ALLOW"}))
    worker.sh("\n".join(["set -e", *commands]), timeout_s=120)
    owner.laptop.must(ADD)
    wait_self_test(worker, "")


@pytest.mark.parametrize("kind", NO_FORWARDING)
def test_blocked_forwarding_is_found_and_fixed(owner: Owner, worker: Machine, kind: str) -> None:
    worker.sh(NO_FORWARDING[kind])
    forget_result(worker)
    output = owner.laptop.type(ADD)
    assert output.endswith("exit 3")
    assert ("ip_forward is 0" if kind == "sysctl" else "connections to other") in said(output)
    worker.sh("set -e\n" + "\n".join(re.findall(r"(?m)^    (.*)", output.partition("To fix")[2])))
    owner.laptop.must(ADD)
    assert worker.sh("docker ps --all --quiet") == ""


def test_a_restriction_on_purpose_can_be_muted(owner: Owner, worker: Machine) -> None:
    worker.sh("iptables -I DOCKER-USER -j DROP")
    forget_result(worker)
    assert owner.laptop.type(ADD).endswith("exit 3")
    cluster.edit_spec(worker, diagnose={"mute": ["use.network"]})
    cluster.assert_containers_work([worker])
    worker.sh("iptables -D DOCKER-USER -j DROP")
    cluster.edit_spec(worker, diagnose={"mute": []})


def test_the_owners_name_server_is_not_a_fault(worker: Machine) -> None:
    """Its containers do not resolve the cluster's names, as the owner has chosen."""
    cluster.edit_spec(worker, engine={"options": {"dns": ["10.10.0.1"]}})
    worker.sh(
        "until grep -q '\"10.10.0.1\"' /etc/docker/daemon.json; do sleep 1; done", timeout_s=120
    )
    worker.sh("systemctl restart docker", timeout_s=120)
    cluster.wait_ready([worker])
    forget_result(worker)
    cluster.assert_containers_work([worker])
    assert "old-" not in worker.read(str(paths.SELF_TEST))

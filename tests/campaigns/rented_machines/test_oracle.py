"""Machines with the iptables rules of Oracle Cloud's images, and the README's ports open."""

from __future__ import annotations

import re

from nodeagent.core import paths
from tests.campaigns.rented_machines.owner import Owner
from tests.campaigns.rented_machines.self_tests import wait_self_test
from tests.lab.clusters import cluster
from tests.lab.observers.units import engine_pid
from tests.lab.standins import oracle_firewall
from tests.lab.standins.account import let_in

ADDRESSES = {"server1": "10.10.0.11", "worker1": "10.10.0.21"}
CAUSE = "drops containers' DNS queries"


def commands_in(text: str) -> str:
    """Return the lines below "To fix it", as a user would paste them."""
    [lines] = re.findall(r"on that machine:\n((?:    .*\n)+)", text.replace("\r", ""))
    return str(lines)


def test_bootstrap_names_the_firewall_and_its_fix_survives_a_reboot(owner: Owner) -> None:
    machines = [owner.rent(name, address) for name, address in ADDRESSES.items()]
    for machine in machines:
        oracle_firewall.install(machine)
        machine.boot()
    for machine in machines:
        machine.wait_cloud_init(240)
    owner.configure()
    lines = "".join(f"{name} {address}\n" for name, address in ADDRESSES.items())
    (owner.laptop.home / "machines.txt").write_text(lines)

    refusal = owner.laptop.type("nodeagent bootstrap demo machines.txt")
    assert refusal.endswith("exit 3")
    assert f"server1, worker1: the firewall there {CAUSE}" in " ".join(refusal.split())
    for machine in machines:
        assert not cluster.inside(machine, str(paths.PROGRAM)).exists()
        machine.sh(f"set -e\n{commands_in(refusal)}")

    assert "All 2 nodes are ready" in owner.bootstrap()
    owner.deploy(ingress=False)
    owner.wait_service()
    for machine in machines:
        machine.reboot(240)
    cluster.wait_ready(machines)
    for machine in machines:
        assert "-A INPUT -j REJECT" in machine.sh("iptables-save"), "the saved rules still load"
    owner.wait_service()
    owner.assert_healthy()


def test_a_node_from_user_data_reports_it_until_it_is_fixed(owner: Owner) -> None:
    file = cluster.cluster_file(owner.lab, servers=1, join=[ADDRESSES["server1"]])
    [server] = cluster.make(owner.lab, file, {"server1": ADDRESSES["server1"]})
    owner.nodes[server.address] = server
    oracle_firewall.install(server)
    let_in(server, None, owner.key)
    server.boot()
    cluster.wait_ready([server])
    engine = engine_pid(server)

    step = wait_self_test(server, "self-test-failed")
    assert CAUSE in step["sentence"]
    for command in ("nodeagent status", "nodeagent status --cluster", "nodeagent diagnose --all"):
        print(text := server.sh(command, check=False, timeout_s=60))
        assert CAUSE in " ".join(text.split())
    assert CAUSE in server.journal(paths.SELF_TEST_UNIT)
    login = f"echo exit | ssh -tt root@{server.address}"
    message = owner.laptop.must(login)
    assert CAUSE in " ".join(message.split())

    server.sh(f"set -e\n{commands_in(message)}")
    wait_self_test(server, "")
    assert "nodeagent" not in owner.laptop.must(login)
    assert engine_pid(server) == engine
    assert server.sh("docker ps --all --quiet") == ""

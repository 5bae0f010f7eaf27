"""ufw and firewalld on a node: each drop is found, and its fix admits the other node alone."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.lab.clusters import cluster
from tests.lab.observers.diagnosis import diagnose, finding_with, wait_healthy
from tests.lab.rig.lab import Lab, Machine
from tests.lab.standins import repositories

ADDRESSES = {"server-f1": "10.10.22.11", "worker-f1": "10.10.22.21"}
FIREWALLS = {
    "ufw": ("ufw --force enable", "ufw reload", "ufw --force reset"),
    "firewall-cmd": (
        "systemctl start firewalld",
        "firewall-cmd --reload",
        "systemctl stop firewalld",
    ),
}


@pytest.fixture(scope="module")
def pair(lab: Lab) -> Iterator[list[Machine]]:
    file = cluster.cluster_file(lab, servers=1, join=[ADDRESSES["server-f1"]])
    server, worker = cluster.make(lab, file, ADDRESSES)
    repositories.install(server, ("ufw",), repositories.NFTABLES, repositories.FIREWALLD)
    for link in (server.root / "etc/systemd/system").rglob("*irewall*.service"):
        link.unlink()
    with cluster.ready([server, worker]):
        yield [server, worker]


@pytest.mark.parametrize("program", FIREWALLS)
def test_the_fix_is_in_the_firewall_that_drops(lab: Lab, pair: list[Machine], program: str) -> None:
    server, worker = pair
    start, reload, stop = FIREWALLS[program]
    server.sh(start, timeout_s=120)
    try:
        finding = finding_with(server, "host.net.firewall", f"from {worker.address}")
        for _ in ("the other node", "containers' DNS"):
            for command in finding["fix"]:
                assert command.startswith(program), finding
                server.sh(command)
            rows = diagnose(server)[1]["checks"]
            finding = next(row for row in rows if row["id"] == "host.net.firewall")
        server.sh(reload, timeout_s=120)
        for machine in pair:
            wait_healthy(machine, 180)
        connect = f"timeout 2 bash -c '</dev/tcp/{server.address}/2377'"
        worker.sh(connect)
        assert lab.run("sh", "-c", connect, check=False).returncode
    finally:
        server.sh(stop, timeout_s=120)


def test_a_chain_that_iptables_does_not_list_is_checked_too(pair: list[Machine]) -> None:
    """D6: it is in iptables' own table."""
    server, worker = pair
    chain = "chain own { type filter hook input priority 0; udp dport 4789 drop; }"
    server.run("nft", f"table ip filter {{ {chain}; }}")
    try:
        finding = finding_with(server, "host.net.firewall", f"udp 4789 from {worker.address}")
        server.sh("\n".join(finding["fix"]))
        wait_healthy(server, 180)
    finally:
        server.sh("nft flush chain ip filter own; nft delete chain ip filter own")

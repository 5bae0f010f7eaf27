"""A rehearsal's containers reach only its own nodes. Each step needs the last."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest

from nodeagent.core import paths, port_numbers
from tests.campaigns.restore import site
from tests.lab.clusters import cluster
from tests.lab.rig.host import wait_until
from tests.lab.rig.lab import BRIDGE, GATEWAY, HTTP_PORT, Lab, Machine
from tests.lab.scenarios import volumes
from tests.lab.scenarios.volumes import Owner

pytestmark = pytest.mark.in_order

REHEARSE = "nodeagent restore demo --machines machines.txt --rehearse"
# The lab's web server logs these requests, with the address of the node.
CALL = f"sh -c 'while :; do timeout 2 wget -qO- {GATEWAY}:{HTTP_PORT}/called; sleep 0.5; done'"
NFS = f"volume-opt=type=nfs,volume-opt=device=:/files,volume-opt=o=addr={GATEWAY}"
IPV6_SERVER = "fd00:10::1"
WAYS_OUT = {
    "a server": f"nc -w 2 {GATEWAY} {HTTP_PORT} -e true",
    "production": "nc -w 2 10.10.0.11 22 -e true",
    "DNS of the node": "nslookup -type=a mail.example.org. | grep -q 192.0.2.77",
    "DNS of the network": f"nslookup -type=a mail.example.org. {GATEWAY} | grep -q 192.0.2.77",
}


@pytest.fixture(scope="module")
def owner(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Owner]:
    lab.dns(a={"mail.example.org": ["192.0.2.77"]})
    lab.run("ip", "address", "replace", f"{IPV6_SERVER}/64", "dev", BRIDGE, "nodad")
    with volumes.owner(lab, tmp_path_factory.mktemp("laptop")) as made:
        made.rent({"server1": 11})
        made.laptop.must("nodeagent bootstrap demo machines.txt")
        server, image = made["server1"], cluster.BOX_IMAGE
        site.deploy(server)
        create = f"{volumes.CREATE} --stop-signal KILL --restart-delay 1s"
        server.sh(
            "docker network create -d overlay calls; "
            f"{create} --name caller --mode global --network calls {image} {CALL}; "
            f"{create} --name exposed --network host --mount src=kept,dst=/data {image} {CALL}; "
            f"{create} --name files --replicas 0 --mount src=nfs,dst=/data,{NFS} {image} sleep 1d"
        )
        volumes.run_in(server, "exposed", "touch", "/data/kept")
        wait_until(lambda: has_called(server), 30, "a request of production")
        site.create_tables(server)
        site.insert(server, "production")
        site.back_up(made)
        yield made
    lab.run("ip", "address", "delete", f"{IPV6_SERVER}/64", "dev", BRIDGE)
    lab.dns()


def has_called(node: Machine) -> bool:
    requests = [line for line in node.lab.log_of("http").splitlines() if "GET /called" in line]
    return any(line.startswith(f"{node.address} ") for line in requests)


def succeeds(node: Machine, command: str) -> bool:
    script = f"if ({command}) >/dev/null 2>&1; then echo yes; fi"
    return volumes.run_in(node, "caller", "sh", "-c", script) == "yes"


def ways_out(node: Machine) -> set[str]:
    found = {name for name, command in WAYS_OUT.items() if succeeds(node, command)}
    node.sh(
        f"ip address replace fd00:10::{node.address.rpartition('.')[2]}/64 dev host0 nodad; "
        "docker network create --ipv6 --subnet fd00:11::/64 six"
    )
    # The node masquerades the container, whichever rules this Engine has for IPv6.
    node.sh(
        "nft 'add table ip6 six; add chain ip6 six out { type nat hook postrouting priority 0; }; "
        "add rule ip6 six out ip6 saddr fd00:11::/64 masquerade'"
    )
    ping = f"docker run --rm --network six {cluster.BOX_IMAGE} ping -6 -c 1 -w 4 {IPV6_SERVER}"
    if node.run("sh", "-c", ping, check=False).returncode == 0:
        found.add("IPv6")
    node.sh("docker network rm six; nft delete table ip6 six")
    return found


def test_nothing_gets_out_and_the_data_is_checked(owner: Owner) -> None:
    owner.rent({"server2": 12, "worker2": 22})
    said = owner.laptop.must(REHEARSE)
    assert "exposed will not be started, because it uses the host's network." in said
    assert "files will not be started, because it uses the shared storage nfs." in said
    assert "Up: caller, site_db" in said
    server, worker = owner["server2"], owner["worker2"]
    assert site.rows(server) == "production"
    assert server.sh("ls /var/lib/docker/volumes/kept/_data") == "kept"
    for node, other in ((server, worker), (worker, server)):
        assert "exposed" not in volumes.started_containers(node)
        assert ways_out(node) == set()
        assert succeeds(node, f"nc -w 2 {other.address} {port_numbers.CONSUL_GOSSIP_PORT} -e true")
        assert succeeds(node, f"nslookup -type=a consul.service.consul. | grep {server.address}")
        assert not has_called(node)
    checks = json.loads(worker.sh("nodeagent diagnose --json", check=False))["checks"]
    faults = [each["cause"] for each in checks if each["status"] in ("fail", "warn")]
    effects = ("service exposed", f"does not reach {GATEWAY}")  # of the isolation itself
    assert all(any(each in cause for each in effects) for cause in faults), faults


def test_nothing_gets_out_after_a_reboot_or_a_flush_of_the_firewall(owner: Owner) -> None:
    worker = owner["worker2"]
    worker.sh("systemctl disable nodeagent")  # the rules must not depend on the agent
    worker.reboot()
    worker.wait_booted()
    assert not succeeds(worker, WAYS_OUT["a server"])
    assert not succeeds(worker, WAYS_OUT["DNS of the node"])
    worker.sh("nft flush ruleset; systemctl restart docker", timeout_s=120)
    assert not succeeds(worker, WAYS_OUT["a server"])
    assert not has_called(worker)


def test_the_engine_does_not_start_without_the_rules(owner: Owner) -> None:
    worker = owner["worker2"]
    worker.sh(
        f"systemctl stop nodeagent; mv {paths.PORTS}/rules.nft /root; "
        "systemctl restart docker || :",
        timeout_s=120,
    )
    assert worker.sh("systemctl show -P MainPID docker") == "0"
    assert not has_called(worker)


def test_the_option_lets_everything_out(owner: Owner) -> None:
    _uninstall, again = owner.refused(f"{REHEARSE} --no-isolation")
    owner.destroy("server2", "worker2")
    owner.rent({"server3": 13})
    said = owner.laptop.must(again)
    assert "Its services are not isolated" in said
    server = owner["server3"]
    assert "exposed" in volumes.started_containers(server)
    assert ways_out(server) == {*WAYS_OUT, "IPv6"}
    wait_until(lambda: has_called(server), 30, "a request of the rehearsal")

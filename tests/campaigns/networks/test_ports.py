"""Published ports answer only those whom the spec names, whatever is restarted."""

from __future__ import annotations

import functools
import statistics
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.observers.diagnosis import wait_healthy
from tests.lab.rig import images
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import GATEWAY, Lab, Machine
from tests.lab.scenarios import compose
from tests.lab.scenarios.published_ports import (
    FRIEND,
    PORTS,
    PUBLIC,
    RUN,
    SERVICES,
    V4,
    as_the_page_says,
    fetches,
    give,
    give_public_addresses,
    only_public_answer,
    publish,
    scan,
    strangers,
    wait_containers,
)
from tests.lab.standins import repositories

pytestmark = pytest.mark.in_order

ADDRESSES = {"server-p1": "10.10.21.11", "worker-p1": "10.10.21.21"}


@pytest.fixture(scope="module")
def pair(lab: Lab) -> Iterator[list[Machine]]:
    """A server with 20 containers, and no `ports` in its spec so far."""
    file = cluster.cluster_file(lab, servers=1, join=[ADDRESSES["server-p1"]])
    server, worker = cluster.make(lab, file, ADDRESSES)
    give_public_addresses(server)
    repositories.install(server, ("ufw",), repositories.FIREWALLD)
    for link in (server.root / "etc/systemd/system").rglob("*irewall*.service"):
        link.unlink()
    with strangers(lab), cluster.ready([server, worker]):
        for machine in (server, worker):
            machine.sh(f"curl -sSf {lab.serve(images.box_archive())} | docker load")
        publish(server, (*RUN, *SERVICES))
        yield [server, worker]


def test_all_ports_are_open_without_the_firewall_and_two_with_it(
    lab: Lab, pair: list[Machine]
) -> None:
    server, worker = pair
    before = scan(lab, "all")
    assert {int(each.split()[1][:-4]) for each in before} >= set(PORTS) - {8011}
    of_machine = {each for each in before if int(each.split()[1][:-4]) not in PORTS}
    inside = server.sh("docker inspect -f {{.NetworkSettings.IPAddress}} c8001")
    lab.run("ip", "route", "add", inside, "via", V4)  # as a neighbour can
    try:
        is_routed = fetches(lab, f"http://{inside}/")
        as_the_page_says(server)
        assert scan(lab, "all") - of_machine == PUBLIC
        assert not fetches(lab, f"http://{inside}/")
        print(f"the machine's own: {of_machine}; a neighbour reached a container: {is_routed}")
    finally:
        lab.run("ip", "route", "delete", inside)

    closed = f"http://{server.address}:8001/"
    assert not fetches(lab, closed, "--interface", GATEWAY), "in the same network, and no node"
    assert fetches(lab, closed, "--interface", FRIEND)
    assert fetches(worker, closed)
    assert fetches(server, closed)
    for asking in ("c80", "c8006", "c8009"):
        server.sh(f"docker exec {asking} nc -w 2 {server.address} 8001 -e true")
        server.sh(f"docker exec {asking} nc -w 2 {GATEWAY} {lab.url.rpartition(':')[2]} -e true")
    wait_healthy(server, 180)


def test_what_compose_publishes_later_is_closed_at_once(
    lab: Lab, pair: list[Machine], tmp_path: Path
) -> None:
    server, worker = pair
    as_the_page_says(server)
    engine = f"unix://{cluster.inside(server, '/run/docker.sock')}"
    with compose.up(lab, tmp_path, {"DOCKER_HOST": engine}):
        assert fetches(
            worker, f"http://{server.address}:{compose.PORT}/", "--retry-all-errors", "--retry", "5"
        )
        assert scan(lab, f"80,443,{compose.PORT}") == PUBLIC


FIREWALLS = {
    "engine": "systemctl restart docker",
    "own unit": f"systemctl restart {paths.PORTS_UNIT}; systemctl kill -s KILL {paths.PORTS_UNIT}",
    "iptables": "iptables -P FORWARD ACCEPT; iptables -F; iptables -t nat -F; ip6tables -F",
    "nftables": "systemctl restart nftables; sleep 2; systemctl stop nftables",
    "ufw": "ufw default allow; ufw --force enable; ufw reload; ufw disable",
    "firewalld": "firewall-offline-cmd --set-default-zone trusted; systemctl start firewalld; "
    "firewall-cmd --complete-reload; systemctl stop firewalld",
}


@pytest.mark.parametrize("restarted", FIREWALLS)
def test_the_firewall_holds_without_the_agent(
    lab: Lab, pair: list[Machine], tmp_path: Path, restarted: str
) -> None:
    """Each firewall lets all in, and some remove the Engine's rules: docker-proxy answers then."""
    server = pair[0]
    as_the_page_says(server)
    server.sh("systemctl stop nodeagent")
    with only_public_answer(lab, tmp_path):
        server.sh(FIREWALLS[restarted], timeout_s=180)
        wait_containers(server)
        assert scan(lab) <= PUBLIC
        if restarted in ("iptables", "nftables"):
            server.sh("systemctl reset-failed docker; systemctl restart docker", timeout_s=180)
            wait_containers(server)


def test_the_firewall_holds_from_the_first_moment_of_a_boot(
    lab: Lab, pair: list[Machine], tmp_path: Path
) -> None:
    server = pair[0]
    as_the_page_says(server)
    server.sh("systemctl disable nodeagent")
    with only_public_answer(lab, tmp_path):
        server.reboot(180)
        wait_containers(server)
    server.sh("systemctl enable --now nodeagent")


def test_all_containers_are_back_after_a_reboot_with_the_agent(pair: list[Machine]) -> None:
    """One is on an overlay network, to which it could not attach if the node came up drained."""
    server = pair[0]
    cluster.wait_ready(pair)
    server.reboot(180)
    wait_containers(server)
    assert "keep the tasks on server-p1" in server.journal(paths.AGENT_UNIT)


#: Prints how many connections a second, and how many MB a second, a port of this box's gives.
LOAD = """
import socket, sys, time
endpoint = (sys.argv[1], 8020)
end, count = time.monotonic() + 1, 0
while time.monotonic() < end:
    with socket.create_connection(endpoint) as connection:
        connection.sendall(b"s")
        connection.recv(1)
    count += 1
end, size = time.monotonic() + 1, 0
with socket.create_connection(endpoint) as connection:
    connection.sendall(b"l")
    while time.monotonic() < end:
        size += len(connection.recv(1 << 20))
print(count, size / 1e6)
"""
ANSWER = """
import contextlib, socket
listener = socket.create_server(("", 80))
while True:
    with listener.accept()[0] as connection, contextlib.suppress(OSError):
        is_long = connection.recv(1) == b"l"
        while is_long:
            connection.sendall(bytes(1 << 20))
"""


def test_the_firewall_costs_no_speed(
    lab: Lab, pair: list[Machine], capsys: pytest.CaptureFixture[str]
) -> None:
    """With and without the tables alternately, so that what else the box does meets both alike."""
    server = pair[0]
    give(server, {"ports": {"public": [8020]}}, "published 8020")
    server.sh(f"docker run -d --name load -p 8020:80 {cluster.BOX_IMAGE} sleep 999")
    server.sh("systemctl stop nodeagent")
    server.write("/root/answer.py", ANSWER)
    in_container = "nsenter -n -t $(docker inspect -f {{.State.Pid}} load)"
    server.sh(f"systemd-run -q -u answer {in_container} python3 /root/answer.py")
    wait_until(functools.partial(scan, lab, "8020"), 30, "the port to answer")
    switches = (
        f"systemctl stop {paths.PORTS_UNIT}; nft delete table inet nodeagent",
        f"systemctl start {paths.PORTS_UNIT}",
    )
    ratios = []
    for _ in range(9):
        figures = []
        for switch in switches:
            server.sh(switch)
            figures.append(map(float, lab.run(sys.executable, "-c", LOAD, V4).stdout.split()))
        ratios.append([with_ / without for without, with_ in zip(*figures, strict=True)])
    connections, throughput = (statistics.median(each) for each in zip(*ratios, strict=True))
    with capsys.disabled():
        print(f"\nwith / without: connections {connections:.2f}, throughput {throughput:.2f}")
    server.sh("systemctl stop answer; docker rm -f load")
    assert min(connections, throughput) > 0.8


@pytest.mark.parametrize("way", ["spec", "reset"])
def test_the_firewall_is_reverted_whole(lab: Lab, pair: list[Machine], way: str) -> None:
    server = pair[0]
    as_the_page_says(server)
    if way == "spec":
        give(server, {}, "published ports are open to all")
    else:
        server.sh(f"systemctl disable --now nodeagent; systemctl stop {paths.PORTS_UNIT}")
        server.sh("nodeagent reset --force --drop-secrets --yes", timeout_s=300)
    assert "nodeagent" not in server.sh("nft list tables")
    assert server.sh("find /etc /run -name '*nodeagent-ports*' -o -path '*nodeagent/ports*'") == ""
    wait_until(lambda: f"{V4} 8001/tcp" in scan(lab) or Waiting("closed"), 90, "a port to answer")

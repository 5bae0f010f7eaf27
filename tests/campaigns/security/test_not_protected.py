"""What docs/security.md warns of is so: it would be wrong to warn of what cannot happen."""

from __future__ import annotations

import contextlib
import json
import socket
import struct
import sys
from collections.abc import Iterator
from pathlib import Path
from subprocess import CompletedProcess

import pytest

from nodeagent.core import port_numbers
from tests.lab.clusters import cluster
from tests.lab.observers.metadata_block import ANSWER, ASK
from tests.lab.observers.secret_searches import PREFIX, as_server, ask, own_token, socket_in
from tests.lab.rig import host, images, metadata
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine

MACHINES = cluster.PAIR
NETWORK = "plain"
VALUE = "x" * 512_000  # Consul takes 512 KiB a key
MANY = 40

#: Prints the first packet at an interface that has a word in it; ends with the test's time-out.
SNIFF = """
import socket, sys
packets = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
packets.bind((sys.argv[1], 0))
print("listening", flush=True)
while sys.argv[2].encode() not in packets.recv(65535):
    pass
print("seen", flush=True)
"""


@pytest.fixture(scope="module")
def both(lab: Lab, pair: list[Machine]) -> Iterator[tuple[Machine, Machine]]:
    """A server and a worker, each with a container `web` on one overlay network."""
    server, worker = pair
    url = lab.serve(images.box_archive(), "box.tar")
    server.run("docker", "network", "create", "--driver=overlay", "--attachable", NETWORK)
    options = ("--detach", "--name=web", f"--network={NETWORK}")
    for machine in (server, worker):
        machine.sh(f"curl -sf {url} | docker load")
        machine.run("docker", "run", *options, cluster.BOX_IMAGE, "httpd", "-f", "-p", "80")

    def is_reached() -> bool | Waiting:
        """The Engines tell each other by gossip where a container is."""
        said = get_page(server, worker, "", check=False)
        return said.returncode == 0 or Waiting(said.stderr)

    wait_until(is_reached, 30, "one container to reach the other")
    yield server, worker
    for machine in (server, worker):
        machine.run("docker", "rm", "--force", "web")

    def is_removed() -> bool | Waiting:
        said = server.run("docker", "network", "rm", NETWORK, check=False)
        return said.returncode == 0 or Waiting(said.stderr)

    wait_until(is_removed, 30, "the network to go")


def get_page(
    machine: Machine, other: Machine, path: str, *, check: bool = True
) -> CompletedProcess[str]:
    """Ask the container `web` of `other` for a page, from that of `machine`."""
    target = endpoint(other)["IPAddress"]
    request = f"printf 'GET /{path} HTTP/1.0\\r\\n\\r\\n' | nc {target} 80"
    return machine.run("docker", "exec", "web", "sh", "-c", request, check=check, timeout_s=30)


def endpoint(machine: Machine) -> dict[str, str]:
    """The container's address and MAC in the overlay network."""
    text = machine.run("docker", "inspect", "--format={{json .NetworkSettings.Networks}}", "web")
    return dict(json.loads(text.stdout)[NETWORK])


def test_a_stranger_reaches_containers_by_vxlan(lab: Lab, both: tuple[Machine, Machine]) -> None:
    """He has to know the network's number, which begins at 4096, and guess addresses."""
    worker = both[1]
    number = worker.run(
        *("docker", "network", "inspect", NETWORK),
        '--format={{index .Options "com.docker.network.driver.overlay.vxlanid_list"}}',
    ).stdout.strip()
    web = endpoint(worker)

    def to_closed_ports() -> int:
        lines = worker.run("docker", "exec", "web", "cat", "/proc/net/snmp").stdout.splitlines()
        names, values = (line.split() for line in lines if line.startswith("Udp:"))
        return int(dict(zip(names, values, strict=True))["NoPorts"])

    before = to_closed_ports()
    header = struct.pack("!II", 1 << 27, int(number) << 8)  # RFC 7348, 5
    with socket_in(lab.netns_path, socket.SOCK_DGRAM) as packets:
        packets.sendto(header + frame(web), (worker.address, port_numbers.VXLAN_PORT))
    wait_until(lambda: to_closed_ports() > before or Waiting(before), 10, "his packet in there")


def frame(web: dict[str, str]) -> bytes:
    """An Ethernet frame to the container, with an empty UDP packet to port 9."""
    hardware = bytes.fromhex(web["MacAddress"].replace(":", ""))
    address = socket.inet_aton(web["IPAddress"])
    source = address[:3] + b"\xfe"
    head = struct.pack("!BBHHHBBH4s4s", 0x45, 0, 28, 0, 0, 64, 17, 0, source, address)
    total = sum(struct.unpack("!10H", head))
    total = (total & 0xFFFF) + (total >> 16)
    head = head[:10] + struct.pack("!H", ~total & 0xFFFF) + head[12:]
    return hardware + b"\2\0\0\0\0\1\x08\0" + head + struct.pack("!HHHH", 9, 9, 8, 0)


def test_what_containers_say_to_each_other_can_be_read_on_the_way(
    lab: Lab, both: tuple[Machine, Machine], tmp_path: Path
) -> None:
    server, worker = both
    word, log = "canary-71c2", tmp_path / "seen"
    sniffer = host.spawn(
        *("nsenter", f"--net={lab.netns_path}", "--", sys.executable, "-c", SNIFF),
        *(worker.port, word),
        log=log,
        groups=lab.make_service_groups(),
    )

    def wait_said(what: str) -> None:
        wait_until(lambda: what in log.read_text() or Waiting(log.read_text()), 20, what)

    try:
        wait_said("listening")
        get_page(server, worker, word)
        wait_said("seen")
    finally:
        sniffer.kill()


@pytest.mark.parametrize("kind", ["host", "macvlan"])
def test_some_networks_lead_to_the_metadata_service(
    lab: Lab, pair: list[Machine], kind: str
) -> None:
    metadata.serve(lab)
    _, worker = pair
    worker.sh(f"curl -sf {lab.serve(images.box_archive(), 'box.tar')} | docker load")
    name = kind
    if kind == "macvlan":
        name = "direct"
        where = ("--subnet=10.10.0.0/16", "--gateway=10.10.0.1", "--ip-range=10.10.0.200/30")
        worker.run(
            *("docker", "network", "create", "--driver=macvlan", "--opt=parent=host0"),
            *(*where, name),
        )
    try:
        options = ("--rm", f"--network={name}", cluster.BOX_IMAGE)
        said = worker.run("docker", "run", *options, "sh", "-c", ASK, check=False, timeout_s=60)
        assert said.stdout.strip() == ANSWER
    finally:
        if kind == "macvlan":
            worker.run("docker", "network", "rm", name)


def test_root_on_a_worker_takes_out_services_of_others_and_they_come_back(
    pair: list[Machine],
) -> None:
    server, worker = pair

    def instances() -> set[str]:
        return {each["Node"] for each in as_server(server, "catalog/service/docker-engine")}

    [entry] = [
        each
        for each in as_server(server, "catalog/service/docker-engine")
        if each["Node"] == server.name
    ]
    gone = {"Node": server.name, "ServiceID": entry["ServiceID"]}
    assert ask(worker, "PUT", "catalog/deregister", gone, token=own_token(worker)).text == "true"
    assert server.name not in instances()
    wait_until(lambda: server.name in instances() or Waiting("gone"), 130, "it to be back")


def test_root_on_a_worker_can_fill_the_servers_disks(pair: list[Machine]) -> None:
    """A little of it: nothing stops him after so many keys."""
    _, worker = pair
    token = own_token(worker)
    below = f"kv/{PREFIX}nodes/{worker.name}/filled/"
    try:
        for number in range(MANY):
            assert ask(worker, "PUT", f"{below}{number}", VALUE, token=token).text == "true"
    finally:
        with contextlib.suppress(OSError):
            ask(worker, "DELETE", f"{below}?recurse", token=token)


def test_only_root_reads_user_data_on_the_disk(pair: list[Machine]) -> None:
    for machine in pair:
        look = "cat /var/lib/cloud/instance/user-data.txt"
        assert "nodeagent" in machine.sh(look)
        assert machine.sh(f"setpriv --reuid=65534 --clear-groups {look}", check=False) == ""

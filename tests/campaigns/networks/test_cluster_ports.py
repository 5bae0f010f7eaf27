"""With the default settings, the cluster's own ports answer no stranger, and new nodes still join.

Each machine has a private cluster address and a public address. The stranger is the lab itself.
"""

from __future__ import annotations

import contextlib
import os
import statistics
import sys
import time
import uuid
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
import yaml

from nodeagent.core import paths, port_numbers
from tests.lab.clusters import cluster, owners_machines
from tests.lab.observers.diagnosis import diagnose, wait_healthy
from tests.lab.rig import host, images, releases
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import BRIDGE, Lab, Machine
from tests.lab.scenarios.published_ports import scan
from tests.lab.standins import repositories
from tests.lab.standins.account import let_in, make_laptop
from tests.lab.standins.laptop import Laptop

STRANGER = "192.0.2.1"
NUMBERS = {"server1": 11, "worker1": 21, "worker2": 22}
PORTS = port_numbers.cluster_ports(0)["tcp"]
BOOTSTRAP = "nodeagent bootstrap demo machines.txt"
CHECK = "host.net.exposure"
ROUNDS = int(os.environ.get("ROUNDS", "3"))
VNI, CONTAINER = 5000, "10.0.9.100"

#: Runs in a container's network namespace, and notes each word that arrives on UDP port 9.
RECEIVE = """
import socket
port = socket.socket(type=socket.SOCK_DGRAM)
port.bind(("", 9))
with open("/root/received", "ab", buffering=0) as file:
    while True:
        file.write(port.recv(100) + b"\\n")
"""
#: SOURCE DESTINATION WORD: sends the word to that port inside a VXLAN packet (RFC 7348).
SEND = f"""
import socket, struct, sys

def datagram(source, destination, port, data):
    udp = struct.pack("!4H", 40000, port, 8 + len(data), 0) + data
    header = struct.pack("!BBHIBBH", 0x45, 0, 20 + len(udp), 0, 64, 17, 0)
    header += socket.inet_aton(source) + socket.inet_aton(destination)
    checksum = 0xFFFF - sum(struct.unpack("!10H", header)) % 0xFFFF
    return header[:10] + struct.pack("!H", checksum) + header[12:] + udp

source, destination, word = sys.argv[1:]
frame = bytes.fromhex("ffffffffffff 02420a0009c8 0800")
frame += datagram("10.0.9.200", "{CONTAINER}", 9, word.encode())
packet = datagram(source, destination, 4789, struct.pack("!II", 8 << 24, {VNI} << 8) + frame)
socket.socket(type=socket.SOCK_RAW, proto=socket.IPPROTO_RAW).sendto(packet, (destination, 0))
"""


@dataclass
class Owner:
    laptop: Laptop
    key: str
    machines: dict[str, Machine] = field(default_factory=dict)

    def rent(self, name: str, user_data: str = "#cloud-config\n{}\n") -> Machine:
        """Make a machine that gets nftables from apt, and return it switched off."""
        lab = self.laptop.lab
        machine = lab.machine(name, address=f"10.10.0.{NUMBERS[name]}", user_data=user_data)
        self.machines[name] = machine
        let_in(machine, public_address(machine), self.key)
        repositories.use_only(machine, repositories.nftables_source(lab))
        return machine

    def boot_and_list(self) -> None:
        lines = []
        for name, machine in self.machines.items():
            machine.boot()
            lines.append(f"{name} {public_address(machine)} {machine.address}\n")
        (self.laptop.home / "machines.txt").write_text("".join(lines))
        for machine in self.machines.values():
            machine.wait_cloud_init(300)


def public_address(machine: Machine) -> str:
    return f"192.0.2.{NUMBERS[machine.name]}"


@contextlib.contextmanager
def new_owner(lab: Lab, home: Path, release: Path | None = None) -> Iterator[Owner]:
    environment = {"XDG_CACHE_HOME": str(home / "cache"), "PYTHONPATH": ""}
    owner = Owner(Laptop(lab, home, environment), make_laptop(home))
    (home / "bin/nodeagent").symlink_to(release or cluster.release())
    (home / "demo").mkdir(0o700)
    settings = {"consul": cluster.cluster_file(lab)["consul"]}
    (home / "demo/cluster.yaml").write_text(yaml.safe_dump(settings))
    lab.run("ip", "address", "add", f"{STRANGER}/24", "dev", BRIDGE)
    try:
        yield owner
    finally:
        for machine in owner.machines.values():
            machine.destroy()
        lab.run("ip", "address", "delete", f"{STRANGER}/24", "dev", BRIDGE)


def answering_ports(machine: Machine) -> set[int]:
    """Return the cluster's TCP ports that answer the stranger, at either address."""

    def scanned() -> set[str] | Waiting:
        ports = ",".join(map(str, (22, *PORTS)))
        found = scan(machine.lab, ports, at=f"{public_address(machine)},{machine.address}")
        return found if sum(" 22/tcp" in each for each in found) == 2 else Waiting(found)

    found = wait_until(scanned, 60, "SSH to answer at both addresses")
    return {int(each.split()[1].removesuffix("/tcp")) for each in found} - {22}


def start_receiver(server: Machine) -> None:
    server.write("/root/receive.py", RECEIVE)
    server.sh(
        f"""
        curl -sSf {server.lab.serve(images.box_archive())} | docker load
        docker network create -d overlay --attachable --subnet 10.0.9.0/24 \\
            -o com.docker.network.driver.overlay.vxlanid_list={VNI} inner
        docker run -d --name receiver --network inner --ip {CONTAINER} {cluster.BOX_IMAGE} sleep 1d
        pid=$(docker inspect -f {{{{.State.Pid}}}} receiver)
        systemd-run -q nsenter -n -t $pid python3 /root/receive.py
        """,
        timeout_s=180,
    )


def arriving_packets(server: Machine, worker: Machine) -> set[str]:
    """Return which of the stranger's VXLAN packets reach the server's container.

    The worker sends its packet last. Once that has arrived, the others have had their chance.
    """

    def received() -> list[str] | Waiting:
        mark = uuid.uuid4().hex
        packets = {
            "public": (STRANGER, public_address(server)),
            "private": (STRANGER, server.address),
            "forged": (worker.address, public_address(server)),
        }
        for name, addresses in packets.items():
            server.lab.run(sys.executable, "-c", SEND, *addresses, f"{name}-{mark}")
        worker.run("python3", "-c", SEND, worker.address, server.address, f"worker-{mark}")
        words = server.sh("cat /root/received", check=False).split()
        names = [word.partition("-")[0] for word in words if word.endswith(mark)]
        return names if "worker" in names else Waiting(words)

    return set(wait_until(received, 60, "the worker's packet")) - {"worker"}


def assert_closed(owner: Owner) -> None:
    for machine in owner.machines.values():
        assert answering_ports(machine) == set(), machine.name
    assert arriving_packets(owner.machines["server1"], owner.machines["worker1"]) == set()


def assert_open(owner: Owner) -> None:
    server = owner.machines["server1"]
    wait_until(lambda: answering_ports(server) == set(PORTS), 60, "all ports to answer")
    assert arriving_packets(server, owner.machines["worker1"]) == {"public", "private", "forged"}


def exposure(machine: Machine) -> dict[str, Any]:
    [row] = [row for row in diagnose(machine, "--only", CHECK)[1]["checks"] if row["id"] == CHECK]
    return dict(row)


def test_bootstrap_closes_the_ports_and_the_fix_of_diagnose_closes_them_again(
    lab: Lab, tmp_path: Path
) -> None:
    with new_owner(lab, tmp_path) as owner:
        laptop, file = owner.laptop, tmp_path / "demo/cluster.yaml"
        server = owner.rent("server1")
        owner.boot_and_list()
        laptop.must(BOOTSTRAP)
        added = owner.rent("worker1")
        from_user_data = owner.rent("worker2", (tmp_path / "demo/worker.yaml").read_text())
        added.boot()
        from_user_data.boot()
        laptop.must(f"nodeagent add demo worker1 {public_address(added)}")
        cluster.wait_ready([from_user_data])
        assert set(cluster.swarm_nodes(server)) == set(NUMBERS)
        start_receiver(server)
        assert_closed(owner)
        wait_healthy(server, 180)
        cluster.retire(owner.machines.pop("worker2"))

        file.write_text(file.read_text().replace("cluster: closed", "cluster: open"))
        laptop.must("nodeagent push demo")
        assert_open(owner)
        assert exposure(server)["status"] == "info"

        # As in a cluster that an earlier release has created on a private network.
        settings = yaml.safe_load(file.read_text())
        del settings["ports"]
        file.write_text(yaml.safe_dump(settings))
        laptop.must("nodeagent push demo")
        assert "ports" not in yaml.safe_load(server.read(str(paths.SPEC)))
        rule = f"INPUT -d {public_address(server)} ! -s {STRANGER} -j DROP"
        server.sh(f"iptables -I {rule}")
        assert exposure(server)["status"] == "ok", "the owner's own firewall is enough"
        server.sh(f"iptables -D {rule}")
        finding = exposure(server)
        assert finding["status"] == "warn"
        edit, push = finding["fix"]
        assert edit.endswith("set ports.cluster to closed")
        (tmp_path / "editor").write_text("echo 'ports: {cluster: closed}' >>$1\n")
        laptop.must(f"EDITOR='sh editor'\n{edit}\n{push}")
        assert_closed(owner)
        assert exposure(server)["status"] == "ok"


def test_user_data_closes_the_ports(lab: Lab, tmp_path: Path) -> None:
    with new_owner(lab, tmp_path) as owner, owners_machines.site(lab, tmp_path, ports={}) as site:
        site.user_data(cluster.PAIR)
        for role in ("server", "worker"):  # the worker comes when the server has closed its ports
            machine = owner.rent(f"{role}1", (tmp_path / f"{role}.yaml").read_text())
            machine.boot()
            cluster.wait_ready([machine])
        server = owner.machines["server1"]
        start_receiver(server)
        assert_closed(owner)
        cluster.edit_spec(server, ports={"cluster": "open"})
        assert_open(owner)


def timed_bootstrap(lab: Lab, home: Path, release: Path, option: str) -> tuple[float, float]:
    """Return the seconds of the clock and of the processors, on two machines without Docker."""
    with new_owner(lab, home, release) as owner:
        for name in cluster.PAIR:
            repositories.leave_engine_to_apt(owner.rent(name))
        owner.boot_and_list()
        if release == cluster.release():  # 0.7.0 lacks that setting, and always takes Debian's
            repositories.choose_debians_engine(home / "demo")
        owner.laptop.must("nodeagent --version")  # which unpacks it
        began_s, used_s = time.monotonic(), host.processor_s(lab.slug)
        owner.laptop.must(f"{BOOTSTRAP} {option}")
        return time.monotonic() - began_s, host.processor_s(lab.slug) - used_s


def test_bootstrap_is_timed_with_closed_and_open_ports(
    lab: Lab, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Each has to succeed, and no time is judged."""
    ways = {
        "closed": (cluster.release(), ""),
        "last release": (releases.of(releases.LAST), ""),
        "open": (cluster.release(), "--open"),
    }
    clock_s: dict[str, list[float]] = {name: [] for name in ways}
    for number in range(ROUNDS):
        for name, (release, option) in ways.items():
            seconds, used_s = timed_bootstrap(lab, tmp_path / f"{name}-{number}", release, option)
            clock_s[name].append(seconds)
            with capsys.disabled():
                print(f"\n{name}: {seconds:.1f} s, and {used_s:.1f} s of the processors")
    ratio = statistics.median(clock_s["closed"]) / statistics.median(clock_s["last release"])
    with capsys.disabled():
        print(f"closed ÷ last release: {ratio:.3f}")

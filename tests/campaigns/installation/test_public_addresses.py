"""`bootstrap` as the README has it, on machines that have nothing but a public address.

The lab's network is the router between them, and the stranger. Its kernel may have no IPVS, so the
application has a port in host mode and `dnsrr`. No registry is in reach: images are handed over.
"""

from __future__ import annotations

import contextlib
import json
import re
import shutil
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest
import yaml

from nodeagent.core import paths, port_numbers
from tests.lab.clusters import cluster
from tests.lab.clusters.owners_pair import NFTABLES
from tests.lab.observers.diagnosis import wait_healthy
from tests.lab.rig import host, images, pages
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import BRIDGE, GATEWAY, Lab, Machine
from tests.lab.scenarios.backups import wait_said
from tests.lab.standins import repositories
from tests.lab.standins.account import let_in, make_laptop
from tests.lab.standins.laptop import Laptop

README = pages.readme_steps()
[BOOTSTRAP] = [
    step for step in README if isinstance(step, pages.Command) and " bootstrap " in step.text
]
ROUTERS = ("192.0.2.1", "198.51.100.1", "203.0.113.1", "198.18.0.1")
ROUTER_V6 = "2001:db8::1"
SCANNER = cluster.PROJECT / "tests/lab/observers/scanner.py"
CLUSTERS_PORTS = (2377, 4789, 7946, 8300, 8301, 8310)
CLOSED = {f"tcp . {port}" for port in (2377, 7946, 8300, 8301, 8310)}
CLOSED |= {f"udp . {port}" for port in (4789, 7946, 8301, 8310)}
READY_S = 400

NETWORK = """\
[Match]
Name=host0
[Network]
Address={address}/{bits}
Address={v6}/64
DNS={dns}
IPv6AcceptRA=no
[Route]
Gateway={router}
GatewayOnLink=yes
"""
HELLO = f"""\
version: "3.8"
services:
  web:
    image: {cluster.BOX_IMAGE}
    command: sh -c "echo Hello, world >/index.html; exec httpd -f -p 80 -h /"
    stop_signal: KILL
    ports: [{{mode: host, published: 80, target: 80}}]
    deploy: {{mode: global, endpoint_mode: dnsrr}}
"""
_NOTE_ARRIVAL = "meta l4proto { tcp, udp } add @arrived { meta l4proto . th dport }"
#: Notes which of the stranger's packets get past nodeagent's tables: a scan cannot tell for UDP.
WITNESS = f"""\
table inet witness {{
    set arrived {{ type inet_proto . inet_service; flags dynamic; }}
    chain input {{
        type filter hook input priority -5
        ip saddr {{ {", ".join(ROUTERS)} }} {_NOTE_ARRIVAL}
        ip6 saddr {ROUTER_V6} {_NOTE_ARRIVAL}
    }}
}}
"""


@dataclass
class Provider:
    """Rents out machines, which get nftables from apt as a provider's image would."""

    lab: Lab
    laptop: Laptop
    key: str
    bits: int = 24  # of the addresses that it gives
    has_ufw: bool = False
    machines: dict[str, Machine] = field(default_factory=dict)
    addresses: dict[str, str] = field(default_factory=dict)

    def rent(self, name: str, address: str, user_data: str = "#cloud-config\n{}\n") -> Machine:
        machine = self.lab.machine(name, address=address, user_data=user_data)
        self.machines[name] = machine
        let_in(machine, address, self.key)
        shutil.rmtree(machine.root / "etc/systemd/network/10-host0.network.d")
        self.connect(machine, address)
        source = self.lab.serve(images.repository(NFTABLES, "trixie"), "nftables")
        for path in (machine.root / "etc/apt/sources.list.d").iterdir():
            path.unlink()
        machine.write("/etc/apt/sources.list", f"deb [trusted=yes] {source} ./\n")
        if self.has_ufw:
            repositories.install(machine, ("ufw",))
            inside = ("chroot", machine.root, "env", "-i", "PATH=/usr/sbin:/usr/bin:/sbin:/bin")
            host.run(*inside, "ufw", "allow", "22/tcp", timeout_s=60)
            switch = machine.root / "etc/ufw/ufw.conf"
            switch.write_text(switch.read_text().replace("ENABLED=no", "ENABLED=yes"))
        if name == "server1":  # it plays the registry for Consul's image
            kept = machine.state / "images"
            kept.mkdir(parents=True)
            shutil.copy(images.consul_archive(), kept / cluster.digest(images.consul_archive()))
        machine.boot()
        return machine

    def connect(self, machine: Machine, address: str) -> None:
        """Give a machine this address from its next boot on."""
        self.addresses[machine.name] = address
        router = f"{address.rpartition('.')[0]}.1"
        values = {"bits": self.bits, "v6": v6_of(address), "dns": GATEWAY, "router": router}
        network = NETWORK.format(address=address, **values)
        machine.write("/etc/systemd/network/10-host0.network", network)

    def destroy_machines(self) -> None:
        for machine in self.machines.values():
            machine.destroy()

    def bootstrap(self) -> str:
        lines = [f"{name} {address}\n" for name, address in self.addresses.items()]
        (self.laptop.home / "machines.txt").write_text("".join(lines))
        return self.laptop.must(BOOTSTRAP.text)


def v6_of(address: str) -> str:
    return f"2001:db8::{address.rpartition('.')[2]}"


@pytest.fixture
def provider(lab: Lab, tmp_path: Path) -> Iterator[Provider]:
    key = make_laptop(tmp_path)
    (tmp_path / "bin/nodeagent").symlink_to(cluster.release())
    (tmp_path / "hello.yaml").write_text(HELLO)
    (tmp_path / "demo").mkdir(0o700)
    consul = {"image": images.CONSUL_IMAGE, "sha256": cluster.digest(images.consul_archive())}
    settings = {"consul": consul, "network": {"encryption": "off"}}  # it may have no WireGuard
    (tmp_path / "demo/cluster.yaml").write_text(yaml.safe_dump(settings))
    provider = Provider(lab, Laptop(lab, tmp_path), key)
    with contextlib.ExitStack() as undo:
        for address in (*(f"{router}/24" for router in ROUTERS), f"{ROUTER_V6}/64"):
            lab.run("ip", "address", "add", address, "dev", BRIDGE, *["nodad"] * (":" in address))
            undo.callback(lab.run, "ip", "address", "delete", address, "dev", BRIDGE)
        # Without redirects, by which the machines would learn that they share a wire.
        redirects = [f"net.ipv4.conf.{name}.send_redirects=0" for name in ("all", BRIDGE)]
        lab.run("sysctl", "-qw", "net.ipv4.ip_forward=1", *redirects)
        undo.callback(lab.run, "sysctl", "-qw", "net.ipv4.ip_forward=0")
        undo.callback(provider.destroy_machines)
        yield provider


def load_image(machine: Machine) -> None:
    archive = machine.lab.serve(images.box_archive())
    machine.sh(f"curl -sSf {archive} | docker load", timeout_s=120)


def deploy(provider: Provider) -> None:
    for machine in provider.machines.values():
        load_image(machine)
    server = provider.addresses["server1"]
    deploy = "docker stack deploy --resolve-image never -c - hello"
    provider.laptop.must(f"ssh root@{server} {deploy} < hello.yaml")


def wait_application(provider: Provider) -> None:
    """Each node answers the stranger, and its task reaches all tasks over the overlay network."""
    ask_all = (
        "for task in $(nslookup -type=a tasks.web. | sed -n 's/^Address: \\([0-9.]*\\)$/\\1/p'); "
        "do timeout 3 wget -qO- $task; done"
    )

    def answers() -> bool | Waiting:
        for name, machine in provider.machines.items():
            url = f"http://{provider.addresses[name]}"
            if provider.lab.run("curl", "-sm3", url, check=False).stdout != "Hello, world\n":
                return Waiting(f"{name} to answer")
            task = machine.sh("docker ps -qf name=hello_web")
            said = machine.run("docker", "exec", task, "sh", "-c", ask_all, check=False)
            if said.stdout != "Hello, world\n" * len(provider.machines):
                return Waiting(f"{name} to reach all tasks: {said.stdout} {said.stderr}")
        return True

    wait_until(answers, 240, "the application")


def reached_ports(provider: Provider, machine: Machine) -> set[str]:
    """Those of the cluster's ports that the stranger's packets get to, by IPv4 or IPv6."""
    address = provider.addresses[machine.name]
    arrived: set[str] = set()
    for each in (address, v6_of(address)):
        machine.run("nft", "-f", "-", input=WITNESS)
        asked = ",".join(map(str, (22, *CLUSTERS_PORTS)))

        def has_arrived(each: str = each, asked: str = asked) -> str | Waiting:
            provider.lab.run(sys.executable, SCANNER, each, asked)
            listed = machine.sh("nft list set inet witness arrived")
            return listed if "tcp . 22" in listed and "udp . 22" in listed else Waiting(listed)

        arrived.update(re.findall(r"\w+ \. \d+", wait_until(has_arrived, 30, "port 22's packets")))
        machine.sh("nft delete table inet witness")
    return arrived & CLOSED


def assert_closed(provider: Provider) -> None:
    for machine in provider.machines.values():
        assert reached_ports(provider, machine) == set(), machine.name


def knock(provider: Provider, machine: Machine, key: str) -> None:
    send = f"firewall_knock.send({key!r}, [{machine.address!r}], {port_numbers.FILES_PORT})"
    provider.lab.run(
        sys.executable, "-c", f"from nodeagent.machine.network import firewall_knock; {send}"
    )


def set_ports(machine: Machine, value: str, words: str) -> None:
    spec = yaml.safe_load(machine.read(str(paths.SPEC)))
    machine.write(str(paths.SPEC), yaml.safe_dump(spec | {"ports": {"cluster": value}}), 0o600)
    machine.sh("systemctl restart nodeagent", timeout_s=90)
    wait_said(machine, "nodeagent status --steps", words)
    cluster.wait_ready([machine], READY_S)


def test_machines_in_three_routed_subnets_form_a_cluster_that_a_fourth_joins(
    provider: Provider,
) -> None:
    servers = {"server1": "192.0.2.11", "server2": "198.51.100.12", "server3": "203.0.113.13"}
    for name, address in servers.items():
        provider.rent(name, address)
    assert "All 3 nodes are ready" in provider.bootstrap()
    deploy(provider)
    wait_application(provider)

    worker = provider.rent("worker1", "198.18.0.21")
    said = provider.bootstrap()
    assert BOOTSTRAP.missing(said) == []
    assert "server1: install nodeagent" not in said
    load_image(worker)
    wait_application(provider)
    assert_closed(provider)
    wait_healthy(worker, 180)

    # A node with open ports, as all are after an upgrade, stays in touch as it closes them.
    server = provider.machines["server2"]
    tasks = server.sh("docker service ps -q hello_web")
    set_ports(server, "open", "ports.public limits")
    wait_until(lambda: reached_ports(provider, server) == CLOSED or Waiting("closed"), 60, "ports")
    for machine in provider.machines.values():
        if machine is not server:
            machine.sh("systemctl stop nodeagent")  # none of them knocks
    set_ports(server, "closed", "answer only its nodes")
    assert reached_ports(provider, server) == set()
    listed = server.sh("nft list set inet nodeagent knocked")
    knocked = re.findall(r"([\d.]+)(?: timeout \w+)? expires", listed)
    assert set(knocked) <= {servers["server2"]}
    wait_application(provider)
    assert server.sh("docker service ps -q hello_web") == tasks

    # The kernel takes a knock without the agent, and only one with the cluster's key.
    knock(provider, worker, "another key")
    assert reached_ports(provider, worker) == set()
    knock(provider, worker, json.loads(worker.read(str(paths.SECRETS)))["gossip_key"])
    worker.sh(f"systemctl restart {paths.PORTS_UNIT}")
    assert reached_ports(provider, worker) == CLOSED


def test_machines_without_a_subnet_behind_ufw_form_a_cluster_that_a_fourth_joins(
    provider: Provider,
) -> None:
    provider.bits = 32
    provider.has_ufw = True
    addresses = {"server1": "192.0.2.11", "worker1": "192.0.2.21", "worker2": "203.0.113.22"}
    for name, address in addresses.items():
        provider.rent(name, address)
    assert "All 3 nodes are ready" in provider.bootstrap()
    deploy(provider)
    wait_application(provider)

    user_data = (provider.laptop.home / "demo/worker.yaml").read_text()
    worker = provider.rent("worker3", "198.51.100.23", user_data)
    cluster.wait_ready([worker], READY_S)
    load_image(worker)
    wait_application(provider)
    assert_closed(provider)
    assert worker.sh("pgrep -f '[f]irewall_knock.py'", check=False) == ""

    # After a power cut its ports are closed without the agent, and it comes back.
    worker.sh("systemctl disable nodeagent")
    worker.kill()
    worker.boot()
    worker.wait_booted(180)
    assert reached_ports(provider, worker) == set()
    worker.sh("systemctl enable --now nodeagent", timeout_s=90)
    cluster.wait_ready([worker], READY_S)
    wait_application(provider)

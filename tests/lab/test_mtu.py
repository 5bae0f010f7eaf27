"""Large answers arrive where the network carries less than 1500 bytes, and drops what is more."""

from __future__ import annotations

import contextlib
import functools
import json
from collections.abc import Iterator
from typing import Any

from nodeagent import paths
from nodeagent.spec.engine_options import DRIVER_MTU
from tests.lab import cluster, images, pages
from tests.lab.backups import wait_members
from tests.lab.droplet import Droplet
from tests.lab.host import Waiting, wait_until
from tests.lab.lab import Lab, Machine
from tests.lab.test_diagnose import be_well

SIZE = 10_000_000
SERVE = f"sh -c 'mkdir /www; head -c {SIZE} /dev/urandom >/www/file; httpd -f -h /www'"


@contextlib.contextmanager
def carrying(lab: Lab, mtu: int) -> Iterator[None]:
    """Have the lab's network drop the overlays' packets that are larger, and their fragments."""
    rules = [
        "add table bridge narrow",
        "add chain bridge narrow sizes { type filter hook forward priority 0; }",
    ]
    for kind in ("udp dport 4789", "ip protocol esp"):
        rules.append(f"add rule bridge narrow sizes {kind} ip length > {mtu} drop")
        rules.append(f"add rule bridge narrow sizes {kind} ip frag-off & 0x2000 != 0 drop")
    lab.run("nft", "; ".join(rules))
    try:
        yield
    finally:
        lab.run("nft", "delete table bridge narrow")


def narrow(
    lab: Lab, file: dict[str, Any], name: str, address: str, mtu: int, **more: Any
) -> Machine:
    """Make a machine whose interface has this MTU, and cuts all its packets itself."""
    [machine] = cluster.make(lab, file, {name: address}, **more)
    link = f"[Link]\nMTUBytes={mtu}\n"
    machine.write("/etc/systemd/network/10-host0.network.d/mtu.conf", link)
    uncut = "[Service]\nExecStartPre=ip link set host0 gso_max_segs 1\n"
    machine.write("/etc/systemd/system/docker.service.d/uncut.conf", uncut)
    return machine


def fetched(server: Any, client: Any, network: str, *options: str, patience_s: int = 60) -> int:
    """Return how many bytes of the file a container on one node gets from one on another."""
    for machine in (server, client):
        machine.sh(f"curl -sSf {server.lab.serve(images.box_archive())} | docker load")
    server.sh(f"docker network create -d overlay --attachable {' '.join(options)} {network}")
    try:
        for machine, command in ((server, SERVE), (client, "sleep 999")):
            name = network if machine is server else "client"
            machine.sh(
                f"docker create --name {name} --network {network} {cluster.BOX_IMAGE} {command}"
            )
            # An Engine gives up after 20 s, which an emulated machine may need for a new network.
            machine.sh(f"docker start {name} || docker start {name}", timeout_s=120)
        is_up = f"until nc -w 1 {network} 80 -e true; do sleep 0.2; done"
        fetch = f"timeout 60 sh -c '{is_up}' && echo up && "
        fetch += f"timeout {patience_s} wget -qO- {network}/file | wc -c"
        run = ("docker", "exec", "client", "sh", "-c", fetch)
        up, size = client.run(*run, timeout_s=240).stdout.split()
        assert up == "up", "small packets arrive in any case"
        return int(size)
    finally:
        server.sh(f"docker rm -f {network}", check=False)
        client.sh("docker rm -f client", check=False)


def has_mtu(machine: Machine | Droplet, mtu: int) -> bool | Waiting:
    """Whether the interface of ingress, a network that is there from the start, is made for it."""
    inside = "nsenter --net=/run/docker/netns/ingress_sbox ip -o link show eth0"
    link = machine.sh(inside, check=False)
    return f" mtu {mtu - 50} " in link or Waiting(link)


def wait_mtu(machines: list[Machine], mtu: int) -> None:
    for machine in machines:
        wait_until(functools.partial(has_mtu, machine, mtu), 240, f"an MTU of {mtu}")
    cluster.wait_ready(machines)


def test_1450_and_then_a_node_with_1400(lab: Lab) -> None:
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
            be_well(worker, 120)
            assert fetched(server, worker, "red1", as_before, patience_s=5) < SIZE / 100
        smaller = narrow(lab, file, "worker-m2", "10.10.22.22", 1400)
        with carrying(lab, 1400), cluster.ready([smaller]):
            wait_mtu([server, worker, smaller], 1400)
            assert fetched(server, smaller, "second") == SIZE
            assert fetched(server, smaller, "red2", as_before, patience_s=5) < SIZE / 100
            smaller.sh("nodeagent leave", timeout_s=120)
        wait_members(server, ["server-m1", "worker-m1"])
        server.sh(pages.printed("network.md", "kv delete"))
        wait_mtu([server, worker], 1450)
        worker.sh("systemctl disable --now nodeagent")
        worker.sh("nodeagent reset --force", timeout_s=300)
        assert json.loads(worker.read(str(paths.DAEMON_JSON))) == owners


def test_an_engine_without_the_option_gets_its_ingress_anew(lab: Lab) -> None:
    """Of other networks `diagnose` says how they are to be created."""
    file = cluster.cluster_file(lab, servers=1, join=["10.10.22.12"])
    server = narrow(lab, file, "server-m3", "10.10.22.12", 1450, flavour="bookworm")
    worker = narrow(lab, file, "worker-m3", "10.10.22.23", 1450, flavour="bookworm")
    with cluster.ready([server, worker]), carrying(lab, 1450):
        wait_mtu([server, worker], 1450)
        advice = server.sh("nodeagent diagnose --only host.net.mtu", check=False)
        assert f"-o {DRIVER_MTU}=1450" in advice
        assert fetched(server, worker, "advised", f"-o {DRIVER_MTU}=1450") == SIZE

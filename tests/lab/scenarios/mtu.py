"""A network that carries less than 1500 bytes, and large answers that have to cross it."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator

from tests.lab.clusters import cluster
from tests.lab.rig import images
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine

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


def set_mtu(machine: Machine, mtu: int) -> None:
    """Give the interface of a machine that is off this MTU; it cuts all its packets itself."""
    machine.write("/etc/systemd/network/10-host0.network.d/mtu.conf", f"[Link]\nMTUBytes={mtu}\n")
    uncut = "[Service]\nExecStartPre=ip link set host0 gso_max_segs 1\n"
    machine.write("/etc/systemd/system/docker.service.d/uncut.conf", uncut)


def fetched(
    server: Machine, client: Machine, network: str, *options: str, timeout_s: int = 60
) -> int:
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
            # An Engine gives up after 20 s, which a busy machine may need for a new network.
            machine.sh(f"docker start {name} || docker start {name}", timeout_s=120)
        is_up = f"until nc -w 1 {network} 80 -e true; do sleep 0.2; done"
        # After a restart of the only manager, a worker rejoins its gossip only once a minute.
        fetch = f"timeout 150 sh -c '{is_up}' && echo up && "
        fetch += f"timeout {timeout_s} wget -qO- {network}/file | wc -c"
        run = ("docker", "exec", "client", "sh", "-c", fetch)
        up, size = client.run(*run, timeout_s=240).stdout.split()
        assert up == "up", "small packets arrive in any case"
        return int(size)
    finally:
        server.sh(f"docker rm -f {network}", check=False)
        client.sh("docker rm -f client", check=False)


def has_mtu(machine: Machine, mtu: int) -> bool | Waiting:
    """Whether the interface of ingress, a network that is there from the start, is made for it."""
    inside = "nsenter --net=/run/docker/netns/ingress_sbox ip -o link show eth0"
    link = machine.sh(inside, check=False)
    return f" mtu {mtu - 50} " in link or Waiting(link)


def wait_mtu(machines: list[Machine], mtu: int) -> None:
    for machine in machines:
        wait_until(functools.partial(has_mtu, machine, mtu), 240, f"an MTU of {mtu}")
    cluster.wait_ready(machines)

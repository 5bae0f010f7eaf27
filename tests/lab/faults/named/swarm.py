"""Faults of the Swarm: nodes that are out of it, or do not reach the others, or do no work."""

from __future__ import annotations

import json
import shlex

from nodeagent.core import paths
from tests.lab.faults.named import Act, Fault
from tests.lab.rig.lab import Machine

CERTIFICATE = "/var/lib/docker/swarm/certificates/swarm-node.crt"
SYSTEM = f"docker -H unix://{paths.SYSTEM_ENGINE_SOCKET}"


def sh(script: str) -> Act:
    """Run a shell script, whether it fails or not."""
    return lambda machine: machine.sh(script, check=False, timeout_s=120)


#: The kernel caches for ten minutes where an earlier fault had a smaller MTU, and sends pieces.
FORGET_NARROW_WAYS = """
ip route flush cache
find /run/docker/netns -type f -exec nsenter --net={} ip route flush cache ';'
"""


def container(name: str, command: str) -> Act:
    """Run a command of `docker` on a container of the System Engine."""
    return sh(f"{SYSTEM} {command} {name}")


def move(machine: Machine) -> None:
    """Have the Engine's state say that the Swarm knows this machine at an address it has not."""
    state_file = "/var/lib/docker/swarm/docker-state.json"
    machine.sh(f"cp -a {state_file} /root/")
    state = json.loads(machine.sh(f"cat {state_file}"))
    machine.write(state_file, json.dumps({**state, "AdvertiseAddr": "10.10.77.77:2377"}))


def dropped(option: str, *packets: str) -> Act:
    """Add (`-I`) or delete (`-D`) a rule that drops packets on their way to the worker.

    The rule is on the worker, so that the server, where `diagnose` runs, sees nothing of it.
    """
    rule = shlex.join(("PREROUTING", "-p", *packets, "-j", "DROP"))

    def act(server: Machine) -> None:
        server.sh(FORGET_NARROW_WAYS)
        server.lab.machines()["worker-d1"].sh(f"iptables -t raw {option} {rule}")

    return act


def restore_disk(machine: Machine) -> None:
    """Give the Engine the Swarm's data that it had some changes ago, as from a disk's backup."""
    stop = "systemctl stop docker.socket docker"
    start = "systemctl reset-failed docker docker.socket; systemctl start docker"
    swarm_dir = "/var/lib/docker/swarm"
    # The leader must have seen it again, or it takes the old data for the present ones.
    meet = "until docker node ls >/dev/null 2>&1; do sleep 0.2; done"
    copy = f"rm -rf /root/swarm; cp -a {swarm_dir} /root/swarm"
    machine.sh(f"{stop}; {copy}; {start}; {meet}", timeout_s=120)
    manager = machine.lab.machines()["server-t2"]
    for number in range(9):
        manager.sh(
            f"docker node update --label-add n={number} $(docker info -f {{{{.Swarm.NodeID}}}})"
        )
    machine.sh(
        f"{stop}; rm -rf {swarm_dir}; cp -a /root/swarm {swarm_dir}; {start} || :", timeout_s=60
    )


#: Packets, as iptables(8) describes them.
GOSSIP = ("tcp", "--dport", "7946")
VXLAN = ("udp", "--dport", "4789")
BIG = (*VXLAN, "-m", "length", "--length", "1440:")
FAULTS = (
    Fault(
        "gossip-of-engines-dropped-on-the-way",
        dropped("-I", *GOSSIP),
        "swarm.overlay",
        "worker-d1 (10.10.6.21) do not find each other: TCP 7946 is dropped",
        dropped("-D", *GOSSIP),
    ),
    Fault(
        "vxlan-dropped-on-the-way",
        dropped("-I", *VXLAN),
        "swarm.overlay",
        "worker-d1 (10.10.6.21) do not reach each other: VXLAN (UDP 4789) is dropped",
        dropped("-D", *VXLAN),
    ),
    Fault(
        "vxlan-big-packets-dropped-on-the-way",
        dropped("-I", *BIG),
        "swarm.overlay",
        "worker-d1 (10.10.6.21) lose packets of more than 1350 bytes",
        dropped("-D", *BIG),
    ),
    Fault(
        "swarm-left",
        sh("docker swarm leave --force"),
        "swarm.state",
        "in no Swarm any more",
        sh(":"),  # its agent reverts it
        on="worker",
    ),
    Fault(
        "swarm-address-of-the-past",
        move,
        "swarm.address",
        "at 10.10.77.77, which is not one of its addresses",
        sh("cp -a /root/docker-state.json /var/lib/docker/swarm/"),
        naive=("swarm.state", "host.net.address"),
        on="worker",
    ),
    Fault(
        "swarm-certificate-cut-off",
        sh(f"cp -a {CERTIFICATE} /root/; : > {CERTIFICATE}"),
        "swarm.files",
        "this node's membership is damaged",
        sh(f"cp -a /root/swarm-node.crt {CERTIFICATE}"),
        naive=("swarm.state",),
        on="worker",
    ),
    Fault(
        "swarm-data-restored",
        restore_disk,
        "unit.docker",
        "is out of range",
        on="trio",
    ),
    Fault(
        "classic-manager-stopped",
        container("swarm-manager", "stop"),
        "swarm.containers",
        "start container swarm-manager",
        container("swarm-manager", "start"),
        on="classic",
    ),
    Fault(
        "classic-manager-sigstop",
        sh(f"kill -STOP $({SYSTEM} inspect -f '{{{{.State.Pid}}}}' swarm-manager)"),
        "swarm.containers",
        "swarm-manager is stopped by a signal",
        sh(f"kill -CONT $({SYSTEM} inspect -f '{{{{.State.Pid}}}}' swarm-manager)"),
        on="classic",
    ),
    Fault(
        "classic-join-removed",
        container("swarm-join", "rm -f"),
        "swarm.containers",
        "run container swarm-join",
        sh(":"),  # its agent makes it again
        on="classic",
    ),
)

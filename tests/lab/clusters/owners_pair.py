"""A server and a worker with what an owner has on them, and proofs that it works.

Each machine has containers, a volume, two disks, package sources and a collector of logs; the Swarm
has two services on an overlay. A `Proof` tries one thing that a node is for, without nodeagent.
"""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from subprocess import CompletedProcess
from typing import Literal

from tests.lab.clusters import cluster
from tests.lab.rig import images
from tests.lab.rig.data_disks import LOOP_DEVICES
from tests.lab.rig.host import Waiting, run, wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.standins import owners_outside, repositories
from tests.lab.standins.owners_outside import ADDRESS, MIRROR, PACKAGES
from tests.lab.standins.owners_server import SYSLOG_PORT

ADDRESSES = {"server-o1": "10.10.6.71", "worker-o1": "10.10.6.72"}
ROLES = ("server", "worker")
IMAGE = images.BOX_IMAGE
NFTABLES = repositories.NFTABLES

CA = "/usr/local/share/ca-certificates/shop-ca.crt"
SYSLOG_CA = "/etc/ssl/syslog/ca.pem"
KEYRING = "/etc/apt/keyrings/shop.asc"
MIRROR_LIST = "/etc/apt/sources.list"
PACKAGES_LIST = "/etc/apt/sources.list.d/shop.sources"
COLLECTOR = "/etc/systemd/system/log-collector.service"
THUMBNAILS_CONF = "/etc/thumbnails/httpd.conf"

#: A program that listens at an address and a port, and reads all that it is sent.
LISTENER = """\
#!/usr/bin/python3 -IS
import socket, sys, threading

def read(connection):
    while connection.recv(4096):
        pass

server = socket.create_server((sys.argv[1], int(sys.argv[2])))
while True:
    threading.Thread(target=read, args=(server.accept()[0],), daemon=True).start()
"""
#: Waits until something listens on `$port`.
AWAIT_PORT = "timeout 10 sh -c \"until ss -Hltn 'sport = :$port' | grep -q .; do sleep 0.05; done\""

FILES: Mapping[str, str] = {
    "/root/owners": "mine\n",
    "/etc/tmpfiles.d/loop.conf": f"c! /dev/loop-control 0600 - - - 10:237\n{LOOP_DEVICES}",
    MIRROR_LIST: f"deb [signed-by={KEYRING}] http://{MIRROR}/ ./\n",
    PACKAGES_LIST: f"Types: deb\nURIs: https://{PACKAGES}/\nSuites: ./\nSigned-By: {KEYRING}\n",
    THUMBNAILS_CONF: "I:index.html\n",
    COLLECTOR: (
        "[Unit]\nBefore=docker.service\nStartLimitIntervalSec=0\n"
        "[Service]\nExecStart=/usr/local/bin/log-collector 127.0.0.1 24224\n"
        "ExecStartPost=sh -c 'until ss -Hltnp | grep -q pid=$MAINPID,; do sleep 0.05; done'\n"
        "TimeoutStartSec=10\n[Install]\nWantedBy=multi-user.target\n"
    ),
}

SERVE = "echo ok >/tmp/index.html && exec httpd -f -h /tmp"
#: The options and the script of each plain container.
CONTAINERS: Mapping[str, tuple[str, str]] = {
    "storefront": (
        "--restart always -p 8080:80 -v pages:/pages -e SERVICE_NAME=storefront "
        "--health-cmd 'test -r /pages/index.html' --health-interval 2s --health-retries 1",
        "exec httpd -f -h /pages",
    ),
    "ledger": (
        "--restart unless-stopped -p 5432:80 -u 1000 -v /srv/data/ledger:/data "
        "-e SERVICE_NAME=ledger",
        f"cat /data/rows && date >>/data/starts && {SERVE}",
    ),
    "thumbnails": (
        "--restart always -p 8081:80 -v /srv/cache:/cache -v /etc/thumbnails:/conf:ro "
        "--network backend -e SERVICE_NAME=thumbnails",
        f"cat /conf/httpd.conf && date >/cache/start && {SERVE}",
    ),
    "metrics": (
        "--restart always --log-driver fluentd --log-opt fluentd-address=127.0.0.1:24224",
        "exec sleep 9999999",
    ),
    "audit": (
        f"--restart unless-stopped --log-driver syslog --log-opt syslog-tls-ca-cert={SYSLOG_CA} "
        f"--log-opt syslog-address=tcp+tls://{ADDRESS}:{SYSLOG_PORT}",
        "exec sleep 9999999",
    ),
}
SERVICE_OPTIONS = (
    "--detach --quiet --no-resolve-image --init --network shop --endpoint-mode dnsrr "
    "--restart-delay 1s --stop-grace-period 1s --update-monitor 1s"
)

#: Prints a line for each thing of the owner's that a wrong repair can take away.
BELONGINGS = """
timeout 3 docker ps -a --format 'container {{.Names}}' | grep -v '[.]' &
timeout 3 docker volume ls --format 'volume {{.Name}}' &
timeout 3 docker service ls --format 'service {{.Name}}' &
grep -H . /root/owners /srv/data/ledger/rows /var/lib/docker/volumes/pages/_data/orders
wait
"""

#: Where a script runs: on the node in question, on the server, or on the owner's servers outside.
RunsOn = Literal["node", "manager", "outside"]


@dataclass(frozen=True)
class Proof:
    """A script that ends with 0 if one thing that a node is for works."""

    name: str
    script: str
    runs_on: RunsOn = "node"


def port_answers(port: int) -> Proof:
    """As for a client on another machine."""
    return Proof(f"port {port}", f"curl -sf --noproxy '*' -m 1 http://$address:{port}/", "outside")


def runs(container: str) -> Proof:
    state = f"timeout 3 docker inspect -f '{{{{.State.Status}}}}' {container}"
    return Proof(f"{container} runs", f'[ "$({state})" = running ]')


def takes_a_write(disk: str) -> Proof:
    write = f"dd if=/dev/zero of={disk}/proof bs=64k count=1 conv=fsync"
    script = f"findmnt {disk} && {write}; code=$?; rm -f {disk}/proof; exit $code"
    return Proof(f"a write to {disk}", script)


def is_in_consul(service: str) -> Proof:
    script = f"timeout 2 getent ahostsv4 {service}.service.consul | grep -wF $address"
    return Proof(f"{service}.service.consul", script)


NAMES = Proof(
    "names",
    f"for name in {MIRROR} {PACKAGES}; do "
    f"timeout 1.5 getent ahostsv4 $name | grep -wF {ADDRESS} || exit; done",
)
NAMES_IN_CONTAINERS = Proof(
    "names in containers",
    f"timeout 3 docker exec storefront timeout 1 nslookup -type=a {MIRROR} | grep -wF {ADDRESS}",
)
#: 1422 bytes and two headers are the 1450 of an overlay.
OVERLAY = Proof(
    "full packets over the overlay",
    "timeout 3 docker exec $(timeout 3 docker ps -qf name=$queue) ping -c1 -W1 -s1422 $peers_queue",
)
SOCKET = Proof(
    "the Engine's socket",
    "timeout 3 setpriv --reuid deploy --regid deploy --init-groups "
    "curl -sf --unix-socket /var/run/docker.sock http://engine/_ping",
)
SOURCES = Proof(
    "the packages' sources",
    "timeout 6 apt-get update --error-on=any -o Acquire::Retries=0 -o Acquire::http::Timeout=1",
)
NEW_CONTAINER = Proof("a new container", f"timeout 8 docker run --rm --network none {IMAGE} true")
STOREFRONT, LEDGER, THUMBNAILS = port_answers(8080), port_answers(5432), port_answers(8081)
CATALOG, QUEUE = port_answers(9000), port_answers(9100)
HEALTHY = Proof(
    "storefront is healthy",
    "timeout 3 docker inspect -f '{{.State.Health.Status}}' storefront | grep -x healthy",
)
#: All that has to work before a damage is done.
PROOFS = (
    *(NAMES, is_in_consul("storefront"), OVERLAY, SOCKET, SOURCES, HEALTHY),
    *(STOREFRONT, LEDGER, THUMBNAILS, CATALOG, QUEUE, runs("metrics"), runs("audit")),
    *(takes_a_write("/srv/data"), takes_a_write("/srv/cache")),
)


def docker_run(container: str, more_options: str = "") -> str:
    """Return the command that makes one of `CONTAINERS`."""
    options, script = CONTAINERS[container]
    return (
        f"docker run -d --init --name {container} {options} {more_options} {IMAGE} "
        f"sh -c {shlex.quote(script)}"
    )


@dataclass(frozen=True, kw_only=True)
class Node:
    """One machine of the pair, from where scripts and proofs see it."""

    machine: Machine
    peer: Machine

    @property
    def role(self) -> str:
        return self.machine.name.partition("-")[0]

    @property
    def queue(self) -> str:
        """The service whose one task runs here."""
        return f"queue-{self.role}"

    def shell(
        self, script: str, runs_on: RunsOn = "node", timeout_s: float = 60
    ) -> CompletedProcess[str]:
        """Run a script, whatever fails in it; it has the variables that are set here."""
        variables = (
            f"node={self.machine.name} address={self.machine.address} peer={self.peer.address} "
            f"queue={self.queue} peers_queue=queue-{self.peer.name.partition('-')[0]}\n"
        )
        command = ("sh", "-c", variables + script)
        if runs_on == "outside":
            lab = self.machine.lab
            inside = ("env", f"--chdir={owners_outside.directory(lab)}")
            return lab.run(*inside, *command, check=False, timeout_s=timeout_s)
        is_for_peer = runs_on == "manager" and self.role == "worker"
        machine = self.peer if is_for_peer else self.machine
        return machine.run(*command, check=False, timeout_s=timeout_s, input="")

    def passes(self, proof: Proof) -> bool:
        return self.shell(proof.script, proof.runs_on).returncode == 0

    def wait_working(self, timeout_s: float, *more: Proof) -> None:
        """Return when each of `PROOFS` and of these has passed; else `LabError`."""
        left = list({*PROOFS, *more})

        def has_all_passed() -> bool | Waiting:
            with ThreadPoolExecutor(4) as pool:
                passed = list(pool.map(self.passes, left))
            left[:] = [
                proof for proof, is_healthy in zip(left, passed, strict=True) if not is_healthy
            ]
            return Waiting(", ".join(proof.name for proof in left)) if left else True

        wait_until(has_all_passed, timeout_s, f"all to work on {self.machine.name}")

    def belongings(self) -> set[str]:
        return set(self.shell(BELONGINGS).stdout.splitlines())


def node(pair: list[Machine], role: str) -> Node:
    position = ROLES.index(role)
    return Node(machine=pair[position], peer=pair[1 - position])


@contextlib.contextmanager
def furnished(lab: Lab) -> Iterator[list[Machine]]:
    """The server and the worker, on which all works; destroyed in the end."""
    pair: list[Machine] = []
    with owners_outside.served(lab):
        try:
            renew(lab, pair)
            yield pair
        finally:
            for machine in pair:
                machine.destroy()


def renew(lab: Lab, pair: list[Machine]) -> None:
    """Put new machines in place of these."""
    for machine in pair:
        machine.destroy()
    file = cluster.cluster_file(lab, servers=1, join=cluster.servers_of(ADDRESSES))
    pair[:] = cluster.make(lab, file, ADDRESSES)
    for machine in pair:
        _prepare(machine)
        machine.boot()
    cluster.wait_ready(pair)
    furnish(pair)


def _prepare(machine: Machine) -> None:
    """Give a machine that is off its owner's files and disks."""
    repositories.install(machine, NFTABLES)
    outside = owners_outside.directory(machine.lab)
    for path, text in FILES.items():
        machine.write(path, text)
    for path, name in ((CA, "ca.crt"), (SYSLOG_CA, "other-ca.crt"), (KEYRING, "keyring.asc")):
        machine.write(path, (outside / name).read_text("utf-8"))
    machine.write("/usr/local/bin/log-collector", LISTENER, 0o755)
    # With a name of its own: mount(8) takes any loop device of the box with a file of that name.
    disk = f"var/lib/containerd/{machine.id}.img"
    run("truncate", "--size=64M", machine.volumes / disk)
    run("mkfs.ext4", "-q", "-m0", "-N256", machine.volumes / disk)
    machine.write(
        "/etc/fstab",
        f"/{disk} /srv/data ext4 loop 0 0\ntmpfs /srv/cache tmpfs size=16m,nr_inodes=256 0 0\n",
    )


def furnish(pair: list[Machine]) -> None:
    """Start the owner's containers and services, and wait until all works."""
    archive = pair[0].lab.serve(images.box_archive(), "box.tar")
    containers = "\n".join(map(docker_run, CONTAINERS))
    cluster.on_all(
        pair,
        f"""
        update-ca-certificates
        useradd --groups docker deploy
        systemctl enable --now log-collector
        mountpoint /srv/data
        mkdir /srv/data/ledger
        echo mine >/srv/data/ledger/rows
        chown -R 1000 /srv/data/ledger
        curl -sf {archive} | docker load
        docker volume create pages
        echo ok >/var/lib/docker/volumes/pages/_data/index.html
        echo mine >/var/lib/docker/volumes/pages/_data/orders
        docker network create --subnet 172.30.0.0/24 -o com.docker.network.bridge.name=br-backend \\
            backend
        {containers}
        """,
    )
    server = pair[0]
    server.sh("docker network create --driver overlay --attachable --subnet 10.0.7.0/24 shop")
    server.sh(create_service("catalog", 9000, "--mode global"))
    for role, machine in zip(ROLES, pair, strict=True):
        label = f"docker node update --label-add queue={role} {machine.name}"
        server.sh(f"{label} || {label} || {label}")  # the step `labels` may change it meanwhile
        server.sh(create_service(f"queue-{role}", 9100, f"--constraint node.labels.queue=={role}"))
    for role in ROLES:
        node(pair, role).wait_working(90)


def create_service(name: str, port: int, options: str) -> str:
    """Return the command that makes a service, whose tasks answer on a port of their nodes."""
    return (
        f"docker service create {SERVICE_OPTIONS} --name {name} {options} "
        f"--publish mode=host,published={port},target=80 {IMAGE} sh -c {shlex.quote(SERVE)}"
    )

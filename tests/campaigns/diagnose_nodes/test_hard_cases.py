"""`diagnose` with two faults at once, with unforeseen ones, and on nodes that have none.

It also answers without a network and on a read-only root, and writes nothing.
"""

from __future__ import annotations

import json
import re
import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest

from nodeagent.core import paths
from nodeagent.spec.daemon_json import DRIVER_MTU
from tests.campaigns.diagnose_nodes.nodes import OTHERS, Nodes
from tests.journeys.diagnose.test_2_harmless import ask
from tests.lab.clusters import cluster
from tests.lab.faults.fault_table import BY_NAME
from tests.lab.faults.named import engine as engine_faults
from tests.lab.faults.named.host import CARD
from tests.lab.observers.diagnosis import diagnose, paused, record_baseline, wait_healthy
from tests.lab.rig import host, images
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Machine

LOOKS = 10


# The first is to be blamed first, and the second is none of its consequences.
PAIRS = (
    ("disk-full", "daemon-json-trailing-comma"),
    ("machine-id-emptied", "consul-stopped"),
    ("clock-behind-its-files", "secrets-readable"),
    ("resolv-conf-dangling", "docker-masked"),
    ("ip-forward-off", "consul-certificate-expired"),
    ("docker-stopped", "consul-token-wrong"),
    ("consul-program-gone", "daemon-json-misspelt"),
    ("consul-sigstop", "engine-bridge-deleted"),
    ("consul-config-gone", "secrets-readable"),
    ("daemon-json-hosts-twice", "secrets-readable"),
)


@pytest.mark.parametrize("pair", PAIRS, ids="+".join)
def test_of_two_faults_at_once_neither_hides(nodes: Nodes, pair: tuple[str, str]) -> None:
    both = [BY_NAME[name] for name in pair]
    machine = nodes.healthy(both[0].on)

    def found() -> bool | Waiting:
        said = diagnose(machine, "--all")[1]
        open_ = {row["id"] for row in said["checks"] if row["status"] in ("fail", "warn")}
        # A stopped Engine frees some bytes in /run, and then another check says that it is full.
        is_right = said["verdict"]["check"] == both[0].check or (
            pair[0] == "disk-full" and both[0].words in said["verdict"]["cause"]
        )
        return (is_right and both[1].check in open_) or Waiting([said["verdict"], sorted(open_)])

    with paused(machine):
        try:
            for fault in both:
                fault.inject(machine)
            wait_until(found, 60, f"both of {pair}")
        finally:
            # The advice for Consul's files ends the pause, and the agent would fix the other, too.
            for fault in both if both[1].check == "consul.acl" else reversed(both):
                fault.repair(machine)
    cluster.wait_ready([machine], 180)


def test_an_engine_that_is_restarted_is_never_blamed(nodes: Nodes) -> None:
    machine = nodes.healthy("server")
    for _ in range(LOOKS):
        machine.sh("systemctl reset-failed docker; systemctl restart --no-block docker")
        code, said = diagnose(machine)
        # The Engine may go down between two facts, when nothing shows yet that it is restarting.
        not_blamed = ((0, "ok"), (0, "converging"), (5, "incomplete"))
        assert (code, said["verdict"]["outcome"]) in not_blamed, said["verdict"]


def test_a_node_on_its_way_up_is_not_blamed(nodes: Nodes) -> None:
    machine = nodes.healthy("server")
    machine.reboot()
    seen = []
    end = time.monotonic() + 180
    while (said := diagnose(machine)[1])["verdict"]["outcome"] != "ok":
        assert said["verdict"]["outcome"] == "converging", [said["verdict"], said["unknown"]]
        seen.append(said["verdict"]["sentence"])
        assert time.monotonic() < end, seen[-1]
    assert seen, "it was never seen on its way"


@pytest.mark.parametrize("name", ["docker-masked", "disk-full", "daemon-json-cut-off"])
def test_a_certain_fault_is_named_at_once_though_the_agent_was_just_started(
    nodes: Nodes, name: str
) -> None:
    """People restart the agent first, and then ask."""
    fault = BY_NAME[name]
    machine = nodes.healthy(fault.on)
    try:
        fault.inject(machine)
        machine.run("systemctl", "restart", paths.AGENT_UNIT)
        said = diagnose(machine)[1]["verdict"]
    finally:
        fault.repair(machine)
    assert (said["outcome"], said["check"]) == ("fail", fault.check), said
    cluster.wait_ready([machine], 180)


@dataclass(frozen=True)
class Unforeseen:
    """A fault for which no check was written, and a word of the evidence there is for it."""

    name: str
    inject: str
    undo: str
    evidence: str


KEY = "nodeagent/demo/swarm/state"
CONSUL_KV = (
    f'curl -sf -H "X-Consul-Token: $(jq -r .token {paths.CONSUL_TOKENS})" '
    f"http://127.0.0.1:8500/v1/kv/{KEY}"
)
UNFORESEEN = (
    Unforeseen(
        "record-garbled",
        f"{CONSUL_KV}?raw > /root/record; {CONSUL_KV} -X PUT -d garbage",
        f"{CONSUL_KV} -X PUT --data-binary @/root/record",
        KEY,
    ),
    Unforeseen(
        "program-gone",
        "mv /usr/bin/busctl /root/; systemctl daemon-reload",  # or its last answer is cached
        "mv /root/busctl /usr/bin/",
        "busctl",
    ),
    Unforeseen(
        "secrets-garbled",
        f"cp -p {paths.SECRETS} /root/; echo '{{}}' > {paths.SECRETS}",
        f"cp -p /root/{paths.SECRETS.name} {paths.SECRETS}",
        str(paths.SECRETS),
    ),
    Unforeseen(
        "identity-garbled",
        f"cp -p {paths.IDENTITY} /root/; echo garbage > {paths.IDENTITY}",
        f"cp -p /root/{paths.IDENTITY.name} {paths.IDENTITY}",
        "does not name the machine that it belongs to",
    ),
)


@pytest.mark.parametrize("fault", UNFORESEEN, ids=lambda fault: fault.name)
def test_an_unforeseen_fault_is_not_taken_for_another(nodes: Nodes, fault: Unforeseen) -> None:
    """Until the agent is stuck nothing is blamed, and then what it says itself is the evidence."""
    machine = nodes.healthy("server")

    def told() -> dict[str, Any] | Waiting:
        said = diagnose(machine)[1]
        found = said["verdict"]
        if found["outcome"] in ("ok", "converging", "incomplete"):
            return Waiting(found)
        assert found["check"] == "ag.status", found
        return said

    machine.sh(fault.inject)
    try:
        said = wait_until(told, 300, "it to say that something is wrong")
        print(f"\n{fault.name}: {said['verdict']['sentence']}")
        [finding] = [row for row in said["checks"] if row["id"] == "ag.status"]
        assert fault.evidence in json.dumps(finding)
    finally:
        machine.sh(fault.undo)
    cluster.wait_ready([machine], 180)


def test_a_muted_check_blames_nothing(nodes: Nodes) -> None:
    worker = nodes.healthy("worker")
    worker.sh("systemctl disable --quiet nodeagent")
    try:
        assert diagnose(worker)[1]["verdict"]["check"] == "unit.agent"
        cluster.edit_spec(worker, diagnose={"mute": ["unit.agent"]})
        wait_healthy(worker, 60)
    finally:
        worker.sh("systemctl enable --quiet nodeagent")
        cluster.edit_spec(worker, diagnose=None)
    nodes.leave_healthy(worker)


BELOW = 1450  # bytes that the network below the overlay networks carries, as OpenStack's does
NARROW = f"""
ip link set {CARD} mtu {BELOW}
iptables -t raw -I PREROUTING -p udp --dport 4789 -m length --length {BELOW + 1}: -j DROP
"""
WIDE = f"""
ip link set {CARD} mtu 1500
iptables -t raw -D PREROUTING -p udp --dport 4789 -m length --length {BELOW + 1}: -j DROP
"""
STATED = f"{{'default-network-opts': {{'overlay': {{'{DRIVER_MTU}': '{BELOW}'}}}}}}"


@pytest.fixture
def narrow(nodes: Nodes) -> Iterator[list[Machine]]:
    """A server and a worker on a network that carries smaller packets than usual."""
    machines = nodes.all("pair")
    cluster.wait_ready(machines, 180)
    wait_healthy(machines[0], 180)
    for machine in machines:
        machine.sh(NARROW)
    try:
        yield machines
    finally:
        for machine in machines:
            machine.sh(WIDE)


def full_size_answers(server: Machine, network: str) -> tuple[int, int]:
    """Return how big a packet of an overlay network is, and how many come back of three such.

    Each is the first one of its container: the kernel learns of the ones that are lost.
    """
    service = "docker service create --quiet --detach=false --endpoint-mode dnsrr --network"
    run = f"{images.BOX_IMAGE} sleep 9999"
    server.sh(
        f"{service} {network} --name far --constraint node.role==worker {run}; "
        f"{service} {network} --name near --constraint node.role==manager --replicas 3 {run}",
        timeout_s=120,
    )
    near = server.sh("docker ps -q --filter label=com.docker.swarm.service.name=near").split()
    size = int(server.sh(f"docker exec {near[0]} cat /sys/class/net/eth0/mtu"))
    answers = 0
    for container in near:
        ping = f"docker exec {container} ping -c 1 -W 2 -s {size - 28} far"
        answers += server.run("sh", "-c", ping, check=False).returncode == 0
    server.sh("docker service rm near far")
    return size, answers


def test_the_advised_overlay_network_carries_answers_of_full_size(narrow: list[Machine]) -> None:
    server, _ = narrow
    for machine in narrow:
        engine_faults.load(machine)
    [row] = [row for row in diagnose(server)[1]["checks"] if row["id"] == "host.net.mtu"]
    assert f"{BELOW} bytes, and overlay networks send 1500" in row["cause"]
    option = row["evidence"][-1].split()[-1]
    server.sh(f"docker network create -d overlay {option} advised")
    server.sh("docker network create -d overlay usual")
    try:
        assert full_size_answers(server, "usual") == (1450, 0)
        assert full_size_answers(server, "advised") == (BELOW - 50, 3)
    finally:
        server.sh("until docker network rm advised usual; do sleep 0.5; done", timeout_s=60)


def test_an_overlay_network_that_is_told_of_the_one_below_is_healthy(narrow: list[Machine]) -> None:
    """The network `ingress`, through which `--deep` pings, takes that from daemon.json, too."""
    restart = "systemctl restart docker.service"
    kept, file = engine_faults.KEPT, engine_faults.FILE
    for machine in narrow:
        machine.sh(f"cp -a {file} {kept}; {engine_faults.merged(STATED)}; {restart}", timeout_s=90)
    try:
        cluster.wait_ready(narrow, 180)
        wait_healthy(narrow[0], 180, "--deep")
    finally:
        for machine in narrow:
            machine.sh(f"cp -a {kept} {file}; {restart}", timeout_s=90)
        cluster.wait_ready(narrow, 180)


@pytest.fixture
def node(nodes: Nodes) -> Iterator[Machine]:
    """The server, paused, so that its agent does not repair what is done to it."""
    server, _ = nodes.all("pair")
    cluster.wait_ready([server], 180)
    record_baseline(server)  # without a baseline, no active probe runs
    with paused(server):
        yield server
    cluster.wait_ready(nodes.all("pair"), 180)
    nodes.leave_healthy(server)


def test_diagnose_answers_on_a_read_only_root(node: Machine) -> None:
    said = ask(node, "unshare", "-m", "sh", "-c", 'mount -o remount,bind,ro / && exec "$@"', "-")
    assert said["checks"]


def test_the_system_calls_of_diagnose_change_nothing(node: Machine) -> None:
    """Traced from outside: no file is opened for writing but pipes and /dev/null, none made."""
    calls = "openat,open,creat,unlink,unlinkat,rename,renameat2,mkdir,mkdirat,chmod,fchmodat,bind"
    trace = node.directory / "trace"
    words = node._enter("/usr/bin/env", "-i", "PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin")
    traced = ("nodeagent", "diagnose", "--json")
    host.run(
        "strace",
        "-f",
        "-qq",
        "-o",
        trace,
        "-e",
        f"trace={calls}",
        *words,
        *traced,
        timeout_s=120,
        check=False,
    )
    lines = trace.read_text("utf-8", "replace").splitlines()
    assert len(lines) > 100
    ours = lines[next(at for at, line in enumerate(lines) if "/opt/nodeagent" in line) :]
    writes = [
        line
        for line in ours
        if re.search(
            r"O_(?:WRONLY|RDWR|CREAT|TRUNC|APPEND)|^\d+ +(?:unlink|rename|mkdir|chmod|creat|bind)",
            line,
        )
        and "/dev/null" not in line
        and "O_TMPFILE" not in line  # the probe of a disk: a file that never has a name
        and "NETLINK" not in line
        and "sun_path=@" not in line  # systemctl names its end of the call
        # urllib3 sees by a socket that it closes at once whether this machine has IPv6.
        and "htons(0)" not in line
        and "ENOENT" not in line
    ]
    assert writes == []


def test_diagnose_answers_with_every_socket_black_holed(node: Machine) -> None:
    rule = "-p tcp -j DROP"
    node.sh(f"iptables -I INPUT {rule}; iptables -I INPUT -p udp -j DROP")
    try:
        assert ask(node)["verdict"]["outcome"] == "fail"
    finally:
        node.sh(f"iptables -D INPUT {rule}; iptables -D INPUT -p udp -j DROP")


@pytest.mark.parametrize("kind", ["server", "worker", "classic", *OTHERS])
def test_a_healthy_node_is_ok_each_time(nodes: Nodes, kind: str) -> None:
    machine = nodes.healthy(kind)
    for is_paused in (False, True):
        with paused(machine, really=is_paused):
            for _ in range(LOOKS // 2):
                code, said = diagnose(machine)
                assert (code, said["verdict"]["outcome"]) == (0, "ok"), said["verdict"]

"""Four nodes update themselves one at a time, while a service is asked all the while."""

from __future__ import annotations

import itertools
import json
import re
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from nodeagent import __version__
from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.observers.membership import wait_listed_ready
from tests.lab.observers.updates import ALL_S, wait_due, wait_stopped, wait_updated
from tests.lab.rig import host, images, releases
from tests.lab.rig.flavours import flavour
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios.soak import Client
from tests.lab.standins import registry, repositories

pytestmark = pytest.mark.in_order

NODES = {
    "server-a": "10.10.6.41",
    "server-b": "10.10.6.42",
    "server-c": "10.10.6.43",
    "worker-a": "10.10.6.44",
}
NEWER = "99.0.0"  # a version of nodeagent
NEW_ENGINE = flavour("sid").debians_engine
#: It answers for a second after its stop signal, as docs/network.md#service-discovery advises.
SERVER = "trap 'sleep 1; exit' TERM; httpd -f -p 8080 -h / & wait"
#: A client on each node, which looks the service up by DNS before each request. It notes the exit
#: code of curl, or `no-name`: a node whose own Consul is replaced has no DNS for a moment.
ASKER = r"""[Unit]
After=docker.service
[Service]
ExecStart=/bin/sh -c 'while :; do \
    set -- $(dig +short +time=1 +tries=1 SRV edge.service.consul | grep -v ";" | shuf -n 1); \
    [ "$3" ] || { echo no-name >>/root/answers; sleep 0.5; continue; }; \
    curl -sf -m 5 -o /dev/null http://$4:$3/etc/hostname; echo $? >>/root/answers; sleep 0.5; \
done'
[Install]
WantedBy=multi-user.target
"""


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("source")


@pytest.fixture(scope="module")
def authority(lab: Lab, source: Path) -> Iterator[Path]:
    with registry.started(lab, source, is_open=True) as file:
        yield file


@pytest.fixture(scope="module")
def nodes(lab: Lab, source: Path, authority: Path) -> Iterator[list[Machine]]:
    """Nodes with an old Engine, an old "kernel" and a service that answers on all of them."""
    registry.push(lab, images.consul_archive(), registry.CONSUL)
    file = cluster.cluster_file(
        lab,
        join=cluster.servers_of(NODES),
        consul={"image": registry.CONSUL},
        updates={
            "window": "never",
            "packages": ["engine", "security", "consul", "nodeagent"],
            "engine": int(NEW_ENGINE.partition(".")[0]),
        },
    )
    urls = [
        repositories.no_engine(lab, source),
        repositories.publish(lab, source, repositories.SECURITY, "1"),
        repositories.publish(lab, source, repositories.POINT_RELEASE, "1"),
    ]
    machines = cluster.make(lab, file, NODES)
    for machine in machines:
        repositories.use(machine, source, *urls)
        registry.trust(machine, authority)
    with cluster.ready(machines):
        wait_listed_ready(machines[0], list(NODES))
        archive = lab.serve(images.box_archive())
        for machine in machines:
            machine.sh(f"curl -sSf {archive} | docker load", timeout_s=60)
        machines[0].run(
            *("docker", "service", "create", "--quiet", "--name=edge", "--mode=global"),
            *("--no-resolve-image", "--publish=mode=host,target=8080,published=8080"),
            *(cluster.BOX_IMAGE, "sh", "-c", SERVER),
            timeout_s=120,
        )
        job = "--name=job --mode=replicated-job --restart-condition=none --no-resolve-image"
        machines[0].sh(f"docker service create --quiet --detach {job} {cluster.BOX_IMAGE} true")
        yield machines


def work(machine: Machine) -> dict[str, Any]:
    """What its nodeagent-update.service has noted."""
    return dict(json.loads(machine.read(str(paths.UPDATES))))


HOLD = """
import fcntl, pathlib, time
with open("/var/lib/apt/lists/lock", "w") as lock:
    fcntl.lockf(lock, fcntl.LOCK_EX)
    while not pathlib.Path("/run/go-on").exists():
        time.sleep(0.1)
"""


def keep_apt_busy_during_its_update(server: Machine, machine: Machine) -> None:
    """As Debian's apt-daily.service does at any time: until apt-get has failed there over it."""

    def is_in(phase: str) -> bool | Waiting:
        slot = json.loads(cluster.consul_kv(server, "worker/updates"))
        return (slot["node"], slot["phase"]) == (machine.name, phase) or Waiting(slot)

    def runs_apt() -> bool:
        return machine.run("pgrep", "-x", "apt-get", check=False).returncode == 0

    wait_until(lambda: is_in("drain"), 300, "its update slot")
    machine.run("systemd-run", "--quiet", "python3", "-c", HOLD)
    wait_until(lambda: is_in("update"), 120, "its update")
    wait_until(runs_apt, 120, "apt-get to meet the lock")
    wait_until(lambda: not runs_apt(), 60, "apt-get to fail")
    machine.write("/run/go-on", "")


def order(machines: list[Machine]) -> list[str]:
    """The nodes in the order of their last update slots."""
    slots = {machine.name: work(machine)["turn"] for machine in machines}
    assert len(set(slots.values())) == len(machines), "each had a slot of its own"
    return sorted(slots, key=lambda name: slots[name])


def test_all_kinds_of_updates_reach_one_node_at_a_time(
    lab: Lab, nodes: list[Machine], source: Path, tmp_path: Path
) -> None:
    """Of the Engine, the kernel, Consul, and the nodeagent that one server has got by hand."""
    repositories.newer_engine(lab)
    repositories.publish(lab, source, repositories.SECURITY, "2")
    repositories.publish(lab, source, repositories.POINT_RELEASE, "2.5")  # it hides the other one
    newer_consul = registry.rebuilt(images.consul_archive(), tmp_path / "consul.tar")
    registry.push(lab, newer_consul, registry.CONSUL)
    head = host.run("git", "-C", cluster.PROJECT, "rev-parse", "HEAD").stdout.strip()
    releases.install(lab, nodes[0], releases.of(head, NEWER))
    wait_due(nodes[0], nodes, "docker.io", repositories.KERNEL, registry.CONSUL)
    wait_due(nodes[0], nodes[1:], f"nodeagent {__version__} to {NEWER}")
    print(nodes[0].run("nodeagent", "update", timeout_s=120).stdout)
    boots = {machine.name: machine.read(str(paths.BOOT_ID)) for machine in nodes}
    programs = {machine.name: machine.read(str(paths.CONSUL_BINARY_SOURCE)) for machine in nodes}
    leader = nodes[0].sh("docker node ls --format '{{.Hostname}} {{.ManagerStatus}}' | grep Leader")
    for machine in nodes:
        machine.write("/etc/systemd/system/asker.service", ASKER)
        machine.sh("systemctl daemon-reload; systemctl enable --now --quiet asker")
    began = time.monotonic()
    with Client(lab, nodes, tmp_path / "end", ALL_S) as client:
        nodes[0].run("nodeagent", "update", "--now")
        keep_apt_busy_during_its_update(nodes[0], nodes[-1])
        wait_updated(nodes, "2.5")
    took_s = time.monotonic() - began
    names = order(nodes)
    print(f"{' > '.join(names)} in {took_s:.0f} s; a client outside: {client.summary(began)}")
    assert names[-1] == leader.split()[0]
    assert names[0].startswith("worker")
    for machine in nodes:
        engine = machine.run("docker", "version", "--format={{.Server.Version}}").stdout
        assert engine.startswith(NEW_ENGINE)
        assert machine.read(str(paths.BOOT_ID)) != boots[machine.name]
        assert releases.version_on(machine) == NEWER
        assert machine.read(str(paths.CONSUL_BINARY_SOURCE)) != programs[machine.name]
        machine.sh("systemctl disable --now --quiet asker")
    assert client.said["failed"] == 0
    assert client.said["turned"] > 0, "nobody was ever away for the client: the test sees nothing"
    for machine in nodes:
        codes = [code for code in machine.read("/root/answers").split() if code != "no-name"]
        print(f"requests from {machine.name}: {Counter(codes)}")
        assert ("0", "0") in itertools.pairwise(codes)
        lost = [pair for pair in itertools.pairwise(codes) if "0" not in pair]
        assert not lost, "an address that has just gone is no loss, if the next one answers"
    states = nodes[0].run("docker", "node", "ls", "--format={{.Availability}}").stdout.split()
    assert states == ["Active"] * len(nodes)
    timeline = " ".join(nodes[3].run("nodeagent", "timeline").stdout.split())
    assert re.search(r"updated 20\S+ \S+ UTC, \d+ s: .*docker\.io 26\S+ to 28", timeline)


@pytest.mark.parametrize(
    ("versions", "script", "why"),
    [
        pytest.param(("3", "4"), repositories.FAILS, "could not update packages", id="a-package"),
        pytest.param(
            ("5", "6"), repositories.BREAKS_ENGINE, "docker.service does not start", id="an-engine"
        ),
    ],
)
def test_an_update_that_fails_is_named_on_all_nodes(
    lab: Lab, nodes: list[Machine], source: Path, versions: tuple[str, str], script: str, why: str
) -> None:
    """Its cause is corrected, a better package published, and somebody asks again."""
    bad, good = versions
    *others, victim = nodes
    server = others[0]
    cluster.on_all(others, f"apt-mark hold {repositories.KERNEL}")  # or they would get it, too
    repositories.publish(lab, source, repositories.SECURITY, bad, script)
    wait_due(server, [victim], repositories.KERNEL)
    server.run("nodeagent", "update", "--now")
    wait_stopped(others, "worker-a: its update has failed")
    assert why in " ".join(server.sh("nodeagent update", timeout_s=120).split())
    print(server.run("nodeagent", "status", "--cluster", check=False).stdout)
    listed = server.run("docker", "node", "ls", "--format={{.Hostname}} {{.Status}}").stdout
    assert [line for line in listed.splitlines() if "Ready" not in line] in ([], ["worker-a Down"])
    repositories.publish(lab, source, repositories.SECURITY, good)
    victim.sh(repositories.REPAIR_ENGINE, timeout_s=60)
    cluster.wait_ready(nodes)
    wait_due(server, [victim], repositories.KERNEL)
    server.run("nodeagent", "update", "--now")
    wait_updated([victim], good)
    cluster.on_all(others, f"apt-mark unhold {repositories.KERNEL}")


def test_the_others_wait_for_a_worker_that_loses_power_during_its_update(
    lab: Lab, nodes: list[Machine], source: Path
) -> None:
    """Of a worker while its packages are installed; everybody else waits for it.

    Nobody asks for these updates: the window opens.
    """
    slow = "#!/bin/sh\nuntil [ -e /root/go-on ]; do sleep 0.1; done\n"
    repositories.publish(lab, source, repositories.SECURITY, "7", slow)
    *others, victim = nodes
    wait_due(nodes[0], nodes, repositories.KERNEL)
    open_window = f"sed -i 's/window: never/window: 00:00-00:00/' {paths.SPEC}"
    victim.sh(f"{open_window}; systemctl restart nodeagent", timeout_s=60)

    def is_open() -> bool | Waiting:
        report = json.loads(cluster.consul_kv(nodes[0], f"nodes/{victim.name}/updates"))
        return report["is_open"] or Waiting(report)

    wait_until(is_open, 60, "the servers to know that its window is open")  # or one goes before it
    cluster.on_all(others, f"{open_window}; systemctl restart nodeagent")

    def is_installing() -> bool | Waiting:
        state = victim.sh(f"dpkg-query -Wf'${{Status}}' {repositories.KERNEL}", check=False)
        return "half-configured" in state or "unpacked" in state or Waiting(state)

    wait_until(is_installing, 300, "the victim to install it")
    victim.kill()
    for machine in others:
        machine.write("/root/go-on", "")
    cluster.wait_ready(others)
    assert {work(machine)["due"][0].split()[0] for machine in others} == {repositories.KERNEL}
    victim.write("/root/go-on", "")  # its boot ends only after the update that it goes on with
    victim.boot()
    wait_updated(nodes, "7")

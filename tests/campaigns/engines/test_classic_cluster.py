"""Classic Swarm on real machines, from user-data alone: three servers and a worker."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator

import pytest

from nodeagent.agent.classic.classic_swarm import LEADER_KEY, LOCK_TTL_S, MANAGER_CONTAINER
from nodeagent.core import paths, port_numbers
from tests.lab.clusters import cluster
from tests.lab.clusters.classic_cluster import (
    IS_REAL,
    STARTS,
    SYSTEM,
    classic_file,
    command,
    info,
    kv,
    primary,
    reaches,
    run_both,
    servers,
    serves,
    wait_blocked,
)
from tests.lab.rig import images
from tests.lab.rig.host import LabError, Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine

pytestmark = pytest.mark.in_order

NODES = {
    "server-a": "10.10.0.71",
    "server-b": "10.10.0.72",
    "server-c": "10.10.0.73",
    "worker-a": "10.10.0.81",
}


@pytest.fixture(scope="module")
def four(lab: Lab) -> Iterator[list[Machine]]:
    file = classic_file(lab, join=cluster.servers_of(NODES))
    print(f"\nmanagers: {'Swarm 1.2.9' if IS_REAL else 'a stand-in for Swarm'}")
    with cluster.ready(cluster.make(lab, file, NODES, flavour="classic")) as machines:
        yield machines


def test_all_nodes_are_healthy_to_every_manager(four: list[Machine]) -> None:
    roles = []
    for machine in servers(four):
        said = info(machine)
        assert (said["Nodes"], said["healthy"]) == ("4", "4")
        roles.append(said["Role"])
    assert sorted(roles) == ["primary", "replica", "replica"]
    for machine in four:
        assert int(machine.sh(STARTS)) <= 2, "at boot, and once with its options"
        options = json.loads(machine.read(str(paths.DAEMON_JSON)))
        assert options["cluster-store"] == "consul://127.0.0.1:8500"
        assert machine.read(str(paths.SWARM_MODE)) == "classic\n"
        # What the kernel shows to anybody, and what everybody can read.
        machine.sh(f"cut -d= -f2 {paths.ENGINE_ENVIRONMENT} >/run/token; chmod 600 /run/token")
        found = "grep -rlFf /run/token /etc /run/systemd /proc/*/cmdline 2>/dev/null || true"
        assert machine.sh(found).split() == [str(paths.ENGINE_ENVIRONMENT)]
        assert machine.sh(f"stat -c %a {paths.ENGINE_ENVIRONMENT}") == "600"


def test_containers_of_an_overlay_reach_each_other_by_name(four: list[Machine]) -> None:
    leads = primary(four)
    box = leads.lab.serve(images.box_archive(), "box.tar")
    for machine in four:
        machine.sh(f"curl -sf {box} | docker load -q", timeout_s=60)
    some, other = four[1], four[3]
    command(some, leads, "network create -d overlay spanning")
    run_both(some, other, leads)
    if not IS_REAL:
        print("no container was started through a manager: the stand-in passes none on")
    wait_until(lambda: reaches(some, other), 30, "the containers to reach each other")


def test_engines_that_started_in_two_groups_know_each_other(four: list[Machine]) -> None:
    """Each joins one other, any that answers: a firewall makes here what chance does elsewhere."""
    some, other = four[1], four[3]
    leads = primary(four)
    cluster.on_all([some, other], "docker rm -f web-one web-two 2>/dev/null || true")
    cluster.on_all(four, "systemctl stop nodeagent")
    groups = four[:2], four[2:]

    def part(action: str) -> None:
        for group, strangers in (groups, groups[::-1]):
            sources = ",".join(machine.address for machine in strangers)
            port = f"-p tcp --dport {port_numbers.ENGINE_GOSSIP_PORT}"
            cluster.on_all(group, f"iptables {action} INPUT {port} -s {sources} -j REJECT")

    part("-I")
    cluster.on_all(four, "systemctl restart docker")
    part("-D")
    run_both(some, other, leads)
    assert reaches(some, other) is not True
    cluster.on_all(four, "systemctl start nodeagent")
    wait_until(lambda: reaches(some, other), 60, "the containers to reach each other")


def test_a_firewall_between_the_containers_is_named(four: list[Machine]) -> None:
    """Of which no node sees anything but by asking from container to container."""
    some, other = four[1], four[3]
    ask = ("nodeagent", "diagnose", "--only", "swarm")
    parted = f"{other.name} ({other.address}) do not reach each other: VXLAN (UDP 4789)"

    def named() -> bool | Waiting:
        said = some.run(*ask, check=False).stdout
        return parted in " ".join(said.split()) or Waiting(said)

    cluster.wait_ready(four)
    assert some.run(*ask, "--deep").stdout.startswith("OK ")
    rule = "PREROUTING -p udp --dport 4789 -j DROP"
    other.sh(f"iptables -t raw -I {rule}")
    try:
        assert reaches(some, other) is not True
        wait_until(named, 60, "the node to have settled, and to name it")
    finally:
        other.sh(f"iptables -t raw -D {rule}")


def test_a_killed_manager_machine_or_leader_is_succeeded(
    four: list[Machine], capsys: pytest.CaptureFixture[str]
) -> None:
    """Each time is that until a manager serves again; the lock's own end takes up to 20 s more."""
    told = {}

    def timed(what: str, kill: Callable[[], object], among: list[Machine], healthy: int) -> None:
        kill()
        began = time.monotonic()
        wait_until(serves(among, healthy), 120, f"a manager to serve after: {what}")
        told[what] = time.monotonic() - began

    leads = primary(four)
    timed(
        "the primary's process killed",
        lambda: leads.sh(f"{SYSTEM} kill -s KILL {MANAGER_CONTAINER}"),
        servers(four),
        4,
    )
    # Without the agents it took 19.1 s, until the dead one's lock had ended by itself.
    assert f"release {LEADER_KEY}" in leads.journal("nodeagent")
    cluster.wait_ready(four)
    leads = primary(four)
    others = [machine for machine in servers(four) if machine is not leads]
    timed("its whole machine killed", leads.kill, others, 3)
    leads.boot()
    cluster.wait_ready(four)
    consul = consul_leader(four)
    timed(
        "Consul's leader killed",
        lambda: consul.sh(f"{SYSTEM} kill -s KILL consul"),
        servers(four),
        4,
    )
    cluster.wait_ready(four)
    with capsys.disabled():
        print("\nuntil a manager serves again:")
        for what, seconds in told.items():
            print(f"  {what}: {seconds:.1f} s")
    assert told["its whole machine killed"] < LOCK_TTL_S


def consul_leader(machines: list[Machine]) -> Machine:
    said = machines[0].sh("curl -sf http://127.0.0.1:8500/v1/status/leader")
    return next(machine for machine in machines if machine.address in said)


def test_containers_of_an_overlay_run_again_after_all_lost_power(
    four: list[Machine], capsys: pytest.CaptureFixture[str]
) -> None:
    """Their network is in a Consul that starts alongside their Engines."""
    some, other = four[1], four[3]
    for machine in four:
        machine.kill()
    for machine in four:
        machine.boot()
    began = time.monotonic()

    def run_again() -> bool | Waiting:
        try:
            return reaches(some, other)
        except LabError as error:
            return Waiting(str(error))

    wait_until(run_again, 300, "the containers to reach each other again")
    seconds = time.monotonic() - began
    wait_until(serves(servers(four), 4), 120, "a manager to serve again")
    cluster.wait_ready(four)
    assert primary(four)
    with capsys.disabled():
        print(f"\ncontainers reach each other by name {seconds:.1f} s after power came back")
    starts = {machine.name: int(machine.sh(STARTS)) for machine in four}
    assert max(starts.values()) <= 2, starts
    with capsys.disabled():
        again = sum(starts.values()) - len(four)
        print(f"Engines that had to be started again because 20.10 had lost a network: {again}")


def test_a_primary_that_was_stopped_and_goes_on_leads_no_more(four: list[Machine]) -> None:
    leads = primary(four)
    pid = leads.sh(f"{SYSTEM} inspect -f '{{{{.State.Pid}}}}' {MANAGER_CONTAINER}").strip()
    leads.sh(f"kill -STOP {pid}")
    others = [machine for machine in servers(four) if machine is not leads]
    name = wait_until(serves(others, 3), 60, "another primary")
    leads.run("kill", "-CONT", pid, check=False)
    cluster.wait_ready(four)
    holder = leads.sh(f"{kv(leads, LEADER_KEY)}?raw")
    assert holder == f"{primary(four).address}:{port_numbers.CLASSIC_MANAGER_PORT}", name


def test_an_engine_waits_for_a_quorum_and_not_for_ever(four: list[Machine]) -> None:
    """One machine gets its power back before all others: its Engine comes up without its store."""
    some, other = four[1], four[3]
    for machine in four:
        machine.kill()
    other.boot()
    other.wait_booted(timeout_s=240)

    def runs() -> bool | Waiting:
        said = other.run("docker", "ps", "--format", "{{.Names}}", check=False, timeout_s=10)
        return True if said.returncode == 0 else Waiting(said.stderr)

    wait_until(runs, 240, "the Engine to run without a quorum")
    assert "starts without its store" in other.sh("journalctl -b -u docker.service -o cat")
    for machine in four:
        if machine is not other:
            machine.boot()
    cluster.wait_ready(four)
    wait_until(lambda: reaches(some, other), 30, "the containers to reach each other again")
    assert int(other.sh(STARTS)) in (2, 3), (
        "without its store, and with the restart lock; and for 20.10"
    )


@pytest.fixture
def one(lab: Lab) -> Iterator[Machine]:
    """A server that is to be classic, on an Engine 20.10 that was built without Consul."""
    file = classic_file(lab, cluster="single", servers=1, join=[])
    file["swarm"] = {**file["swarm"], "mode": "classic"}
    [machine] = cluster.make(lab, file, {"server-one": "10.10.0.91"}, flavour="bookworm")
    try:
        machine.boot()
        yield machine
    finally:
        machine.destroy()


def test_an_engine_that_cannot_be_classic_is_refused_that_mode_and_runs(one: Machine) -> None:
    message = wait_blocked(one)
    assert "this build of Docker Engine 20.10.24" in message
    assert "has no Consul in it" in message
    assert one.sh("docker info -f '{{.ServerVersion}}'").startswith("20.10.24")
    assert "cluster-store" not in one.read(str(paths.DAEMON_JSON))
    assert cluster.status(one)["steps"]["engine"]["state"] == "done"

"""Quorum lost for good, on real machines: `recover` brings Consul and the Swarm back."""

from __future__ import annotations

import functools
import re
import time
from collections.abc import Iterator
from dataclasses import dataclass

import pytest

from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.rig import images
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios.recovery import NOTHING_LEFT, printed_command, recover, type_in

pytestmark = pytest.mark.in_order

SERVERS = {f"server-r{number}": f"10.10.4.{10 + number}" for number in (1, 2, 3)}
WORKER = {"worker-r1": "10.10.4.21"}
STARTS = "systemctl show --value --property=InvocationID docker.service"
SERVE = "cat /run/secrets/word > /tmp/word; exec sleep 1000000"


@dataclass
class World:
    """Machines by name, and the cluster file they were made from."""

    lab: Lab
    file: dict[str, object]
    machines: dict[str, Machine]

    def __getitem__(self, name: str) -> Machine:
        return self.machines[name]

    def boot(self, addresses: dict[str, str]) -> None:
        for machine in cluster.make(self.lab, self.file, addresses):
            self.machines[machine.name] = machine
            machine.boot()

    def destroy(self, *names: str) -> None:
        for name in names:
            self.machines.pop(name).destroy()


def booted(lab: Lab, servers: dict[str, str], worker: dict[str, str]) -> Iterator[World]:
    """A cluster with a service on every node, a network, a secret and a key of its owner's."""
    file = cluster.cluster_file(lab, join=list(servers.values()), servers=len(servers))
    world = World(lab, file, {})
    try:
        world.boot({**servers, **worker})
        cluster.wait_ready(world.machines.values(), 400)
        url = lab.serve(images.box_archive(), "box.tar")
        for machine in world.machines.values():
            machine.sh(f"curl -sSf {url} | docker load", timeout_s=120)
        first = world[next(iter(servers))]
        first.sh(
            "echo hush | docker secret create word - && docker network create -d overlay inner"
        )
        first.sh(
            f"docker service create -d --name web --mode global --endpoint-mode dnsrr "
            f"--network inner --secret word --no-resolve-image {cluster.BOX_IMAGE} "
            f"sh -c '{SERVE}'"
        )
        for machine in world.machines.values():
            wait_until(functools.partial(task, machine), 120, f"a task on {machine.name}")
        cluster.ask_consul(first, "kv/nodeagent/demo/owner", "-X", "PUT", "-d", "kept")
        yield world
    finally:
        world.destroy(*list(world.machines))


@pytest.fixture(scope="module")
def world(lab: Lab) -> Iterator[World]:
    yield from booted(lab, SERVERS, WORKER)


def task(machine: Machine) -> str | Waiting:
    """The container of the service here, and since when it runs."""
    words = "docker ps -q --no-trunc --filter name=web. | xargs -r docker inspect -f "
    said = machine.sh(f"{words}'{{{{.Id}}}} {{{{.State.StartedAt}}}}'", check=False).strip()
    return said or Waiting(said)


def switch_off_and_on(machine: Machine) -> None:
    machine.kill()
    machine.boot()
    machine.wait_booted(120)


def cut_power_at(machine: Machine, command: str, change: str) -> None:
    """Type the command, and cut the machine's power once it says that it makes this change."""
    in_background = f"{command} > /root/said 2>&1; echo ended >> /root/said"
    machine.sh(f"({in_background}) < /dev/null > /dev/null 2>&1 &")

    def is_said() -> bool | Waiting:
        said = machine.read("/root/said")
        assert "\nended\n" not in said, said
        return re.search(f"^{change}", said, re.MULTILINE) is not None or Waiting(said)

    wait_until(is_said, 180, f"recover to {change}")
    print(f"\n$ {command}   # the power fails at:\n{machine.read('/root/said')}")
    switch_off_and_on(machine)


def without_leader(machine: Machine) -> bool | Waiting:
    said = machine.run("curl", "-s", "http://127.0.0.1:8500/v1/status/leader").stdout
    return said.strip() == '""' or Waiting(said)


def peers(machine: Machine) -> int:
    return cluster.ask_consul(machine, "operator/raft/configuration").count('"Voter":true')


def assert_intact(first: Machine, swarm_id: str) -> None:
    """What was there before the loss is there."""
    assert cluster.swarm(first)["Cluster"]["ID"] == swarm_id
    assert cluster.consul_kv(first, "owner") == "kept"
    assert first.sh("docker secret ls --format '{{.Name}}'").split() == ["word"]
    assert "inner" in first.sh("docker network ls --format '{{.Name}}'").split()
    # A new one: if the power fails between the making of a container and its start, Engine 26.1
    # starts it without its secrets.
    found = wait_until(lambda: task(first), 120, "the service's task on the survivor")
    first.sh(f"docker rm --force {found.split()[0]}")

    def has_secret() -> bool | Waiting:
        id_ = str(task(first) or "none").split()[0]
        said = first.sh(f"docker exec {id_} cat /tmp/word", check=False)
        return said.strip() == "hush" or Waiting(said)

    wait_until(has_secret, 120, "a new task to have read its secret")


def test_all_of_consuls_data_is_lost_and_the_swarm_goes_on(world: World) -> None:
    """Nothing is asked of anybody for the servers; a worker's token is for a person to renew."""
    servers, worker = [world[name] for name in SERVERS], world["worker-r1"]
    swarm_id = cluster.swarm(servers[0])["Cluster"]["ID"]
    tasks = {name: task(machine) for name, machine in world.machines.items()}
    for machine in servers:
        machine.run("systemctl", "stop", "nodeagent", paths.CONSUL_UNIT)
    for machine in servers:
        machine.sh("rm -r /var/lib/nodeagent/consul/data/*")
    for machine in servers:
        machine.run("systemctl", "start", "nodeagent")
    cluster.wait_ready(servers)
    assert cluster.swarm(servers[0])["Cluster"]["ID"] == swarm_id

    def blocked() -> bool | Waiting:
        said = cluster.status(worker)
        return said.get("state") == "blocked" or Waiting(said.get("sentence"))

    wait_until(blocked, 120, "the worker to see that its token is gone")
    assert "rm /var/lib/nodeagent/node-token.json" in cluster.status(worker)["sentence"]
    worker.run("rm", "/var/lib/nodeagent/node-token.json")
    cluster.wait_ready([worker])
    assert {name: task(machine) for name, machine in world.machines.items()} == tasks
    cluster.ask_consul(servers[0], "kv/nodeagent/demo/owner", "-X", "PUT", "-d", "kept")


def test_recover_works_on_a_last_server_that_was_off_when_two_were_lost(world: World) -> None:
    first, worker = world["server-r1"], world["worker-r1"]
    swarm_id, ran = cluster.swarm(first)["Cluster"]["ID"], task(worker)
    lost = ("server-r2", "server-r3")
    world.destroy(*lost)
    switch_off_and_on(first)
    command = printed_command(first)
    assert command == "nodeagent recover --yes --gone server-r2 --gone server-r3"
    assert without_leader(first)
    code, said = recover(first, "--yes", "--gone", "server-r2")
    assert code == 3, "one that is gone leaves a quorum"
    assert task(worker) == ran, "who has no manager goes on with what it runs"

    said = type_in(first, command)
    assert "server-r1 at 10.10.4.11: this server; its log ends at term " in said
    for name in lost:
        assert f"  {name} at {SERVERS[name]}: answers neither gossip nor connections\n" in said
    assert peers(first) == 1
    assert_intact(first, swarm_id)
    nodes = first.sh("docker node ls --format '{{.Hostname}}'").split()
    assert sorted(nodes) == ["server-r1", "worker-r1"]

    # Consul's leader works off what gossip told before: it may enter one again for a moment.
    def are_forgotten() -> bool | Waiting:
        catalogue = cluster.ask_consul(first, "catalog/nodes")
        return not any(f'"{name}"' in catalogue for name in lost) or Waiting(catalogue)

    wait_until(are_forgotten, 60, "the two to be gone from Consul's catalogue")
    kept = first.sh("ls -d /var/lib/nodeagent/cold/*/*").split()
    assert [path.rpartition("/")[2] for path in kept] == ["consul", "swarm"]
    assert first.sh("stat -c %a /var/lib/nodeagent/cold").strip() == "700"

    def worker_is_back() -> bool | Waiting:
        said = first.sh("docker node ls --format '{{.Hostname}} {{.Status}}'")
        return "worker-r1 Ready" in said or Waiting(said)

    wait_until(worker_is_back, 120, "the worker to follow the new raft")
    # Swarm replaces a global service's task on a worker that takes long to find its managers, as
    # one does on a busy box; its Engine is to be left alone.
    now = wait_until(lambda: task(worker), 120, "a task on the worker")
    print(f"\nthe worker's container: {'ran all the time' if now == ran else 'another one'}")
    engine = worker.sh(STARTS)

    began = time.monotonic()
    world.boot({"server-r2": "10.10.4.12", "server-r4": "10.10.4.14"})  # an old name, and a new one
    cluster.wait_ready(world.machines.values(), 400)
    print(f"\ntwo new servers: all ready after {time.monotonic() - began:.0f} s")
    assert cluster.swarm(world["server-r4"])["Cluster"]["ID"] == swarm_id
    assert worker.sh(STARTS) == engine
    wait_until(lambda: task(worker), 120, "a task on the worker still")
    wait_until(lambda: peers(first) == 3 or Waiting(peers(first)), 60, "three votes")
    assert sorted(cluster.swarm_nodes(first)) == [
        "server-r1",
        "server-r2",
        "server-r4",
        "worker-r1",
    ]


def test_after_recover_a_server_that_was_only_off_rejoins(world: World) -> None:
    """Their owner gives up a server that is only off, and boots it later."""
    first, back = world["server-r1"], world["server-r2"]
    swarm_id, old_id = cluster.swarm(first)["Cluster"]["ID"], cluster.swarm(back)["NodeID"]
    [lost] = {name for name in world.machines if name[:-1] == "server-r"} - {first.name, back.name}
    world.destroy(lost)
    back.kill()
    wait_until(lambda: without_leader(first), 60, "Consul to notice that its leader is gone")

    for change in (
        "start nodeagent-consul",  # its raft is changed, and has not been read
        "start docker",  # Consul leads, the Swarm's state is copied
        "make this node",
        "demote|take",  # both lead, and still know the others
    ):
        command = printed_command(first)
        if command != NOTHING_LEFT:
            cut_power_at(first, command, change)
    command = printed_command(first)
    if command != NOTHING_LEFT:  # the last changes may have been quicker than the power cut
        type_in(first, command)
    assert_intact(first, swarm_id)

    back.boot()

    # Consul's leader takes it in again by itself; to the Swarm it is a stranger.
    def waits() -> bool | Waiting:
        said = str(cluster.status(back).get("sentence"))
        expected = "waiting at swarm for the Engine to reach its Swarm's managers"
        return said == expected or Waiting(said)

    wait_until(waits, 120, "the server that was given up to miss its Swarm")
    code, said = recover(back, "--rejoin")
    assert code == 3
    assert "Nothing is done yet: sudo nodeagent recover --yes --rejoin" in said
    code, said = recover(back, "--yes", "--rejoin")
    assert code == 0
    world.boot({"server-r5": "10.10.4.15"})
    cluster.wait_ready(world.machines.values(), 400)
    assert cluster.swarm(back)["Cluster"]["ID"] == swarm_id
    assert cluster.swarm(back)["NodeID"] != old_id
    assert_intact(first, swarm_id)
    wait_until(lambda: peers(first) == 3 or Waiting(peers(first)), 60, "three votes")
    kept = back.sh("ls -d /var/lib/nodeagent/cold/*/*").split()
    assert [path.rpartition("/")[2] for path in kept] == ["swarm"]
    assert sorted(cluster.swarm_nodes(first)) == [
        "server-r1",
        "server-r2",
        "server-r5",
        "worker-r1",
    ]

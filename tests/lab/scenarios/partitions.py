"""Machines are cut off from the others and let back; no agent claims to be ready meanwhile."""

from __future__ import annotations

import itertools
import json
from collections.abc import Iterable

from tests.lab.clusters import cluster
from tests.lab.observers.membership import assert_one_swarm
from tests.lab.observers.units import restarts
from tests.lab.rig.host import LabError, Waiting, wait_until
from tests.lab.rig.lab import Machine

# A settled agent asks every 10 s who leads; what it asks then, of a Consul that waits for others,
# may take 10 s, and so may the round after it. A busy box gets as much again.
NOTICED_S = 60
ELECTED_S = 90  # an election in the Swarm takes up to 20 s, and may end without a leader
TELLS = ("at quorum", "at consul")


def wait_honest(machines: Iterable[Machine]) -> dict[str, str]:
    """Return what each of them says, once none says that it is ready."""

    def honest() -> dict[str, str] | Waiting:
        said = {machine.name: cluster.status(machine) for machine in machines}
        messages = {name: str(each.get("sentence")) for name, each in said.items()}
        believe = [name for name, each in said.items() if each.get("state") == "ready"]
        return Waiting(messages) if believe else messages

    return wait_until(honest, NOTICED_S, "those cut off to notice it")


def can_change(machine: Machine, mark: str) -> tuple[bool, bool]:
    """Whether Consul's store and the Swarm take a change from here."""
    try:
        key = f"kv/nodeagent/demo/test/{mark}"
        stored = cluster.ask_consul(machine, key, "-X", "PUT", "-d", mark).strip() == "true"
    except LabError:
        stored = False
    words = ("docker", "config", "create", f"{mark}-{machine.name}", "/etc/hostname")
    return stored, machine.run(*words, check=False, timeout_s=60).returncode == 0


def wait_changeable(server: Machine, mark: str) -> None:
    """Return when Consul and the Swarm take a change; each of them may have to elect first."""
    attempts = itertools.count()  # one that has timed out may still have taken its name

    def is_taken() -> bool | Waiting:
        taken = can_change(server, f"{mark}-{next(attempts)}")
        return all(taken) or Waiting(taken)

    wait_until(is_taken, ELECTED_S, f"Consul and the Swarm to take a change on {server.name}")


def raft_peers(server: Machine) -> set[str]:
    return {
        each["Node"]
        for each in json.loads(cluster.ask_consul(server, "operator/raft/configuration"))["Servers"]
    }


def leader(server: Machine) -> str:
    """The address of Consul's leader; "" while there is none, or this Consul does not listen."""
    said = server.sh("curl -sf http://127.0.0.1:8500/v1/status/leader", check=False)
    return said.strip('"').split(":")[0]


def wait_led_by(rest: list[Machine]) -> None:
    """Return when these all follow the same one of themselves, and not one who is cut off."""

    def led() -> bool | Waiting:
        found = {leader(machine) for machine in rest}
        is_one_of_them = len(found) == 1 and found <= {machine.address for machine in rest}
        return is_one_of_them or Waiting(found)

    wait_until(led, ELECTED_S, "a leader of those who are left")


def assert_partition_heals(four: list[Machine], who: str) -> None:
    """Cut off the `leader`, `two` servers or the `worker`, and let them back."""
    swarm = assert_one_swarm(four)
    record = cluster.consul_kv(four[0], "swarm/state")
    before = restarts(four), [cluster.consul_pid(machine) for machine in four]
    peers, leads = raft_peers(four[0]), leader(four[0])
    first = next(machine for machine in four if machine.address == leads)
    others = [machine for machine in four[:3] if machine is not first]
    cut = {"leader": [first], "two": [first, others[0]], "worker": [four[3]]}[who]
    rest = [machine for machine in four if machine not in cut]
    for machine in cut:
        machine.cut()
    try:
        # Two of three servers gone, nobody has a quorum, and nobody says that it has.
        told = wait_honest(four if who == "two" else cut)
        for name, message in told.items():
            assert any(words in message for words in TELLS), (name, message)
        mark = f"cut-{who}"
        for machine in cut:
            if machine is not four[3]:
                assert can_change(machine, mark) == (False, False), machine.name
        if who == "two":
            assert can_change(rest[0], mark) == (False, False)
        else:
            cluster.wait_ready(rest)
            wait_changeable(next(each for each in rest if each in four[:3]), mark)
            wait_led_by(rest)
        for machine in cut:
            assert cluster.status(machine)["state"] != "ready", "its word changed again"
    finally:
        for machine in cut:
            machine.heal()
    cluster.wait_ready(four)
    assert assert_one_swarm(four) == swarm
    wait_led_by(four)
    assert cluster.consul_kv(four[0], "swarm/state") == record
    wait_until(lambda: raft_peers(four[0]) == peers, ELECTED_S, f"the peers to be {peers}")
    assert (restarts(four), [cluster.consul_pid(machine) for machine in four]) == before

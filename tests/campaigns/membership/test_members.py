"""Machines that never come back, that are off for a while, and that are made anew."""

from __future__ import annotations

import functools
import json
import time
from collections.abc import Iterator
from typing import Any

import pytest
import yaml

from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.observers.membership import (
    alone_in_the_swarm,
    entries,
    message,
    no_trace,
    traces,
    voters,
)
from tests.lab.rig.host import LabError, Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine

pytestmark = pytest.mark.in_order

NODES = {
    "server-m1": "10.10.2.11",
    "server-m2": "10.10.2.12",
    "server-m3": "10.10.2.13",
    "worker-m1": "10.10.2.21",
    "worker-m2": "10.10.2.22",
}
GRACE = "60s"
TIMEOUT_S = 600


def members_file(lab: Lab, **changes: object) -> dict[str, Any]:
    usual = {"join": cluster.servers_of(NODES), "reaper": {"after": GRACE}}
    return cluster.cluster_file(lab, **{**usual, **changes})


Nodes = dict[str, Machine]


@pytest.fixture(scope="module")
def nodes(lab: Lab) -> Iterator[Nodes]:
    found = {each.name: each for each in cluster.make(lab, members_file(lab), NODES)}
    try:
        for machine in found.values():
            machine.boot()
        cluster.wait_ready(found.values(), TIMEOUT_S)
        yield found
    finally:
        for machine in found.values():
            machine.destroy()


def rebuild(lab: Lab, nodes: Nodes, name: str) -> Machine:
    """A machine of this name and address with a new disk and nothing but its user-data."""
    nodes[name].destroy()
    nodes[name] = cluster.make(lab, members_file(lab), {name: NODES[name]})[0]
    nodes[name].boot()
    return nodes[name]


def noted(server: Machine, name: str) -> bool | Waiting:
    """Whether it is written down that this node is gone."""
    try:
        return bool(cluster.consul_kv(server, f"gone/{name}"))
    except LabError:
        return Waiting(message(server))


def test_dead_nodes_are_removed_and_replaced_and_one_that_is_off_for_a_while_stays(
    lab: Lab, nodes: Nodes
) -> None:
    """All at once: meanwhile a server is made anew, under its name."""
    first, away, dead = nodes["server-m1"], nodes["worker-m1"], nodes["worker-m2"]
    own, [old] = cluster.swarm(away)["NodeID"], entries(first, "server-m3")
    assert traces(first, dead.name), "what is looked for can be found"
    began = time.monotonic()

    def say(what: str) -> None:
        print(f"{time.monotonic() - began:5.0f} s  {what}")

    away.kill()
    dead.kill()
    wait_until(lambda: noted(first, away.name), TIMEOUT_S, "the worker that is off to be noted")
    wait_until(lambda: noted(first, dead.name), TIMEOUT_S, "the dead worker to be noted")
    say(f"noted: {message(first)}")
    away.boot()
    again = rebuild(lab, nodes, "server-m3")
    cluster.wait_ready([again, away], TIMEOUT_S)
    say("the new server and the worker that was off are ready")
    wait_until(lambda: alone_in_the_swarm(first, again), TIMEOUT_S, "the server's old entry to go")
    say("the server's old entry is gone")
    assert entries(first, again.name)[0]["ID"] != old["ID"]
    assert entries(first, again.name)[0]["ManagerStatus"] == "Reachable"
    three = sorted(each for each in NODES if each.startswith("server"))
    wait_until(lambda: voters(first) == three or Waiting(voters(first)), 120, "three voters")
    say("it has its vote in Consul")
    wait_until(lambda: no_trace(first, dead.name), TIMEOUT_S, "the dead worker to be reaped")
    say(f"no trace of {dead.name}, after a grace of {GRACE}")
    nodes.pop(dead.name).destroy()
    assert cluster.swarm(away)["NodeID"] == own
    wait_until(lambda: alone_in_the_swarm(first, away), 60, "the worker to be a member as it was")
    wait_until(lambda: not noted(first, away.name) or Waiting("noted"), 60, "it to be forgotten")
    journal = first.journal("nodeagent") + nodes["server-m2"].journal("nodeagent")
    assert f"remove {dead.name} from Consul" in journal
    assert f"remove {away.name}" not in journal


def given(server: Machine, machine: Machine) -> dict[str, Any]:
    """Labels and availability that the Swarm has for this machine now."""
    own = cluster.swarm(machine)["NodeID"]
    found = json.loads(server.sh(f"docker node inspect -f '{{{{json .Spec}}}}' {own}"))
    return {"Labels": found["Labels"], "Availability": found["Availability"]}


def test_a_node_that_was_removed_joins_again_and_has_its_labels_there(nodes: Nodes) -> None:
    """By `docker node rm --force`, and by an Engine that gets its older data back."""
    first, worker = nodes["server-m1"], nodes["worker-m1"]
    wanted = {"Labels": {"tier": "db"}, "Availability": "drain"}

    def is_anew(old: str) -> bool | Waiting:
        own = cluster.swarm(worker)["NodeID"]
        if own in ("", old):
            return Waiting(f"{cluster.status(worker).get('sentence')}; {own}")
        is_alone = alone_in_the_swarm(first, worker)
        if is_alone is not True:
            return is_alone
        return given(first, worker) == wanted or Waiting(given(first, worker))

    old = cluster.swarm(worker)["NodeID"]
    first.sh(f"docker node update --label-add tier=db --availability drain {old}")

    def is_noted() -> bool | Waiting:
        try:
            return "drain" in cluster.consul_kv(first, f"swarm/places/{worker.name}")
        except LabError:
            return Waiting(message(first))

    wait_until(is_noted, TIMEOUT_S, "its label and its availability to be noted")
    first.sh(f"docker node rm --force {old}")
    wait_until(lambda: is_anew(old), TIMEOUT_S, "the worker that was removed to be back")
    second = cluster.swarm(worker)["NodeID"]
    stop, start = (f"systemctl {verb} docker.socket docker.service" for verb in ("stop", "start"))
    worker.sh(f"{stop} && cp -a /var/lib/docker/swarm /root/older && {start}", timeout_s=120)
    wait_until(lambda: is_anew(old), TIMEOUT_S, "the worker to be ready")
    worker.sh("docker swarm leave")
    wait_until(lambda: is_anew(second), TIMEOUT_S, "the worker to be a member anew")
    third = cluster.swarm(worker)["NodeID"]
    worker.sh(
        f"{stop} && rm -r /var/lib/docker/swarm && mv /root/older /var/lib/docker/swarm && {start}",
        timeout_s=120,
    )
    wait_until(lambda: is_anew(third), TIMEOUT_S, "the Engine with older data to join again")
    assert cluster.swarm(worker)["NodeID"] != second
    cluster.wait_ready([worker], TIMEOUT_S)


def test_a_renamed_worker_goes_on_and_its_old_name_ends(nodes: Nodes) -> None:
    first, worker = nodes["server-m1"], nodes["worker-m1"]
    own = cluster.swarm(worker)["NodeID"]
    names = ("web1", worker.name)
    for old, new in zip((worker.name, "web1"), names, strict=True):
        worker.sh(f"echo {new} > /etc/hostname && hostname {new} && systemctl restart nodeagent")

        def is_known(name: str = new) -> bool | Waiting:
            rows = entries(first, name)
            is_ready = [(row["ID"], row["Status"]) for row in rows] == [(own, "Ready")]
            return is_ready or Waiting(f"{cluster.status(worker).get('sentence')}; {rows}")

        def has_ended(name: str = old) -> bool | Waiting:
            return no_trace(first, name)

        wait_until(is_known, TIMEOUT_S, f"the Swarm to know it as {new}")
        wait_until(has_ended, TIMEOUT_S, f"{old} to end")
    cluster.wait_ready([worker], TIMEOUT_S)


OWN_HOST_NAME = "/run/systemd/system/docker.service.d/name.conf"


def test_an_engine_that_has_the_name_of_another_node_gets_its_own(nodes: Nodes) -> None:
    """The Swarm's own race cannot be had at will. An Engine that keeps a name has the same end."""
    first = nodes["server-m1"]
    wrong = {nodes["server-m2"]: "worker-m1", nodes["worker-m1"]: "server-m3"}
    for machine, name in wrong.items():
        machine.write(OWN_HOST_NAME, "[Service]\nProtectHostname=yes\n")
        machine.sh(
            f"systemctl stop nodeagent; systemctl daemon-reload; hostname {name}; "
            f"systemctl restart docker; hostname {machine.name}; "
            f"rm {OWN_HOST_NAME}; systemctl daemon-reload; systemctl start nodeagent",
            timeout_s=120,
        )

    def says(machine: Machine) -> bool | Waiting:
        said = cluster.status(machine).get("sentence", "")
        return f"the Swarm calls this node {wrong[machine]}" in said or Waiting(said)

    def each_is_listed_once() -> bool | Waiting:
        said = first.sh("docker node ls --format '{{.Hostname}} {{.Status}}'", check=False)
        rows = sorted(said.splitlines())
        return rows == sorted(f"{name} Ready" for name in nodes) or Waiting(rows)

    for machine in wrong:
        wait_until(functools.partial(says, machine), 120, f"{machine.name} to notice it")
        assert not each_is_listed_once()
        # The agent has begun to count, and its grace period is not what is tried here.
        machine.sh(f"sed -i 's/^[0-9]*/0/' {paths.HOSTNAME_MISMATCH}")
    wait_until(each_is_listed_once, TIMEOUT_S, "each node to have its own name")
    cluster.wait_ready(nodes.values(), TIMEOUT_S)


def edit(machine: Machine, **changes: object) -> None:
    """Other values in a node's spec, which the agent reads in its next round."""
    spec = {**yaml.safe_load(machine.read(str(paths.SPEC))), **changes}
    machine.write(str(paths.SPEC), yaml.safe_dump(spec), 0o600)


def test_a_server_that_was_replaced_counts_no_more_until_it_is_back(lab: Lab, nodes: Nodes) -> None:
    """Else those that were replaced are soon a majority of the Swarm's managers."""
    first, away = nodes["server-m1"], nodes["server-m2"]
    long_grace = {"after": "24h"}
    for name in ("server-m1", "server-m2", "server-m3"):
        edit(nodes[name], reaper=long_grace)
    [new] = cluster.make(lab, members_file(lab, reaper=long_grace), {"server-m4": "10.10.2.14"})

    def role(wanted: str) -> bool | Waiting:
        rows = entries(first, away.name)
        return [row["ManagerStatus"] for row in rows] == [wanted] or Waiting(
            f"{message(first)}; {rows}"
        )

    away.kill()
    try:
        new.boot()
        cluster.wait_ready([new], TIMEOUT_S)
        wait_until(lambda: role(""), TIMEOUT_S, "the manager that is away to be demoted")
        away.boot()
        cluster.wait_ready([away], TIMEOUT_S)
        wait_until(lambda: role("Reachable"), TIMEOUT_S, "it to be a manager again")
        cluster.wait_ready(nodes.values())
    finally:
        cluster.retire(new)


def test_a_fourth_and_a_fifth_server_become_managers_without_a_restart_of_the_others(
    lab: Lab, nodes: Nodes
) -> None:
    """Then the others' specs say so, too; nobody's Consul or Engine restarts for it."""
    servers = [machine for name, machine in nodes.items() if name.startswith("server")]
    pids = [cluster.consul_pid(machine) for machine in servers]
    more = {"server-m4": "10.10.2.14", "server-m5": "10.10.2.15"}
    made = cluster.make(lab, members_file(lab, servers=5), more)
    try:
        for machine in made:
            nodes[machine.name] = machine
            machine.boot()
        cluster.wait_ready(made, TIMEOUT_S)
        for machine in servers:
            edit(machine, servers=5)
        names = sorted(each for each in nodes if each.startswith("server"))
        wait_until(lambda: voters(servers[0]) == names or Waiting(voters(servers[0])), 90, "votes")

        def kept() -> bool | Waiting:
            said = cluster.ask_consul(servers[0], "operator/autopilot/configuration")
            return json.loads(said)["MinQuorum"] == 5 or Waiting(said)

        wait_until(kept, 90, "Consul to keep five")
        listed = cluster.swarm_nodes(servers[0])
        assert all(listed[name]["ManagerStatus"] in ("Reachable", "Leader") for name in names)
        cluster.wait_ready(nodes.values())
        after = [cluster.consul_pid(machine) for machine in servers]
        assert after == pids
        # One of them dies for good, and is reaped: demoted first.
        edit(servers[0], servers=5, reaper={"after": "20s", "evidence": "/root/gone"})
        servers[0].write("/root/gone", "#!/bin/sh\ntest -e /root/$1\n", 0o755)
        made[-1].kill()
        wait_until(
            lambda: "does not confirm it" in servers[0].journal("nodeagent") or Waiting("no word"),
            TIMEOUT_S,
            "the program to contradict",
        )
        assert traces(servers[0], "server-m5")
        servers[0].write(f"/root/{made[-1].name}", "")
        wait_until(lambda: no_trace(servers[0], "server-m5"), TIMEOUT_S, "it to be reaped")
        assert voters(servers[0]) == names[:-1]
    finally:
        for machine in made:
            nodes.pop(machine.name, None)
            machine.destroy()

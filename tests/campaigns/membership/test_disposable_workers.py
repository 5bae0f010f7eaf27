"""A group of disposable workers grows and shrinks: labels, balance, and nothing is left over."""

from __future__ import annotations

import json
import os
import re
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from nodeagent.core import paths
from tests.lab.clusters import cluster, owners_machines
from tests.lab.observers import traffic
from tests.lab.observers.membership import wait_listed_ready
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios import backups

pytestmark = pytest.mark.in_order

FIRST = {"server-g1": "10.10.8.11", "worker-g1": "10.10.8.21"}
SECOND = {"worker-g2": "10.10.8.22"}
MOST = 20
#: How many workers come and go in each round. The last two get addresses that others have had.
GROUPS = [MOST - 2] * int(os.environ.get("NODEAGENT_LAB_ROUNDS", "1")) + [2]


@pytest.fixture(scope="module")
def site(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[owners_machines.Site]:
    keys: dict[str, Any] = {"machine": "disposable", "labels": {"disk": "ssd"}, "balance": True}
    with owners_machines.site(lab, tmp_path_factory.mktemp("owner"), **keys) as made:
        made.begin(FIRST)
        yield made


def test_a_node_that_comes_gets_its_labels_and_its_share(site: owners_machines.Site) -> None:
    server = site["server-g1"]
    on_ssd = "--constraint=node.labels.disk==ssd"
    # A worker is ready before a server has given it its labels.
    wait_until(lambda: backups.labels(server).keys() == FIRST.keys(), 120, "both to have labels")
    traffic.make_network(server, server)
    traffic.create(server, "six", f"{traffic.START_FIRST} {on_ssd}", replicas=6)
    traffic.start_client(server, "six")
    before = traffic.tasks(server, "six")
    assert Counter(before.values()) == dict.fromkeys(FIRST, 3)
    spec = traffic.inspect(server, "six")["Spec"]
    [newcomer] = site.make(SECOND)

    def is_spread() -> bool | Waiting:
        counts = Counter(traffic.tasks(server, "six").values())
        is_over = cluster.status(server)["steps"]["drain"]["sentence"] == "tasks are spread"
        # The Swarm counts an old task while it places the new one, so one task may be astray.
        is_even = sorted(counts.values()) in ([2, 2, 2], [1, 2, 3])
        return (is_over and is_even) or Waiting(counts)

    with traffic.counting(server) as answers:
        site.boot([newcomer])
        wait_until(is_spread, 300, "the tasks to be spread")
    print("balance:", answers)
    assert not answers.failed, answers.failed
    assert traffic.written(traffic.inspect(server, "six")["Spec"]) == spec
    server.sh("systemctl stop client; docker rm -f client; docker service rm six")

    newcomer.sh(f"sed -i 's/disk: ssd/disk: ssd\\n  vault: open/' {paths.SPEC}")
    backups.wait_said(newcomer, "nodeagent status", "vault=open is not among the servers'")
    assert "vault" not in backups.labels(server)["worker-g2"]


def traces(server: Machine) -> dict[str, list[str]]:
    """All that the Swarm and Consul list, of which any node has something."""

    def ask(path: str) -> Any:
        return json.loads(cluster.ask_consul(server, path))

    found = {
        "swarm": server.sh("docker node ls --format '{{.Hostname}}'").split(),
        "members": [member["Name"] for member in ask("agent/members")],
        "catalogue": [node["Node"] for node in ask("catalog/nodes")],
        "tokens": [token["Description"] for token in ask("acl/tokens")],
        "policies": [policy["Name"] for policy in ask("acl/policies")],
        "sessions": [session["Node"] for session in ask("session/list")],
        "keys": ask("kv/?keys"),
    }
    return {kind: sorted(names) for kind, names in found.items()}


def wait_forgotten(server: Machine, nodes: list[str]) -> None:
    def is_so() -> bool | Waiting:
        names = [name for listed in traces(server).values() for name in listed]
        left = [name for name in names if re.search(f"({'|'.join(nodes)})(?![0-9])", name)]
        return not left or Waiting(left)

    wait_until(is_so, 300, "the nodes to be forgotten")


def go(machine: Machine) -> None:
    """Most are shut down, as a group does it; some just vanish."""
    if machine.name.endswith("0"):
        machine.kill()
    else:
        machine.power_off(timeout_s=200)


def test_a_group_grows_to_twenty_and_shrinks_to_two_and_leaves_nothing_behind(
    site: owners_machines.Site,
) -> None:
    server = site["server-g1"]
    if "worker-g2" not in site.machines:
        site.boot(site.make(SECOND))
    staying = list(site.machines)
    wait_listed_ready(server, staying)
    for round_, size in enumerate(GROUPS):
        began = time.monotonic()
        addresses = {f"worker-{round_}x{n}": f"10.10.8.{30 + n}" for n in range(size)}
        group = site.make(addresses)
        for machine in group:
            machine.boot()
        cluster.wait_ready(group, 600)
        wait_until(
            lambda: backups.labels(server).keys() == site.machines.keys(),
            120,
            "all to have their labels",
        )
        server.sh("nodeagent backup --now", timeout_s=200)  # which names the workers with copies
        grown = time.monotonic()
        with ThreadPoolExecutor(len(group)) as pool:
            list(pool.map(go, group))
        off = time.monotonic()

        wait_forgotten(server, [name for name in addresses if not name.endswith("0")])
        said_s = time.monotonic() - off
        wait_forgotten(server, list(addresses))
        print(f"up in {grown - began:.0f} s; forgotten after {said_s:.0f} s", end=", ")
        print(f"those that vanished after {time.monotonic() - off:.0f} s")
        for machine in group:
            site.machines.pop(machine.name).destroy()
    left = traces(server)
    assert left["swarm"] == left["members"] == left["catalogue"] == sorted(staying)
    for key in left["keys"]:
        if key.endswith("/changes"):
            continue  # the last dozen that a node has seen, among them who came and went
        value = cluster.ask_consul(server, f"kv/{key}?raw")
        assert not re.search(r"worker-\d+x", value), key

"""The rule itself: which quorums and which services forbid a disruption."""

from __future__ import annotations

from typing import Any

import pytest

from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.shared import disruption as shared_disruption
from nodeagent.shared.disruption import ClusterView, Disruption
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes.local_data import LocalData
from nodeagent.shared.volumes.mounts import SharedStorage
from tests.unit.simulation.orchestrator import Task, listed_service

NODES = [
    SwarmNode("1", "a", "manager", "ready", labels={"db": "yes"}),
    SwarmNode("2", "b", "worker", "ready", labels={"db": "yes"}),
    SwarmNode("3", "c", "worker", "down", "drain"),
    SwarmNode("4", "a", "worker", "down"),  # from before `a` was rebuilt
]
VOLUME = {"Type": "volume", "Source": "data"}
DISPOSABLE = {"Labels": {"nodeagent.disposable": "true"}}
SHARED = SharedStorage.find(
    "/dev/vda / ext4 rw 0 0\nfiler:/x /mnt/the\\040filer nfs4 rw 0 0\n",
    [
        {"Name": "data", "Driver": "local", "Options": None},
        {"Name": "external", "Driver": "local", "Options": {"type": "cifs"}},
    ],
)


def bind(source: str, **keys: object) -> dict[str, object]:
    return {"Type": "bind", "Source": source, **keys}


def volume(driver: str = "local", **options: str) -> dict[str, object]:
    return {**VOLUME, "VolumeOptions": {"DriverConfig": {"Name": driver, "Options": options}}}


def find(
    mount: object, on: str = "1", placement: object = None, state: str = "running", **spec: Any
) -> list[LocalData]:
    """Judge the service `db`, which has a task on each node whose id is in `on`."""
    template = {"ContainerSpec": {"Mounts": [mount]}, "Placement": placement}
    spec = {"Name": "db", "Mode": {"Replicated": {}}, "TaskTemplate": template, **spec}
    tasks = [Task("db", 1, node_id, state, is_wanted=True) for node_id in on]
    tasks.append(Task("db", 1, "2", "shutdown", is_wanted=False))
    return list(
        shared_disruption.find_local_data(
            SwarmListing([listed_service(spec)], [task.listed for task in tasks], NODES),
            {"a": SHARED},
        )
    )


@pytest.mark.parametrize(
    ("mount", "is_local"),
    [
        (VOLUME, True),
        ({**VOLUME, "ReadOnly": True}, True),
        (bind("/srv/db"), True),
        (bind("/mnt/the filers"), True),
        (volume(type="none", o="bind", device="/srv/db"), True),
        (volume(type="ext4", device="/dev/sdb"), True),
        (volume("local-persist"), True),
        ({"Type": "volume"}, False),
        ({"Type": "tmpfs"}, False),
        (bind("/srv/db", ReadOnly=True), False),
        (bind("/var/run/docker.sock"), False),
        (bind("/mnt/the filer/db"), False),
        (volume(type="none", o="rw,bind", device="/mnt/the filer"), False),
        (volume(type="nfs", o="addr=filer"), False),
        (volume("rclone"), False),
        ({**VOLUME, "Source": "external"}, False),
        ({**VOLUME, "VolumeOptions": DISPOSABLE}, False),
    ],
    ids=str,
)
def test_only_the_owners_data_on_one_node_counts(mount: object, is_local: bool) -> None:
    assert bool(find(mount)) == is_local


@pytest.mark.parametrize(
    ("arguments", "nodes"),
    [
        pytest.param({"placement": {"Constraints": ["node.hostname==a"]}}, "", id="pinned"),
        pytest.param({"placement": {"Constraints": ["node.labels.db==yes"]}}, "a", id="two-suit"),
        pytest.param({"placement": {"Constraints": ["node.hostname!=b"]}}, "a", id="one-is-down"),
        pytest.param({"on": "12"}, "ab", id="two-replicas"),
        pytest.param({"on": "12", "placement": {"MaxReplicas": 1}}, "ab", id="room-on-a-third"),
        pytest.param(
            {"on": "12", "placement": {"Constraints": ["node.labels.db==yes"], "MaxReplicas": 1}},
            "",
            id="all-its-nodes-are-full",
        ),
        pytest.param({"state": "starting"}, "a", id="not-healthy-yet"),
        pytest.param({"state": "ready"}, "", id="only-assigned-after-a-failure"),
        pytest.param({"Mode": {"Global": {}}}, "", id="global"),
        pytest.param(DISPOSABLE, "", id="disposable"),
    ],
)
def test_a_service_counts_if_another_node_could_take_its_task(
    arguments: dict[str, Any], nodes: str
) -> None:
    assert "".join(each.node for each in find(VOLUME, **arguments)) == nodes


def test_the_advice_keeps_each_replica_on_its_node() -> None:
    pinning = find(VOLUME, on="12")[0].pinning
    assert pinning.stack_line == (
        "placement: {constraints: [node.labels.db.data==true], max_replicas_per_node: 1}"
    )
    assert find(VOLUME, on="112")[0].pinning is None


def test_the_advice_names_a_rebuilt_node_by_its_id() -> None:
    pinning = find(VOLUME, on="12")[0].pinning
    assert [command.split()[-1] for command in pinning.commands[:2]] == ["1", "b"]


def voters(text: str) -> dict[str, bool]:
    """A capital letter answers."""
    return {name.lower(): name.isupper() for name in text}


@pytest.mark.parametrize(
    ("disruption", "consul", "managers", "servers", "message"),
    [
        ("reboot", "ABC", "ABC", 3, ""),
        ("reboot", "ABCDe", "ABCDe", 5, ""),
        ("reboot", "AB", "AB", 2, ""),
        ("reboot", "aBC", "aBC", 3, ""),
        ("drain", "ABc", "ABc", 3, ""),
        ("restart-consul", "ABC", "ABc", 3, ""),
        ("restart-engine", "ABc", "aBc", 3, ""),
        ("restart-engine", "AB", "ABC", 3, ""),
        ("reboot", "AB", "ABC", 3, "there are only 2 of 3 Consul servers"),
        ("restart-consul", "ABc", "ABC", 3, "Consul server c does not answer"),
        ("restart-consul", "ABc", "ABC", 2, "Consul server c does not answer"),
        ("restart-engine", "ABc", "ABC", 3, "Consul server c does not answer"),
        ("restart-engine", "ABC", "ABc", 3, "Swarm manager c does not answer"),
        ("restart-engine", "ABC", "AB", 3, "there are only 2 of 3 Swarm managers"),
        ("leave", "AB", "AB", 1, ""),
        ("leave", "AB", "AB", 3, "without a there would be 1 Consul servers (b)"),
        ("demote", "ABC", "ABc", 2, "without a there would be 1 Swarm managers (b)"),
    ],
)
def test_no_quorum_is_lost_even_by_force(
    disruption: Disruption, consul: str, managers: str, servers: int, message: str
) -> None:
    view = ClusterView(voters(consul), voters(managers), servers=servers)
    objection = shared_disruption.objection(view, "a", disruption, is_forced=True)
    assert bool(objection) == bool(message)
    assert objection is None or objection.message.startswith(message)


def test_a_rebuilt_managers_old_entry_still_votes() -> None:
    nodes = [
        SwarmNode("old", "b", "manager", "down"),
        *(SwarmNode(name, name, "manager", "ready", is_reachable=True) for name in "abc"),
    ]
    view = ClusterView(managers=shared_disruption.reachable_managers(nodes))
    objection = shared_disruption.objection(view, "b", "restart-engine")
    assert "b (old) does not answer" in objection.message

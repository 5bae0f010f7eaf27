"""Each node gets the password of its own repository, and restored services wait for their data."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from nodeagent.agent.features.volumes import hold_services, node_files
from nodeagent.agent.features.volumes.cluster_records import ClusterRecords
from nodeagent.agent.features.volumes.hold_services import Swarm
from nodeagent.agent.features.volumes.repository_names_and_passwords import password
from nodeagent.core import json_records, paths
from nodeagent.core.errors import Secret
from nodeagent.machine.model import Entry
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService, SwarmTask
from nodeagent.shared.records.backup_records import FormerNode, RestoreRecord
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.volume_records import RestoreOrder, RestoreState
from nodeagent.spec.cluster_secrets import ServerSecrets
from nodeagent.spec.keys_and_defaults.backups import Backups, Volumes
from tests.unit.clusters.native import cycle, ready_cluster, run_until_idle
from tests.unit.fakes import World


def with_repository(world: World, repository: str | None) -> World:
    for machine in world.machines.values():
        machine.spec = replace(
            machine.spec, backups=Backups(volumes=Volumes(repository=repository))
        )
    run_until_idle(world)
    return world


def test_a_password_is_what_the_manual_derives_with_openssl() -> None:
    """printf 'restic cluster' | openssl dgst -sha256 -hmac key"""
    assert password(ServerSecrets(Secret("key"), (), {}), "cluster") == (
        "d770c86cc341a901fb8450a547892b8320dfb0e534729aad9526d7c2987709b7"
    )


def test_a_machine_with_the_name_of_another_never_uses_its_repository() -> None:
    world = with_repository(ready_cluster(), "/mnt/away")
    grants = [node_files.read_grant(each.files) for each in world.machines.values()]
    assert len({grant.password for grant in grants if grant}) == len(world.machines)
    worker = world.machines["worker21"]
    former = node_files.read_grant(worker.files)
    for file in (paths.VOLUMES_SECRET, paths.VOLUMES_GRANT):
        worker.files.remove(file)
    cycle(worker)
    assert node_files.read_grant(worker.files) is None
    run_until_idle(world)
    assert node_files.read_grant(worker.files) not in (None, former)

    with_repository(world, None)
    assert node_files.read_grant(worker.files) is None


KEYS = KvKeys("nodeagent/demo/")
LABEL = {"nodeagent.volumes.db": "restored"}
LABELLED = "record in the labels of {} whose volumes it has restored"
RELEASED = "remove the constraint by which db has waited for its volumes"


def order(node: str, state: RestoreState, volume: str = "") -> RestoreOrder:
    return RestoreOrder(f"{node}{volume}", 5.0, node, "", "old", volume, ("db",), state=state)


@pytest.mark.parametrize(
    ("orders", "unassigned", "task_on", "expected"),
    [
        pytest.param([], True, "lost", [], id="its node has no replacement"),
        pytest.param([], False, "lost", [], id="its task seems to run on the lost node"),
        pytest.param([order("a", "pending")], False, "", [], id="it is being restored"),
        pytest.param([order("a", "done")], False, "", [LABELLED.format("a")], id="restored"),
        pytest.param(
            [order("a", "done"), order("b", "pending")], False, "", [], id="on one node of two"
        ),
        pytest.param([order("a", "done", "tables")], False, "", [], id="one volume of two"),
        pytest.param(
            [replace(order("a", "done"), at=1.0)], False, "", [], id="before the last restore"
        ),
        pytest.param([], False, "b", [RELEASED], id="its node has survived"),
    ],
)
def test_a_held_service_starts_only_where_all_its_data_is(
    orders: list[RestoreOrder], unassigned: bool, task_on: str, expected: list[str]
) -> None:
    mounts = [{"Type": "volume", "Source": name} for name in ("tables", "log")]
    template: dict[str, Any] = {
        "ContainerSpec": {"Mounts": mounts},
        "Placement": {"Constraints": [hold_services.constraint("db")]},
    }
    spec = {"Name": "db", "TaskTemplate": template, "Mode": {"Replicated": {"Replicas": 1}}}
    running = {"DesiredState": "running", "Status": {"State": "running"}}
    swarm = Swarm(
        [SwarmService({"ID": "1", "Spec": spec})],
        [SwarmTask({"ServiceID": "1", "NodeID": task_on, **running})] if task_on else [],
        [
            SwarmNode("lost", "lost", "worker", "unknown", labels=LABEL),
            *(SwarmNode(name, name, "worker", "ready") for name in "ab"),
        ],
    )
    former = (FormerNode("lost", False, "", "", services_with_data=("db",)),) if unassigned else ()
    records = {KEYS.restore_order(each.id): each for each in orders} | {
        KEYS.restored: RestoreRecord("", 1.0, 5.0, "a", "", True, former)
    }
    entries = {key: Entry(json_records.dump(record), 1) for key, record in records.items()}
    changes = hold_services.changes(ClusterRecords(KEYS, entries, {}), swarm)
    assert list(map(str, changes)) == expected


@pytest.mark.parametrize(("task_state", "expected"), [("pending", []), ("running", [RELEASED])])
def test_a_global_service_keeps_its_label_until_its_task_is_placed(
    task_state: str, expected: list[str]
) -> None:
    """The Swarm never replaces a pending task for a constraint that its service has lost."""
    template = {"Placement": {"Constraints": [hold_services.constraint("db")]}}
    spec = {"Name": "db", "TaskTemplate": template, "Mode": {"Global": {}}}
    task = {"ServiceID": "1", "NodeID": "a", "DesiredState": "running"}
    swarm = Swarm(
        [SwarmService({"ID": "1", "Spec": spec})],
        [SwarmTask({**task, "Status": {"State": task_state}})],
        [SwarmNode("a", "a", "worker", "ready", labels=LABEL)],
    )
    entries = {KEYS.restore_order("a"): Entry(json_records.dump(order("a", "done")), 1)}
    changes = hold_services.changes(ClusterRecords(KEYS, entries, {}), swarm)
    assert list(map(str, changes)) == expected

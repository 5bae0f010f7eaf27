"""A service waits for its volumes, whatever is deployed meanwhile, and starts only on them."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from nodeagent.agent.features.volumes.cluster_records import ClusterRecords, LiveNode
from nodeagent.agent.features.volumes.transfer import restore_coordinator
from nodeagent.core import json_records
from nodeagent.machine.model import Entry
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService, SwarmTask
from nodeagent.shared.backups import holds
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.volume_records import (
    RepositoryRecord,
    RestoreResult,
    RestoreState,
    VolumeReport,
    VolumeRestore,
    VolumeState,
    WantedVolume,
)
from nodeagent.shared.swarm_listing import SwarmListing

KEYS = KvKeys("nodeagent/demo/")
MOUNT = {"Type": "volume", "Source": "tables"}
LABEL = {"nodeagent.volumes.db": "restored"}
LIVE_COPY = {"nodeagent.data.tables": "true"}
HELD = "add the constraint by which db waits for its volumes"
RELEASED = "remove the constraint by which db has waited for its volumes"
LABELLED = "record in the labels of a whose volumes it has"
PENDING = RestoreResult()
BECOMES = "record that a restore of volumes on a is {}"


def restore(state: RestoreState, node: str = "a", **values: Any) -> VolumeRestore:
    volumes, values = (WantedVolume("tables", MOUNT),), {"since": 5.0, **values}
    return VolumeRestore(node, 5.0, volumes, ("db",), "old", node, "id", state, "batch", **values)


def changes(
    *records: VolumeRestore | RepositoryRecord,
    is_held: bool = True,
    is_labelled: bool = False,
    has_live_copy: bool = False,
    running_since: str = "",
    result: RestoreResult = PENDING,
    consul_id: str = "id",
) -> list[str]:
    """Return what a server does next, apart from publishing the awaited volumes.

    The node `a` has the task, the label and the result, and blocks the volume.
    """
    placement = {"Constraints": [holds.constraint("db")] * is_held}
    template = {"ContainerSpec": {"Mounts": [MOUNT]}, "Placement": placement}
    spec = {"Name": "db", "TaskTemplate": template, "Mode": {"Replicated": {"Replicas": 1}}}
    status = {"State": "running", "Timestamp": f"1970-01-01T{running_since}Z"}
    task = {"ServiceID": "1", "NodeID": "a", "DesiredState": "running", "Status": status}
    swarm = SwarmListing(
        [SwarmService({"ID": "1", "Spec": spec})],
        [SwarmTask(task)] if running_since else [],
        [
            SwarmNode("a", "a", "worker", "ready", labels=LABEL if is_labelled else {}),
            SwarmNode("b", "b", "worker", "ready", labels=LIVE_COPY if has_live_copy else {}),
        ],
    )
    entries = {}
    for each in records:
        is_restore = isinstance(each, VolumeRestore)
        key = KEYS.volume_restore(each.node) if is_restore else KEYS.repository("old")
        entries[key] = Entry(json_records.dump(each), 1)
    nodes = {"a": LiveNode(consul_id, "new", VolumeReport(restores={"a": result}), ("tables",))}
    cluster = ClusterRecords(KEYS, entries, nodes)
    for change in restore_coordinator.publish_awaited(cluster, cluster.restores, swarm):
        entries[KEYS.awaited_volumes] = Entry(vars(change)["value"], 1)
    return list(map(str, restore_coordinator.changes(cluster, swarm, now=60.0)))


def test_a_constraint_that_a_deployment_has_removed_comes_back() -> None:
    assert changes(restore("waiting", is_awaited=True)) == []
    assert changes(restore("waiting", is_awaited=True), is_held=False) == [HELD]


def test_a_service_that_has_its_data_runs_on_until_all_of_the_batch_is_downloaded() -> None:
    downloaded = RestoreResult("downloaded")
    both = (restore("downloading"), restore("downloading", "b"))
    assert changes(*both, is_held=False, result=downloaded) == []
    assert changes(both[0], is_held=False, result=downloaded) == [BECOMES.format("exchanging")]


@pytest.mark.parametrize(("is_awaited", "state"), [(False, "ended"), (True, "waiting")])
def test_after_a_failure_only_a_service_without_data_waits(is_awaited: bool, state: str) -> None:
    failed = RestoreResult("failed", message="the disk is full")
    running = restore("downloading", is_awaited=is_awaited)
    assert changes(running, result=failed) == [BECOMES.format(state)]


def test_the_result_of_an_earlier_machine_with_the_same_name_does_not_count() -> None:
    done = RestoreResult("done")
    assert changes(restore("exchanging"), result=done) == [BECOMES.format("done")]
    assert changes(restore("exchanging"), result=done, consul_id="another") == []


def test_the_replicas_of_a_service_wait_for_all_of_its_nodes() -> None:
    assert changes(restore("done")) == [LABELLED]
    assert changes(restore("done"), restore("exchanging", "b")) == []


@pytest.mark.parametrize(
    ("running_since", "expected"),
    [("", []), ("00:00:05", []), ("00:00:20", [BECOMES.format("ended")])],
)
def test_a_restore_ends_when_a_task_runs_that_has_started_after_the_exchange(
    running_since: str, expected: list[str]
) -> None:
    done = RestoreResult("done", exchanged_at=10.0)
    found = changes(restore("done"), is_labelled=True, running_since=running_since, result=done)
    assert found == expected


def test_a_constraint_is_removed_only_by_a_restore_that_has_ended() -> None:
    """Consul may have lost its data."""
    assert changes() == []
    assert changes(restore("ended")) == [RELEASED]


def test_a_machine_with_the_name_of_a_lost_one_awaits_its_volumes_once() -> None:
    lost = RepositoryRecord("old", "a", (VolumeState("tables", ("db",), 1.0, taken_at=2.0),))
    assert changes(lost, is_held=False) == [
        "record that a lacks the volumes of the machine that it replaces"
    ]
    assert changes(lost, replace(restore("ended"), replaces=("old",)), is_held=False) == []
    assert changes(lost, is_held=False, has_live_copy=True) == []

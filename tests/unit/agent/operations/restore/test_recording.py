"""A restore is recorded as a whole, and whatever a killed command leaves is completed."""

from __future__ import annotations

from dataclasses import replace

import pytest

from nodeagent.agent.features.volumes.cluster_records import ClusterRecords
from nodeagent.agent.operations.restore import recording
from nodeagent.core import json_records
from nodeagent.machine.model import Op
from nodeagent.machine.swarm.services import STACK_LABEL, SwarmService
from nodeagent.shared.records.volume_records import VolumeRestore
from tests.unit.agent.operations.restore.history import NAMES, service
from tests.unit.agent.operations.restore.moving_cluster import KEYS
from tests.unit.agent.operations.restore.test_moves import RESTORE, advice_after, assert_settled_on

RESTORE_STACK = "nodeagent restore demo shop"


def restores(cluster):
    return ClusterRecords.read(cluster.server.spec, cluster.server.host).restores


def kill_once_recorded(cluster, command):
    def kill():
        if restores(cluster):
            cluster.changed = lambda: None
            raise KeyboardInterrupt

    cluster.changed = kill
    with pytest.raises(KeyboardInterrupt):
        cluster.type(command)


@pytest.fixture
def stack(cluster):
    """Each volume belongs to its own service of the stack `shop`."""
    cluster.back_up()
    cluster.service = service("db")
    cluster.stop_task()
    for name in NAMES:
        spec = service(f"shop_{name}", name, mode={"Replicated": {"Replicas": 0}}).spec
        entry = {"ID": name, "Spec": {**spec, "Labels": {STACK_LABEL: "shop"}}}
        cluster.others[f"shop_{name}"] = SwarmService(entry)
    return cluster


def test_a_stack_is_recorded_at_once(stack):
    kill_once_recorded(stack, RESTORE_STACK)
    assert len(restores(stack)) == len(NAMES)


def test_a_stack_that_one_transaction_cannot_record_is_restored_in_parts(stack, monkeypatch):
    monkeypatch.setattr(recording, "MAX_RECORDS", 1)
    parts = advice_after(stack, RESTORE_STACK)
    assert (parts, restores(stack)) == ([f"{RESTORE_STACK}_{name}" for name in NAMES], [])
    stack.type(parts[0])


@pytest.mark.parametrize(("count", "characters"), [(130, 1), (5, 100_000)])
def test_consul_accepts_each_transaction(cluster, count, characters):
    consul, first = cluster.server.host.consul, VolumeRestore("", 1.0, (), ())
    many = [replace(first, id=str(n), message="x" * characters) for n in range(count)]
    for ops in recording.transactions(ClusterRecords(KEYS, {}, {}), many):
        assert consul.transact(Op("set", "lock", json_records.dump(first)), *ops)
    assert len(restores(cluster)) == count


def test_the_servers_set_the_pin_that_a_killed_command_has_not(cluster):
    cluster.back_up()
    cluster.may_go_back = True
    kill_once_recorded(cluster, f"{RESTORE} --node worker22")
    cluster.rounds(10)
    assert_settled_on(cluster, "worker22")
    assert cluster.service.template.constraints == ["node.labels.nodeagent.data.log==true"]

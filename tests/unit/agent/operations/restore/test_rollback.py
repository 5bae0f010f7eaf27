"""`docker service rollback` restores the owner's previous release, in spite of our updates."""

from __future__ import annotations

import pytest

from nodeagent.agent.features.drain import service_updates
from nodeagent.machine.swarm.services import SwarmService
from tests.unit.agent.operations.restore.moving_cluster import KEYS
from tests.unit.agent.operations.restore.test_endings import run_until
from tests.unit.agent.operations.restore.test_locking import interrupt_once_recorded
from tests.unit.agent.operations.restore.test_moves import MOVE, RESTORE

PIN = "node.labels.nodeagent.data.log==true"


def release(cluster, name):
    spec = {**cluster.service.spec, "Labels": {"release": name}}
    cluster.server.engine.swarm_update_service(cluster.service, spec)


def roll_back(cluster):
    """Swap the two specs as the Swarm does, and let a server's step `drain` follow that up."""
    service, host = cluster.service, cluster.server.host
    entry = {"Spec": service.previous, "PreviousSpec": service.spec}
    entry |= {"UpdateStatus": {"State": "rollback_completed"}}
    cluster.service = SwarmService({"ID": "db", "Version": {"Index": service.version + 1}, **entry})
    cluster.round()
    [workload] = service_updates.collect([cluster.service], (), KEYS, host.consul.get(KEYS.moves))
    for change in service_updates.follow_up(KEYS, workload, is_move_wanted=False):
        change.apply(host)
    return cluster.service.labels["release"]


@pytest.mark.parametrize(
    ("command", "state", "constraint"),
    [(MOVE, "ended", PIN), (RESTORE, "done", "node.hostname==worker21")],
    ids=["after a move", "during a restore"],
)
def test_the_previous_release_comes_back(cluster, command, state, constraint):
    release(cluster, "old")
    release(cluster, "new")
    cluster.back_up()
    cluster.may_go_back, cluster.is_broken = command == RESTORE, state == "done"
    interrupt_once_recorded(cluster, command)
    run_until(cluster, state)
    assert roll_back(cluster) == "old"
    cluster.is_broken = False
    run_until(cluster, "ended")
    cluster.rounds(3)
    assert cluster.service.template.constraints == [constraint]
    assert roll_back(cluster) == "new"
    release(cluster, "newer")
    assert roll_back(cluster) == "new"

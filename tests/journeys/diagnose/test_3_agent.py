"""What the agent does by itself, once a fault has lasted; its waits are shortened for that."""

from __future__ import annotations

from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.faults.fault_table import BY_NAME
from tests.lab.observers.diagnosis import wait_healthy
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Machine
from tests.lab.scenarios import backups


def test_a_node_that_does_not_get_on_names_the_cause_by_itself(worker: Machine) -> None:
    def is_named() -> bool | Waiting:
        said = cluster.status(worker)
        is_it = said.get("diagnosis", "").startswith("BROKEN unit.docker: ")
        return is_it or Waiting(f"{said.get('sentence')}; {said.get('diagnosis')}")

    fault = BY_NAME["docker-masked"]
    with cluster.shorter_waits([worker], {"agent.loop.STUCK_S": 5}):
        fault.inject(worker)
        try:
            wait_until(is_named, 180, "the cause to be named")
        finally:
            fault.repair(worker)


def test_the_agent_has_a_snapshot_taken_of_a_healthy_node(server: Machine) -> None:
    wait_healthy(server, 150)
    server.sh(f"rm -f {paths.SNAPSHOTS}")
    with cluster.shorter_waits([server], {"agent.start.READY_S": 1}):
        wait_until(cluster.inside(server, str(paths.SNAPSHOTS)).exists, 120, "a snapshot")
        backups.wait_said(server, "nodeagent changes 2>&1", "since it was last seen healthy")

"""A manager's snapshot of the Swarm's state is damaged."""

from __future__ import annotations

from nodeagent.core import paths
from nodeagent.machine.swarm.nodes import DAMAGED_COPY_LABEL
from tests.lab.clusters import cluster
from tests.lab.clusters.owners_machines import Site
from tests.lab.observers.diagnosis import paused
from tests.lab.observers.units import invocation
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.scenarios import swarm_copies


def test_a_manager_with_a_damaged_snapshot_is_named_and_gets_a_new_copy(site: Site) -> None:
    listed = cluster.swarm_nodes(site.servers[0])
    damaged, other = [
        each for each in site.servers if listed[each.name]["ManagerStatus"] != "Leader"
    ]
    engine = invocation(damaged, paths.ENGINE_UNIT)
    with paused(damaged):  # or the agent could be faster than `diagnose`
        swarm_copies.damage_snapshot(damaged)
    swarm_copies.wait_demoted(damaged)

    def is_repaired() -> bool | Waiting:
        fields = "{{.Spec.Role}} {{json .ManagerStatus}} {{.Spec.Labels}}"
        entry = other.sh(f"docker node inspect --format '{fields}' {damaged.name}")
        is_manager = entry.startswith("manager") and '"reachable"' in entry
        return (is_manager and DAMAGED_COPY_LABEL not in entry) or Waiting(entry)

    wait_until(is_repaired, 180, f"{damaged.name} to be a manager again")
    cluster.wait_ready(site.all)
    assert invocation(damaged, paths.ENGINE_UNIT) == engine
    assert "damaged-on-purpose" not in damaged.sh(
        "grep -rah -o damaged-on-purpose /var/lib/docker/swarm/raft || true"
    )

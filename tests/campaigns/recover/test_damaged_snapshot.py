"""The only manager's snapshot is damaged, so the last good copy is in its Engine's memory."""

from __future__ import annotations

from tests.lab.clusters import cluster
from tests.lab.clusters.owners_machines import Site
from tests.lab.scenarios import swarm_copies

MACHINES = {"server1": "10.10.0.11"}


def test_the_printed_fix_writes_a_copy_from_which_the_engine_starts(site: Site) -> None:
    server = site["server1"]
    server.sh("echo hush | docker secret create word -")
    swarm_copies.damage_snapshot(server)
    status = cluster.wait_state(server, "blocked", swarm_copies.damage_of(server))
    server.sh(status["steps"]["swarm"]["fix"].partition(": ")[2], timeout_s=60)
    cluster.wait_ready([server])
    server.sh("systemctl restart docker", timeout_s=120)
    cluster.wait_ready([server])
    assert server.sh("docker secret ls --format '{{.Name}}'").split() == ["word"]

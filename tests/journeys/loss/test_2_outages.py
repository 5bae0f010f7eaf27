"""The leader is cut off or restarted, and an agent is killed; nobody has to act."""

from __future__ import annotations

import time

from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.clusters.owners_machines import Site
from tests.lab.observers.diagnosis import wait_healthy
from tests.lab.observers.repeated_diagnosis import looking
from tests.lab.scenarios.partitions import assert_partition_heals, leader, wait_led_by


def test_the_cluster_recovers_after_its_leader_was_cut_off(site: Site) -> None:
    assert_partition_heals(site.all, "leader")


def test_an_election_is_no_fault(site: Site) -> None:
    address = leader(site.servers[0])
    [leading] = [server for server in site.servers if server.address == address]
    others = [server for server in site.servers if server is not leading]
    wait_healthy(others[0], 150)
    with looking(others[:1]) as [looks]:
        leading.run("systemctl", "restart", paths.CONSUL_UNIT)
        wait_led_by(site.servers)
        cluster.wait_ready(site.all)
    assert looks.outcomes
    assert [message for message in looks.blamed if "BROKEN" in message] == []


def test_an_agent_that_is_killed_after_each_change_goes_on(site: Site) -> None:
    worker = site["worker1"]
    units = f"{paths.AGENT_UNIT} {paths.CONSUL_UNIT} {paths.METADATA_BLOCK_UNIT}"
    worker.sh(f"systemctl stop {units}; rm {paths.CONSUL_CONFIG}", timeout_s=60)
    cluster.drive(worker, "/srv/dying_agent")
    since = f"@{time.time():.0f}"
    try:
        worker.sh("touch /run/driver/mortal; systemctl start --no-block nodeagent")
        cluster.wait_ready([worker])
        changes = set(worker.read("/run/driver/changes").splitlines())
        kills = worker.journal(paths.AGENT_UNIT, since).count("code=killed, status=9/KILL")
        assert kills >= len(changes) >= 3, changes
    finally:
        worker.sh(cluster.DRIVE_NO_MORE, timeout_s=60)
    assert len(worker.sh("pgrep -x consul").split()) == 1

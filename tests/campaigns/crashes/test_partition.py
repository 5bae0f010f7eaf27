"""Nodes are cut off, the leader is restarted, and two servers lose power. Nobody has to act."""

from __future__ import annotations

import pytest

from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.clusters.owners_machines import Site
from tests.lab.observers.diagnosis import wait_healthy
from tests.lab.observers.membership import assert_one_swarm, wait_listed_ready
from tests.lab.observers.repeated_diagnosis import looking
from tests.lab.rig.host import wait_until
from tests.lab.rig.lab import Machine
from tests.lab.scenarios import backups
from tests.lab.scenarios.partitions import assert_partition_heals, leader, wait_led_by


@pytest.mark.parametrize("who", ["two", "worker"])
def test_a_cluster_recovers_when_a_partition_ends(four: list[Machine], who: str) -> None:
    assert_partition_heals(four, who)


def test_an_election_is_not_blamed(site: Site) -> None:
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


def test_the_cluster_recovers_after_two_servers_lose_power(site: Site) -> None:
    last, *others = site.servers
    backups.deploy(last, "worker1")
    backups.wait_stack(site.all, "worker1")
    swarm_id = assert_one_swarm(site.all)
    for server in others:
        server.kill()
    wait_until(lambda: not leader(last), 60, "the last server to have no leader")
    for server in others:
        server.boot()
    cluster.wait_ready(site.all)
    wait_listed_ready(last, site.machines)
    assert assert_one_swarm(site.all) == swarm_id
    backups.wait_stack(site.all, "worker1")

"""Two servers, or a worker, are cut off from the others and let back; the leader is restarted."""

from __future__ import annotations

import pytest

from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.clusters.owners_machines import Site
from tests.lab.observers.diagnosis import wait_healthy
from tests.lab.observers.repeated_diagnosis import looking
from tests.lab.rig.lab import Machine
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

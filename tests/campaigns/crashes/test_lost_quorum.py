"""Two of three servers lose power and come back; nobody has to act."""

from __future__ import annotations

from pathlib import Path

from tests.lab.clusters import cluster, owners_machines
from tests.lab.observers.membership import assert_one_swarm, wait_listed_ready
from tests.lab.rig.host import wait_until
from tests.lab.rig.lab import Lab
from tests.lab.scenarios import backups
from tests.lab.scenarios.partitions import leader


def test_the_cluster_recovers_after_two_servers_lose_power(lab: Lab, tmp_path: Path) -> None:
    with owners_machines.site(lab, tmp_path) as site:
        site.begin({**cluster.SERVERS, **cluster.WORKERS})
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

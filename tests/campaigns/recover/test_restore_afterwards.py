"""The last server is lost right after a recovery, while its worker keeps running."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.journeys.loss.test_3_servers import laptop_of
from tests.lab.clusters import cluster, servers_name
from tests.lab.clusters.owners_machines import Site
from tests.lab.rig.lab import Lab
from tests.lab.scenarios import backups


@pytest.fixture
def site(lab: Lab, tmp_path: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    """A cluster with a stack, which `recover` has just reduced to one server."""
    with servers_name.site(lab, tmp_path_factory.mktemp("owner")) as made:
        backups.deploy(made["server1"], "worker1")
        backups.wait_stack(made.all, "worker1")
        laptop = laptop_of(made, tmp_path)
        made.destroy(["server2", "server3"])
        servers_name.publish(made)
        laptop.must("nodeagent recover demo --gone server2 --gone server3 --yes")
        backups.wait_stack(made.all, "worker1")
        yield made


def test_a_new_server_restores_the_cluster_and_the_workers_tasks_keep_running(site: Site) -> None:
    old, worker = site.servers[0], site["worker1"]
    swarm_id = cluster.swarm(old)["Cluster"]["ID"]
    cluster.ask_consul(old, "kv/owner", "-X", "PUT", "-d", "kept")
    backup = site.take_away(old)
    containers = [backups.container(worker, name) for name in ("web", "db")]
    site.destroy(server.name for server in site.servers)
    [new] = site.to_restore(backup, {"server6": "10.10.0.16"})
    servers_name.publish(site)
    site.boot([new])
    cluster.edit_spec(worker, servers=1)  # in place of the `push` in docs/restore.md
    cluster.wait_ready(site.all)
    backups.wait_members(new, site.machines)
    backups.wait_stack(site.all, "worker1")
    assert cluster.swarm(new)["Cluster"]["ID"] == swarm_id
    assert cluster.ask_consul(new, "kv/owner?raw") == "kept"
    assert [backups.container(worker, name) for name in ("web", "db")] == containers

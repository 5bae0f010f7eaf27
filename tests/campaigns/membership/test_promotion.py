"""A worker takes the place of a server that has left."""

from __future__ import annotations

import json
from pathlib import Path

from nodeagent.core import paths
from nodeagent.spec import cluster_secrets
from tests.lab.clusters import cluster, owners_machines
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab


def test_a_worker_replaces_the_manager_through_which_it_joined(lab: Lab, tmp_path: Path) -> None:
    """Its Engine first tries that manager, fails, and keeps the state `error` afterwards."""
    with owners_machines.site(lab, tmp_path) as site:
        site.begin({**cluster.SERVERS, **cluster.WORKERS})
        worker = site["worker1"]
        node_id = cluster.swarm(worker)["NodeID"]
        stored = json.loads(worker.sh("cat /var/lib/docker/swarm/docker-state.json"))
        [gone] = [each for each in site.servers if stored["RemoteAddr"] == f"{each.address}:2377"]
        worker.write("/root/node.yaml", gone.read(str(paths.SPEC)), 0o600)
        worker.write(
            "/root/keys.json", cluster_secrets.dump(cluster.server_secrets()).reveal(), 0o600
        )
        gone.sh("nodeagent leave", timeout_s=120)
        site.destroy([gone.name])

        worker.sh(
            "nodeagent install --spec /root/node.yaml --secrets /root/keys.json", timeout_s=60
        )

        def is_active_manager() -> bool | Waiting:
            swarm = cluster.swarm(worker)
            seen = (swarm["NodeID"], swarm["LocalNodeState"], swarm["ControlAvailable"])
            has_failed = "Restarting swarm" in worker.journal("docker")
            return (has_failed and seen == (node_id, "active", True)) or Waiting((has_failed, seen))

        wait_until(is_active_manager, 180, "the worker to be a manager")
        cluster.wait_ready(site.all)
        assert worker.journal("nodeagent").count("docker.service: its Swarm state stays error") == 1

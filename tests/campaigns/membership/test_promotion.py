"""A worker takes the place of a server that has left, and a server becomes a worker."""

from __future__ import annotations

import json
from pathlib import Path

from nodeagent.core import paths
from nodeagent.spec import cluster_secrets
from tests.lab.clusters import cluster, owners_machines
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab
from tests.lab.scenarios import backups

# A manager does not stop while a connection has not finished its handshake. This one ends 18 s
# after the manager has closed its local socket: longer than the leader waits for a heartbeat.
DELAY_THE_MANAGER = f"""
import os, socket, sys, time
connection = socket.create_connection((sys.argv[1], 2377))
while os.path.exists("{paths.SWARM_CONTROL_SOCKET}"):
    time.sleep(0.1)
time.sleep(18)
"""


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


def test_a_demoted_manager_that_is_slow_to_stop_keeps_its_tasks(lab: Lab, tmp_path: Path) -> None:
    with owners_machines.site(lab, tmp_path) as site:
        site.begin(cluster.SERVERS)
        first = site.servers[0]
        listed = cluster.swarm_nodes(first)
        turned = next(s for s in site.servers[1:] if listed[s.name]["ManagerStatus"] != "Leader")
        turned.sh("systemctl restart docker", timeout_s=120)  # its session is then with itself
        cluster.wait_ready(site.all)
        backups.deploy(first, first.name)
        backups.wait_stack(site.all, first.name)
        before = backups.container(turned, "web")
        settings = cluster.swarm(first)["Cluster"]["Spec"]

        turned.run(
            "systemd-run", "--unit=delay", "python3", "-c", DELAY_THE_MANAGER, turned.address
        )
        cluster.edit_spec(turned, role="worker")
        wait_until(lambda: "Manager shut down" in turned.journal("docker"), 120, "the demotion")
        node_id = cluster.swarm(turned)["NodeID"]
        registered = f"worker {node_id} was successfully registered"
        began = turned.sh("journalctl -u docker -g 'Manager shut down' -o short-unix").split()[0]

        def has_registered() -> bool:
            command = f"journalctl -u docker --since @{began.partition('.')[0]}"
            return any(registered in server.sh(command) for server in site.servers)

        wait_until(has_registered, 60, "the node's new session")
        cluster.wait_ready(site.all)
        assert backups.container(turned, "web") == before
        assert cluster.swarm(first)["Cluster"]["Spec"] == settings

"""A second machine begins a Swarm of its own, and the owner types what is printed."""

from __future__ import annotations

import json
from typing import Any

from nodeagent.core import paths
from tests.campaigns.recover.conftest import RECOVER, Owner
from tests.campaigns.recover.test_damaged_database import findings
from tests.campaigns.recover.test_one_address import create, move, wait_rows
from tests.lab.clusters import cluster
from tests.lab.rig import pages
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine


def split_findings(machine: Machine) -> list[dict[str, Any]]:
    return [each for each in findings(machine) if each["id"] == "consul.split"]


def test_the_fix_for_two_clusters_ends_only_the_one_that_is_given_up(lab: Lab) -> None:
    addresses = {"server-s1": "10.10.4.11", "server-s2": "10.10.4.12"}
    file = cluster.cluster_file(lab, join=["10.10.4.11"], servers=1)
    kept, other = cluster.make(lab, file, addresses)
    try:
        kept.boot()
        cluster.wait_ready([kept], 200)
        swarm_id = cluster.swarm(kept)["Cluster"]["ID"]
        kept.sh("nodeagent consul kv put owner kept")
        kept.sh("docker service create -d --no-resolve-image --name web --replicas 0 web")
        other.boot()
        other.wait_cloud_init(200)
        [finding] = wait_until(lambda: split_findings(kept), 90, "diagnose to see two clusters")
        [fix] = finding["fix"]

        assert "would be lost" in kept.sh(f"exec 2>&1; {fix}", check=False, timeout_s=120)
        other.sh(fix, timeout_s=120)
        wait_until(lambda: not findings(kept) or Waiting(findings(kept)), 60, "no finding")
        cluster.wait_ready([kept])
        assert cluster.swarm(kept)["Cluster"]["ID"] == swarm_id
        assert kept.sh("docker service ls --format '{{.Name}}'").split() == ["web"]
        assert kept.sh("nodeagent consul kv get owner") == "kept"
    finally:
        kept.destroy()
        other.destroy()


def test_the_manual_continues_from_the_copied_disk_of_the_only_server(owner: Owner) -> None:
    create(owner, servers=1)
    server = owner["server1"]
    record = json.loads(server.read(str(paths.IDENTITY)))
    of_original = json.dumps(record | {"instance": "original", "machine_id": "0" * 32})
    server.sh(f"systemctl stop nodeagent; echo '{of_original}' >{paths.IDENTITY}")
    move(server)
    cluster.wait_ready([server])
    assert cluster.swarm(server)["Cluster"]["ID"] != owner.swarm_id

    refusal = " ".join(owner.laptop.type(f"{RECOVER} --yes").split())
    assert "has the Swarm's log, in /var/lib/docker/nodeagent-aside/1/swarm" in refusal
    for command in pages.printed("restore.md", "swarm.new").splitlines():
        server.sh(command, timeout_s=120)
    assert "nodeagent-aside" not in owner.recover()
    wait_rows(owner)

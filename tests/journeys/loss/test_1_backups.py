"""Backups are taken, copied and sent away, and things come out of them again."""

from __future__ import annotations

import re

from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.clusters.owners_machines import Site
from tests.lab.rig import pages
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.scenarios import backups
from tests.lab.scenarios.backups import ask_for, listed, opened, wait_on_all_nodes, wait_said


def test_backups_are_taken_and_copied_automatically(site: Site) -> None:
    engines = "systemctl show -P InvocationID docker.service nodeagent-consul.service"
    before = cluster.on_all(site.servers, engines)
    worker = site["worker1"]
    ask_for(site, every="1m")
    first = wait_until(lambda: listed(worker)["backups"] or Waiting("none"), 150, "a backup")
    wait_on_all_nodes(site, first[0]["name"])
    wait_said(worker, "nodeagent status --cluster", "old, and is only in the cluster")
    assert cluster.on_all(site.servers, engines) == before
    print(worker.sh("nodeagent backup; nodeagent status --cluster"))
    copy = paths.BACKUPS / first[0]["name"]
    assert b"hush" not in cluster.inside(worker, str(copy)).read_bytes()
    refused = worker.run("nodeagent", "backup", str(copy), check=False)
    assert (refused.returncode, "needs the secrets.json" in refused.stderr) == (3, True)
    assert "1 secret: shop_word" in site["server3"].sh(f"nodeagent backup {copy.name}")


def test_failing_backup_commands_are_reported_and_cost_no_backup(site: Site) -> None:
    server = site["server1"]
    before = "echo half >shop.sql; test -e /root/well || { echo no database; exit 3; }"
    ask_for(site, before=before, send="test -e /root/well")
    notes = f"--replicas 0 --name notes --mount src=kept,dst=/data {cluster.BOX_IMAGE}"
    server.sh(f"docker service create -d --no-resolve-image --endpoint-mode dnsrr {notes}")
    failed = server.run("nodeagent", "backup", "--now", check=False, timeout_s=60)
    assert failed.returncode == 6
    volumes = "volumes are in no backup: kept of notes"
    assert volumes in failed.stderr
    assert f"{volumes}; on new machines" in server.sh(f"nodeagent backup {failed.stdout.strip()}")
    assert opened(cluster.inside(server, failed.stdout.strip())).files == []
    assert listed(server)["failures"] == {
        "backups.before": "exit code 3: no database",
        "backups.send": "exit code 1",
    }
    wait_said(site["worker1"], "nodeagent status --cluster", "backups.send has failed")
    assert "no database" not in site["worker1"].sh("nodeagent backup --json")
    wait_said(server, "nodeagent diagnose --only swarm.backups", "nodeagent backup --now")
    for command in ("backup", "status --cluster", "diagnose --only swarm.backups"):
        wait_said(server, f"nodeagent {command}", volumes)
    server.sh("docker service rm notes")

    server.write("/root/well", "")
    backup = site.take_away(server)  # as diagnose advises
    wait_said(server, "nodeagent diagnose --only swarm.backups", "OK")
    unpack = pages.printed("backups.md", "--unpack")
    server.sh(f"cd /root; cp {paths.SECRETS} .; cp {paths.BACKUPS / backup.name} demo.backup")
    assert server.sh(f"cd /root; {unpack.strip()} >/dev/null; cat dumps/shop.sql") == "half"


def test_a_removed_object_is_restored_from_a_backup(site: Site) -> None:
    ask_for(site)
    server = site["server2"]
    server.sh("docker network create -d overlay --subnet 10.77.0.0/24 --attachable own")
    site.take_away(server)
    server.sh("docker stack rm shop; docker network rm own")

    def is_gone() -> bool | Waiting:
        left = cluster.on_all(list(site.machines.values()), "docker network ls -qf name=shop")
        return not any(left) or Waiting(left)

    wait_until(is_gone, 60, "the stack's network to go")
    site.take_away(server)  # the newest one has none of it
    command = "nodeagent restore demo secret/shop_word"
    assert "secret shop_word is back" in server.sh(command)
    again = server.run("sh", "-c", command, check=False)
    assert (again.returncode, "remove it first" in again.stderr) == (3, True)
    said = server.sh("nodeagent backup --restore-object service/shop_db")
    assert re.findall(r"^(\w+) shop_", said, re.MULTILINE) == ["config", "network", "service"]
    server.sh("nodeagent restore demo shop")
    backups.wait_stack(site.machines.values(), "worker1")
    assert server.sh("docker stack ls --format '{{.Name}} {{.Services}}'") == "shop 2"
    server.sh("nodeagent backup --restore-object network/own")
    assert "10.77.0.0/24" in server.sh("docker network inspect own")

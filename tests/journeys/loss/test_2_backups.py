"""Backups are taken and copied, and objects are restored from them."""

from __future__ import annotations

import re

import pytest

from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.clusters.owners_machines import Site
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.scenarios import backups
from tests.lab.scenarios.backups import ask_for, listed, wait_on_all_nodes, wait_said

pytestmark = pytest.mark.usefixtures("stack")


def test_backups_are_taken_and_copied_automatically(site: Site) -> None:
    engines = "systemctl show -P InvocationID docker.service nodeagent-consul.service"
    before = cluster.on_all(site.servers, engines)
    worker = site["worker1"]
    ask_for(site, every="1m")
    first = wait_until(lambda: listed(worker)["backups"], 150, "a backup", pause_s=5)
    wait_on_all_nodes(site, first[0]["name"])
    wait_said(worker, "nodeagent status --cluster", "old, and is only in the cluster")
    assert cluster.on_all(site.servers, engines) == before
    print(worker.sh("nodeagent backup; nodeagent status --cluster"))
    copy = paths.BACKUPS / first[0]["name"]
    assert b"hush" not in cluster.inside(worker, str(copy)).read_bytes()
    refused = worker.run("nodeagent", "backup", str(copy), check=False)
    assert (refused.returncode, "needs the secrets.json" in refused.stderr) == (3, True)
    assert "1 secret: shop_word" in site["server3"].sh(f"nodeagent backup {copy.name}")


def test_a_removed_object_is_restored_from_a_backup(site: Site) -> None:
    ask_for(site)
    server = site["server2"]
    server.sh("docker network create -d overlay --subnet 10.77.0.0/24 --attachable own")
    with_stack = site.take_away(server).name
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
    said = server.sh(f"nodeagent restore service/shop_db --file {with_stack} --yes", timeout_s=90)
    assert re.findall(r"^(\w+) shop_", said, re.MULTILINE) == ["config", "network", "service"]
    assert "Up: shop_web" in server.sh("nodeagent restore demo shop", timeout_s=90)
    backups.wait_stack(site.machines.values(), "worker1")
    assert server.sh("docker stack ls --format '{{.Name}} {{.Services}}'") == "shop 2"
    server.sh("nodeagent restore network/own")
    assert "10.77.0.0/24" in server.sh("docker network inspect own")

"""Backups are taken despite failing commands, a full disk, a power cut or a flood of services."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from nodeagent.core import paths
from tests.lab.clusters import cluster, owners_machines
from tests.lab.clusters.owners_machines import Site
from tests.lab.observers.diagnosis import wait_healthy
from tests.lab.rig import pages
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab
from tests.lab.scenarios import backups
from tests.lab.scenarios.backups import (
    address_plan,
    ask_for,
    listed,
    opened,
    wait_on_all_nodes,
    wait_said,
)
from tests.shared_cluster import HEALTHY_S

pytestmark = pytest.mark.in_order

ADDRESSES = address_plan("t", 14, 3, 1)


@pytest.fixture(scope="module")
def site(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with owners_machines.site(
        lab, tmp_path_factory.mktemp("owner"), backups={"every": "never"}
    ) as made:
        made.begin(ADDRESSES)
        backups.deploy(made["server-t1"], "worker-t1")
        backups.wait_stack(made.machines.values(), "worker-t1")
        yield made


def test_failing_backup_commands_are_reported_and_cost_no_backup(site: Site) -> None:
    server = site["server-t1"]
    before = "echo half >shop.sql; test -e /root/well || { echo no database; exit 3; }"
    ask_for(site, before=before, send="test -e /root/well")
    notes = f"--replicas 0 --name notes --mount src=kept,dst=/data {cluster.BOX_IMAGE}"
    server.sh(f"docker service create -d --no-resolve-image --endpoint-mode dnsrr {notes}")
    failed = server.run("nodeagent", "backup", "--now", check=False, timeout_s=60)
    assert failed.returncode == 6
    volumes = "volumes are not backed up: kept of notes"
    assert volumes in failed.stderr
    assert f"{volumes}; on new machines" in server.sh(f"nodeagent backup {failed.stdout.strip()}")
    assert opened(cluster.inside(server, failed.stdout.strip())).files == []
    assert listed(server)["failures"] == {
        "backups.before": "exit code 3: no database",
        "backups.send": "exit code 1",
    }
    wait_said(site["worker-t1"], "nodeagent status --cluster", "backups.send has failed")
    assert "no database" not in site["worker-t1"].sh("nodeagent backup --json || [ $? = 4 ]")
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
    wait_healthy(server, HEALTHY_S)


def test_restic_sends_backups_away(site: Site) -> None:
    backups.assert_the_pages_lines_send_them_away(site, "restic")


def test_rclone_sends_backups_away(site: Site) -> None:
    backups.assert_the_pages_lines_send_them_away(site, "rclone")


def test_a_full_disk_is_not_filled_further_and_another_server_takes_it(site: Site) -> None:
    """The disk of its backups alone: with Consul's full, too, the node is not ready."""
    full = site["server-t1"]
    size = paths.BACKUP_MIN_FREE_BYTES + (8 << 20)
    full.sh(
        f"mkdir -p {paths.BACKUP_WORK}; mount -t tmpfs -o size={size} tmpfs {paths.BACKUP_WORK}"
    )
    try:
        ask_for(site, before="head -c 6000000 /dev/urandom >dump")
        names = full.sh(f"ls -A {paths.BACKUPS}")
        failed = full.run("nodeagent", "backup", "--now", check=False, timeout_s=60)
        assert (failed.returncode, "256 MiB of its disk" in failed.stderr) == (6, True)
        assert full.sh(f"ls -A {paths.BACKUPS}") == names
        assert full.sh(f"ls -A {paths.BACKUP_WORK}") == ""
        wait_said(
            site["worker-t1"], "nodeagent status --cluster", "server-t1 could not take a backup"
        )
        newest = listed(full)["backups"][0]["name"]
        ask_for(site, every="1m")

        def is_taken() -> bool | Waiting:
            now = listed(full)
            return (now["backups"][0]["name"] != newest and not now["failures"]) or Waiting(now)

        wait_until(is_taken, 150, "another server to take one")
    finally:
        ask_for(site)
        full.sh(f"umount {paths.BACKUP_WORK}")


def test_another_server_takes_a_backup_when_the_power_goes_in_the_middle_of_one(site: Site) -> None:
    victim, other, _ = site.servers
    ask_for(site, before="test ! -e /root/large || head -c 300000000 /dev/urandom >dump")
    victim.write("/root/large", "")
    victim.sh("systemd-run --quiet nodeagent backup --now")
    half = cluster.inside(victim, str(paths.BACKUP_WORK / "new"))
    wait_until(lambda: (half.exists() and half.stat().st_size > 0) or Waiting("no"), 60, "its file")
    victim.kill()

    def taken_by_other() -> (
        str | Waiting
    ):  # in spite of the claim; Consul may lack a leader at first
        done = other.run("nodeagent", "backup", "--now", check=False, timeout_s=120)
        return Path(done.stdout.strip()).name or Waiting(done.stderr)

    name = wait_until(taken_by_other, 180, "another server to take one")
    victim.boot()
    cluster.wait_ready(site.machines.values())
    wait_on_all_nodes(site, name)
    for file in cluster.inside(victim, str(paths.BACKUPS)).iterdir():
        assert opened(file).manifest.cluster == "demo"
    is_clean = f"test -e {paths.BACKUP_WORK} || echo clean"
    wait_said(victim, is_clean, "clean")


#: Creates services on all managers' behalf, and counts those that the Swarm has confirmed.
FLOOD = """
import http.client, itertools, json, os, socket
engine = http.client.HTTPConnection("engine")
engine.sock = socket.socket(socket.AF_UNIX)
engine.sock.connect("/run/docker.sock")
for number in itertools.count(1):
    service = {
        "Name": f"flood{number}",
        "TaskTemplate": {"ContainerSpec": {"Image": "none"}},
        "Mode": {"Replicated": {"Replicas": 0}},
    }
    headers = {"Content-Type": "application/json"}
    engine.request("POST", "/services/create", json.dumps(service), headers)
    answer = engine.getresponse()
    assert answer.status == 201, answer.read()
    answer.read()
    with open("/run/count.new", "w") as file:
        file.write(str(number))
    os.rename("/run/count.new", "/run/count")
"""


def test_a_backup_taken_in_a_flood_of_services_is_whole_and_restored(site: Site) -> None:
    """Last, for it ends the cluster. The Swarm makes a snapshot after every 100 entries."""
    ask_for(site)
    source = site["server-t1"]
    source.sh("docker swarm update --snapshot-interval 100")
    source.write("/root/flood.py", FLOOD)
    source.sh("systemd-run --quiet --unit=flood python3 /root/flood.py")
    count = cluster.inside(source, "/run/count")
    wait_until(lambda: count.exists() or Waiting("none"), 30, "the first service")
    for server in site.servers:
        before = int(count.read_text())
        backup = site.take_away(server)
        after = int(count.read_text())
        names = {
            name for name in opened(backup).objects_by_name("service") if name.startswith("flood")
        }
        print(f"{server.name}: {before} services before, {len(names)} in it, {after} after")
        assert before <= len(names) <= after + 1
        assert before < after
        assert names == {f"flood{number}" for number in range(1, len(names) + 1)}
    site.destroy(site.machines)

    [server] = site.to_restore(backup, address_plan("u", 15, 1))
    server.boot()
    cluster.wait_ready([server])
    restored = server.sh("docker service ls --format '{{.Name}}' -f name=flood", timeout_s=120)
    # A follower's log, which is restored, can be ahead of what its API has listed.
    store = opened(backup).store
    in_log = {name.decode() for name in re.findall(rb"flood\d+", store.dump())}
    assert names <= in_log
    assert set(restored.split()) == in_log

"""`backups.before` and `backups.send` fail, which is reported, and the backup is still taken."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from nodeagent.core import paths
from tests.lab.clusters import cluster, servers_name
from tests.lab.clusters.owners_machines import Site
from tests.lab.rig import pages
from tests.lab.rig.lab import Lab
from tests.lab.scenarios import backups
from tests.lab.scenarios.backups import ask_for, listed, opened, wait_said

pytestmark = pytest.mark.usefixtures("whole_afterwards")


@pytest.fixture(scope="module")
def site(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with servers_name.site(lab, tmp_path_factory.mktemp("owner")) as made:
        backups.deploy(made["server1"], "worker1")
        backups.wait_stack(made.all, "worker1")
        yield made


def test_failing_backup_commands_are_reported_and_cost_no_backup(site: Site) -> None:
    server = site["server1"]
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
    wait_said(site["worker1"], "nodeagent status --cluster", "backups.send has failed")
    assert "no database" not in site["worker1"].sh("nodeagent backup --json || [ $? = 4 ]")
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

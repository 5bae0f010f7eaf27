"""The backups that earlier releases have written bring their clusters back."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

from nodeagent.core import paths
from tests.lab.clusters import cluster, owners_machines
from tests.lab.rig import images, pages
from tests.lab.rig.lab import Lab
from tests.lab.scenarios import backups
from tests.lab.scenarios.backups import KEPT, address_plan
from tests.lab.standins.account import let_in, make_laptop
from tests.lab.standins.laptop import Laptop


def test_bootstrap_restores_a_backup_of_each_format(lab: Lab, tmp_path: Path) -> None:
    """The files in tests/data/backups stay as their releases wrote them. It had autolock."""
    command = (
        pages.printed("restore.md#restore-a-cluster", "--file").strip() + " --servers server-f1"
    )
    key = make_laptop(tmp_path)
    (tmp_path / "bin/nodeagent").symlink_to(cluster.release())
    (tmp_path / "demo").mkdir(0o700)
    shutil.copyfile(KEPT / "secrets.json", tmp_path / "demo/secrets.json")
    (tmp_path / "demo/secrets.json").chmod(0o600)
    consul = cluster.cluster_file(lab)["consul"]
    (tmp_path / "demo/cluster.yaml").write_text(json.dumps({"consul": consul}))
    new = address_plan("f", 13, 1, 1)
    (tmp_path / "machines.txt").write_text("".join(f"{name} {at}\n" for name, at in new.items()))
    laptop = Laptop(lab, tmp_path)
    for backup in sorted(KEPT.glob("*.backup")):
        with owners_machines.site(lab, tmp_path) as site:
            for name, address in new.items():
                site.machines[name] = lab.machine(name, address=address)
                let_in(site[name], None, key)
                site[name].boot()
            for machine in site.machines.values():  # a restore waits for the services
                machine.wait_cloud_init(300)
            url = lab.serve(images.box_archive())
            cluster.on_all(list(site.machines.values()), f"curl -sSf {url} | docker load")
            (tmp_path / "demo.backup").write_bytes(backup.read_bytes()[:-1])
            assert "demo.backup is damaged" in laptop.must(f"! {command} 2>&1")
            assert not cluster.inside(site["server-f1"], str(paths.PROGRAM)).exists()

            shutil.copyfile(backup, tmp_path / "demo.backup")
            said = laptop.must(f"{command} --yes 2>&1")
            assert "2 services: shop_db, shop_web" in said
            assert "All 2 nodes are ready" in said
            assert "Up: shop_db, shop_web" in said
            backups.wait_stack(site.machines.values(), "worker-f1")
            server = site["server-f1"]
            assert server.sh("docker swarm unlock-key -q") == (KEPT / "unlock-key").read_text()
            assert server.sh("nodeagent backup --now", timeout_s=60).endswith(".backup")
            assert "All 2 nodes are ready" in laptop.must(f"{command} 2>&1")
        (tmp_path / "demo/known_hosts").unlink()

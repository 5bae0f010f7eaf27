"""A cluster from a private network is restored onto public addresses, and sends no plain text."""

from __future__ import annotations

import contextlib
import json
import shutil
from pathlib import Path

from tests.lab.clusters import cluster
from tests.lab.observers import wire
from tests.lab.rig import images
from tests.lab.rig.lab import BRIDGE, Lab
from tests.lab.scenarios import backups
from tests.lab.standins import repositories
from tests.lab.standins.account import let_in, make_laptop
from tests.lab.standins.laptop import Laptop

NUMBERS = {"server-f1": 11, "worker-f1": 21}
RESTORE = "nodeagent restore demo --machines machines.txt --file demo.backup --servers server-f1"
TIMEOUT_S = 300


def test_no_overlay_packet_is_on_the_wire_in_the_clear(lab: Lab, tmp_path: Path) -> None:
    key, laptop = make_laptop(tmp_path), Laptop(lab, tmp_path)
    (tmp_path / "bin/nodeagent").symlink_to(cluster.release())
    (tmp_path / "demo").mkdir(0o700)
    shutil.copyfile(backups.KEPT / "format-1.backup", tmp_path / "demo.backup")
    shutil.copyfile(backups.KEPT / "secrets.json", tmp_path / "demo/secrets.json")
    (tmp_path / "demo/secrets.json").chmod(0o600)
    settings = {"consul": cluster.cluster_file(lab)["consul"], "ports": {"cluster": "closed"}}
    (tmp_path / "demo/cluster.yaml").write_text(json.dumps(settings))
    lines = [f"{name} 192.0.2.{number}\n" for name, number in NUMBERS.items()]
    (tmp_path / "machines.txt").write_text("".join(lines))
    with contextlib.ExitStack() as undo:
        lab.run("ip", "address", "add", "192.0.2.1/24", "dev", BRIDGE)
        undo.callback(lab.run, "ip", "address", "delete", "192.0.2.1/24", "dev", BRIDGE)
        machines = []
        for name, number in NUMBERS.items():
            machine = lab.machine(name, address=f"10.10.0.{number}", own_kernel=True)
            undo.callback(machine.destroy)
            let_in(machine, f"192.0.2.{number}", key)
            sources = (repositories.nftables_source(lab), repositories.wireguard_source(lab))
            repositories.use_only(machine, *sources)
            machine.boot()
            machines.append(machine)
        for machine in machines:
            machine.wait_cloud_init(TIMEOUT_S)
        cluster.on_all(machines, f"curl -sSf {lab.serve(images.box_archive())} | docker load")
        server, worker = machines

        with wire.listening(lab, "no word but VXLAN") as seen:
            said = laptop.must(RESTORE)
            server.sh("docker network create -d overlay --attachable inner", timeout_s=60)
            run = f"docker run --network inner --name $(hostname) {{}} {images.BOX_IMAGE}"
            server.sh(f"{run.format('-d')} sleep 1d", timeout_s=TIMEOUT_S)
            worker.sh(f"{run.format('')} ping -c1 -w60 server-f1", timeout_s=TIMEOUT_S)
            assert seen.packets == []
        assert "Up: shop_db, shop_web" in said
        assert "encryption: wireguard" in (tmp_path / "demo/cluster.yaml").read_text()
        assert "encryption, before joining on a public address" in worker.journal("nodeagent")

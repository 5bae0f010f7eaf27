"""A cluster comes back from a backup, on machines with other names and addresses.

With NODEAGENT_LAB_DOCKERD, the same on that Engine.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import time
from dataclasses import replace
from pathlib import Path

import pytest

from nodeagent.core import paths
from nodeagent.machine.backup.tools import LocalBackupTools
from nodeagent.machine.pki.local_pki import LocalPki
from nodeagent.machine.swarm import protobuf
from nodeagent.shared.backups import contents
from tests.lab.clusters import cluster, owners_machines
from tests.lab.rig.host import LabError, Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios import backups
from tests.lab.scenarios.backups import KEPT, address_plan

MAX_RATIO = 3  # of a restore's time to that of a new cluster with the same stack


def test_a_backup_restores_the_cluster_after_the_loss_of_all_nodes_and_of_the_servers(
    lab: Lab, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """On the newest Engine. The other tests in this file restore on that of Debian 13."""
    with owners_machines.site(lab, tmp_path, "sid") as site:

        def restore(backup: Path, new: dict[str, str], db_on: str) -> None:
            machines = site.to_restore(backup, new)
            began = time.time()
            site.boot(machines)
            cluster.wait_ready(site.machines.values())
            backups.wait_stack(site.machines.values(), db_on)
            took_s = time.time() - began
            version = machines[0].sh("docker version -f {{.Server.Version}}").strip()
            with capsys.disabled():
                print(f"\nEngine {version}, {len(new)} new machines: {took_s:.0f} s from power-on,")
                print(f"where the new cluster with its stack took {new_cluster_s:.0f} s")
            assert took_s < MAX_RATIO * new_cluster_s
            assert cluster.swarm(machines[0])["Cluster"]["ID"] == swarm_id
            assert cluster.ask_consul(machines[0], "kv/owner?raw") == "kept"
            backups.wait_members(machines[0], site.machines)

        created_at = time.time()
        site.begin(address_plan("a", 7, 3, 2))
        first = site["server-a1"]
        swarm_id = cluster.swarm(first)["Cluster"]["ID"]
        first.sh("docker node update --label-add zone=east server-a3")
        cluster.ask_consul(first, "kv/owner", "-X", "PUT", "-d", "kept")
        backups.deploy(first, "worker-a2")
        backups.wait_stack(site.machines.values(), "worker-a2")
        new_cluster_s = time.time() - created_at
        backup = site.take_away(site["server-a2"])

        site.destroy(site.machines)
        restore(backup, address_plan("b", 8, 3, 2), "worker-b2")
        expected = {"server-b3": {"zone": "east"}, "worker-b2": {"disk": "fast"}}
        assert backups.labels(site["server-b1"]) == expected

        def containers() -> list[str]:
            workers = (site["worker-b1"], site["worker-b2"])
            return [backups.container(each, name) for each in workers for name in ("web", "db")]

        before = containers()
        backup = site.take_away(site["server-b1"])
        site.destroy(address_plan("b", 8, 3))
        restore(backup, address_plan("c", 9, 3), "worker-b2")
        assert containers() == before
        expected = {"server-c3": {"zone": "east"}, "worker-b2": {"disk": "fast"}}
        assert backups.labels(site["server-c1"]) == expected


DRIVER = "/usr/local/bin/restore_driver"
POWER_CUTS = ("restore Consul's data", "restore the Swarm")


def drive(machine: Machine, *power_cuts: str) -> None:
    cluster.install_driver(machine, DRIVER)
    drop_in = f"/etc/systemd/system/{paths.RESTORE_UNIT}.d/driver.conf"
    machine.write(drop_in, f"[Service]\nExecStart=\nExecStart={DRIVER}\n")
    machine.write("/root/power", "\n".join(power_cuts))


def wait_stopped(machine: Machine) -> None:
    def is_stopped() -> bool | Waiting:
        with contextlib.suppress(LabError):
            if cluster.inside(machine, "/run/stopped").exists():
                return True
        return Waiting(cluster.status(machine).get("sentence"))

    wait_until(is_stopped, 180, "the change after which the power goes")


def test_a_restore_under_the_old_names_finishes_though_killed_after_every_change(
    lab: Lab, tmp_path: Path
) -> None:
    """One worker survives, and one is replaced. The backup is older than the last service."""
    with owners_machines.site(lab, tmp_path) as site:
        site.begin(address_plan("k", 10, 1, 2))
        backups.deploy(site["server-k1"], "worker-k2")
        backups.wait_stack(site.machines.values(), "worker-k2")
        backup = site.take_away(site["server-k1"])
        survivor = site["worker-k1"]
        before = backups.container(survivor, "web")
        later = f"--name shop_later --mode global --no-resolve-image {cluster.BOX_IMAGE} sleep 9999"
        site["server-k1"].sh(f"docker service create -q --stop-signal KILL {later}", timeout_s=60)
        assert backups.container(survivor, "later")
        site.destroy(["server-k1", "worker-k2"])

        server, replacement = site.to_restore(
            backup, {"server-k1": "10.10.11.11", "worker-k2": "10.10.11.22"}
        )
        drive(server, *POWER_CUTS)
        site.boot([server, replacement])
        for _ in POWER_CUTS:
            wait_stopped(server)
            server.kill()
            server.boot()
        cluster.wait_ready(site.machines.values())
        backups.wait_stack(site.machines.values(), "worker-k2")
        backups.wait_members(server, site.machines)
        assert backups.container(survivor, "web") == before
        assert not backups.container(survivor, "later")
        assert "failed" not in survivor.sh("nodeagent consul members")
        changes = server.read("/root/changes").splitlines()
        print(*changes, sep="\n")
        assert {*POWER_CUTS, "mark the restore as complete for all nodes"} < set(changes)
        assert [each for each in changes if each.startswith("give worker-k2 the labels")]

        # The spec names the backup for ever, and a server that has run does not go back to it.
        server.sh("echo new | docker secret create newer -")
        server.reboot()
        cluster.wait_ready(site.machines.values())
        assert "newer" in server.sh("docker secret ls")
        assert "restore" not in server.sh("nodeagent user-data --role server").split("node.yaml")[1]


def test_another_server_finishes_a_restore_whose_server_is_away_half_way(
    lab: Lab, tmp_path: Path
) -> None:
    """It comes back with a Swarm of the same id and a log of its own, and has to give that up."""
    with owners_machines.site(lab, tmp_path) as site:
        backup = KEPT / "format-1.backup"
        shutil.copyfile(KEPT / "secrets.json", tmp_path / "secrets.json")
        (tmp_path / "secrets.json").chmod(0o600)
        machines = site.to_restore(backup, address_plan("o", 12, 3))
        for machine in machines:
            drive(machine, "restore the Swarm")
        site.boot(machines)

        def stopped() -> Machine | Waiting:
            found = [each for each in machines if cluster.inside(each, "/run/stopped").exists()]
            return found[0] if found else Waiting([cluster.status(each) for each in machines])

        first = wait_until(stopped, 180, "a server to restore the Swarm")
        others = [machine for machine in machines if machine is not first]
        for machine in machines:
            machine.write("/root/power", "")
        first.kill()
        cluster.wait_ready(others)
        first.boot()
        cluster.wait_ready(machines)
        managers = first.sh("docker node ls -f role=manager --format {{.ManagerStatus}}")
        assert sorted(managers.split()) == ["Leader", "Reachable", "Reachable"]
        backups.wait_said(first, "nodeagent status --cluster", "labels of worker-z1 (disk=fast)")
        assert "another server has restored it" in first.read("/root/changes")


def as_if_older(path: Path, days: int) -> None:
    """A stand-in for days that pass: the Swarm's gossip had other keys then."""
    tools = LocalBackupTools()
    key = contents.encryption_key(cluster.server_secrets(), LocalPki())
    backup = contents.read(tools, path, key)
    object_key = (5, backup.store.swarm_id.encode())
    fields = list(protobuf.fields(backup.store.objects[object_key]))
    for position, (number, value) in enumerate(fields):
        if number == 5 and isinstance(value, bytes):  # subsystem, algorithm, key, clock
            older = dict(protobuf.fields(value)) | {3: os.urandom(16)}
            older[4] = protobuf.int_field(value, 4) - 100
            fields[position] = (number, protobuf.message(*older.items()))
    backup.store.objects[object_key] = protobuf.message(*fields)
    manifest = replace(backup.manifest, taken_at=backup.manifest.taken_at - days * 86400)
    tools.write_backup(path, "demo", key, replace(backup, manifest=manifest).parts(), path / "none")


def test_an_old_backup_is_restored_although_the_owner_lacks_its_keys(
    lab: Lab, tmp_path: Path
) -> None:
    """And the old server is still alive at first; and a worker has come since."""
    with owners_machines.site(lab, tmp_path) as site:
        site.begin(address_plan("p", 17, 1, 1))
        old, survivor = site["server-p1"], site["worker-p1"]
        backups.deploy(old, "worker-p1")
        backups.wait_stack(site.machines.values(), "worker-p1")
        old.sh("nodeagent secrets rotate gossip", timeout_s=240)
        backup = site.take_away(old)
        as_if_older(backup, days=2)
        (tmp_path / "worker.yaml").write_text(old.sh("nodeagent user-data --role worker"))
        [latecomer] = site.make({"worker-p2": "10.10.17.22"})
        site.boot([latecomer])
        backups.wait_stack(site.machines.values(), "worker-p1")
        before = backups.container(survivor, "web")

        [new] = site.to_restore(backup, address_plan("q", 18, 1))
        site.boot([new])
        backups.wait_said(new, "nodeagent status", "still has a manager, at 10.10.17.11")
        assert "BROKEN" in new.sh("nodeagent diagnose", check=False, timeout_s=60)
        site.destroy(["server-p1"])
        cluster.wait_ready([new])
        backups.wait_said(latecomer, "nodeagent status", f"rm {paths.NODE_TOKEN}")
        latecomer.sh(f"rm {paths.NODE_TOKEN}")
        backups.wait_members(new, site.machines)
        backups.wait_stack(site.machines.values(), "worker-p1")
        assert backups.container(survivor, "web") != before

"""Whatever speaks of backups on a node names the volumes that are in none."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import Mock

from nodeagent.agent.converge.cycle import Cycle
from nodeagent.agent.features.cluster_backups import listing
from nodeagent.agent.features.cluster_backups.backup_job import BackupJob
from nodeagent.agent.features.cluster_backups.schedule import BackupTimer
from nodeagent.core import json_records, paths
from nodeagent.diagnose.swarm.data import CHECKS
from nodeagent.shared.findings import Facts
from nodeagent.shared.reports import backup_list, diagnose_report
from nodeagent.shared.reports.backup_list import BackupListing
from tests.unit.clusters.shop import Shop
from tests.unit.fakes import Machine
from tests.unit.machine.backup.test_file_format import sample_backup

MOUNTS = [
    {"Type": "volume", "Source": "shop_data", "Target": "/data"},
    {"Type": "bind", "Source": "/var/run/docker.sock", "Target": "/docker.sock"},
]
TEMPLATE = {"ContainerSpec": {"Image": "db:1", "Mounts": MOUNTS}}
SENTENCE = "volumes are not backed up: shop_data of db"


def with_database() -> dict[str, Machine]:
    shop = Shop()
    shop.create("db", "worker21", TaskTemplate=TEMPLATE)
    return shop.world.machines


def list_on(machine: Machine) -> BackupListing:
    return listing.read_stored_backups(BackupJob(machine.spec, machine.host, Mock()))


def test_a_server_lists_missing_volumes_and_a_worker_gives_no_names() -> None:
    machines = with_database()
    on_server, on_worker = list_on(machines["server11"]), list_on(machines["worker21"])
    assert SENTENCE in backup_list.lines(on_server, 0)
    assert json_records.to_json(on_server)["not_backed_up"] == [
        {"service": "db", "kind": "volume", "source": "shop_data"}
    ]
    assert "volumes are not backed up" in backup_list.lines(on_worker, 0)


def test_diagnose_names_missing_volumes_as_no_fault() -> None:
    server = with_database()["server11"]
    BackupTimer(server.host).after_round(server.spec, Cycle(()))
    sources = {
        "backups": server.files.read(paths.BACKUP_SUMMARY),
        "spec": {"role": "server"},
        "status": {"state": "ready"},
        "clock": {"now": server.clock.now()},
    }
    [check] = [each for each in CHECKS if each.id == "swarm.backups"]
    [finding] = check.judge(Facts(sources, {}))
    assert (finding.severity, finding.cause) == ("info", SENTENCE)
    assert check.id in diagnose_report.ALWAYS_SHOWN_NOTES


def test_the_summary_of_a_restore_says_that_volumes_start_empty() -> None:
    backup = sample_backup()
    assert "volumes" not in " ".join(backup_list.describe_backup(backup))
    service = {"ID": "a", "Version": {"Index": 1}, "Spec": {"Name": "db", "TaskTemplate": TEMPLATE}}
    *_, last = backup_list.describe_backup(replace(backup, listed={"service": [service]}))
    assert last == f"{SENTENCE}; on new machines, these services start with empty volumes"

"""Why a backup has failed is said on the servers, and in nothing that a worker reads."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from nodeagent.agent.converge.cycle import Cycle
from nodeagent.agent.features.cluster_backups import backup_job, listing
from nodeagent.agent.features.cluster_backups.backup_job import BackupJob
from nodeagent.agent.features.cluster_backups.schedule import BackupTimer
from nodeagent.core.errors import HostError
from nodeagent.core.paths import BACKUPS
from nodeagent.machine.backup.tools import BackupTools, LocalBackupTools
from nodeagent.machine.model import Op
from nodeagent.shared.backups import backup_names
from nodeagent.shared.records.backup_records import StoredBackup
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec.keys import Backups
from tests.unit.clusters.native import ready_cluster
from tests.unit.fakes import Machine

# The first password is one that the filter finds, and the second one that no filter can.
OUTPUT = "postgres://app:S3cr3tpw@db/app refuses hunter2"
SHOWN = "exit code 3: postgres://[redacted]@db/app refuses hunter2"


def job_of(machine: Machine, **commands: Any) -> BackupJob:
    """Return a job that runs the owner's commands for real."""
    tools = Mock(BackupTools)
    tools.size.return_value = 1
    tools.run_user_command = lambda command, _path, timeout_s: LocalBackupTools().run_user_command(
        command, Path("/"), timeout_s
    )
    return BackupJob(replace(machine.spec, backups=Backups(**commands)), machine.host, tools)


def for_workers(server: Machine) -> str:
    entries = server.host.consul.get(f"{server.spec.key_prefix}worker/")
    return " ".join(entry.value for entry in entries.values())


@pytest.mark.parametrize("failing", ["backups.before", "backups.send", "server11"])
def test_only_servers_learn_why_a_backup_has_failed(
    failing: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    machines = ready_cluster().machines
    server = machines["server11"]

    def take(*_arguments: object) -> StoredBackup:
        if failing == "server11":
            raise HostError("take", "it", f"exit code 3: {OUTPUT}")
        name = backup_names.file_name("demo", server.clock.now(), "ab" * 32)
        server.files.write(BACKUPS / name, "", 0o600)
        return StoredBackup(name, "ab" * 32, 1)

    monkeypatch.setattr(backup_job, "take_backup", take)
    commands = {key: f"echo {OUTPUT}; exit 3" for key in ("before", "send") if key in failing}
    job_of(server, **commands).run_due_tasks()

    on_worker = listing.read_stored_backups(job_of(machines["worker21"])).failures
    assert list(on_worker) == [failing]
    for text in (for_workers(server), caplog.text, on_worker[failing]):
        assert "S3cr3tpw" not in text
        assert "hunter2" not in text
    assert (
        listing.read_stored_backups(job_of(machines["server12"])).failures[failing].endswith(SHOWN)
    )


def test_a_long_line_is_filtered_before_it_is_shortened() -> None:
    command = f"echo password={'S3cr3tpw' * 50} is wrong; exit 3"
    with pytest.raises(HostError) as raised:
        LocalBackupTools().run_user_command(command, Path("/"), 10)
    assert raised.value.cause.startswith("exit code 3: password=")


def test_the_text_of_an_older_release_is_taken_from_the_workers() -> None:
    server = ready_cluster().machines["server11"]
    failures = {"backups.send": {"at": 1.0, "words": f"exit code 3: {OUTPUT}"}}
    key = KvKeys(server.spec.key_prefix).backup_index
    server.host.consul.transact(Op("set", key, json.dumps({"failures": failures})))
    BackupTimer(server.host).after_round(server.spec, Cycle(()))
    assert "hunter2" not in for_workers(server)
    assert listing.read_stored_backups(job_of(server)).failures == {"backups.send": SHOWN}
    # To an older release, the whole index is invalid without this key.
    stored = json.loads(server.host.consul.get(key)[key].value)
    assert isinstance(stored["failures"]["backups.send"]["words"], str)

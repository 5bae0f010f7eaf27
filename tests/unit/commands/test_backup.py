"""What `nodeagent backup --now` prints on a server."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from nodeagent.agent.features.cluster_backups.backup_job import BackupJob
from nodeagent.agent.features.volumes.backup import backup_command
from nodeagent.cli import main
from nodeagent.commands import backup
from nodeagent.core import json_records, paths
from nodeagent.core.errors import Exit
from nodeagent.shared.records.backup_records import BackupIndex, StoredBackup
from nodeagent.shared.records.volume_records import VolumeReport, VolumeState
from tests.unit.agent.features.volumes.test_volumes import with_repository
from tests.unit.clusters.native import ready_cluster, run_until_idle


def test_the_path_is_on_stdout_and_the_volumes_are_on_stderr(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    world = with_repository(ready_cluster(), "/mnt/away")
    server = world.machines["server11"]
    now = server.clock.now()
    volume = VolumeState("shop_data", ("db",), now, taken_at=now, consistency="consistent")
    report = json_records.dump(VolumeReport((volume,), started_at=now))
    world.machines["worker21"].files.write(paths.VOLUMES_REPORT, report, 0o600)
    run_until_idle(world)
    job = BackupJob(server.spec, server.host, Mock())
    monkeypatch.setattr(backup, "local_backup_job", lambda: job)
    monkeypatch.setattr(backup_command, "back_up_now", lambda *_: [])
    monkeypatch.setattr(BackupJob, "take", lambda _: StoredBackup("new.backup", "", 1))
    monkeypatch.setattr(BackupJob, "send", lambda _: BackupIndex())

    assert main(["backup", "--now"]) == Exit.OK
    printed = capfd.readouterr()
    assert printed.out == f"{paths.BACKUPS}/new.backup\n"
    assert "shop_data  worker21" in printed.err

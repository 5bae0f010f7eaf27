"""A node's part of a restore, in real directories; restic and the Engine are stand-ins."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from nodeagent.agent.features.volumes import schedule
from nodeagent.agent.features.volumes.backup import repositories
from nodeagent.agent.features.volumes.transfer import replace_volumes
from nodeagent.agent.features.volumes.volume_job import VolumeJob
from nodeagent.agent.steps import swarm_mode
from nodeagent.core import json_records, paths
from nodeagent.core.errors import CommandFailed
from nodeagent.machine.linux.files import LocalFiles
from nodeagent.machine.volumes import directories, machine_uses
from nodeagent.machine.volumes.containers import VolumeEngine
from nodeagent.machine.volumes.listings import ListedContainer
from nodeagent.machine.volumes.restic import Restic
from nodeagent.shared.backups import storage
from nodeagent.shared.records.volume_records import (
    Grant,
    GrantedRestore,
    RestoreResult,
    VolumeBackup,
    WantedVolume,
)
from tests.unit.branches import Killed
from tests.unit.fakes import FakeClock, make_spec

NAMES = ("log", "tables")


class Node:
    """Has two bind mounts with the file `data`, which is `old` there and `new` in the backups."""

    def __init__(self, top: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.places = [top / "srv" / name for name in NAMES]
        for place in self.places:
            place.mkdir(parents=True)
            (place / "data").write_text("old")
        for name in (
            "PAUSED",
            "VOLUMES_GRANT",
            "VOLUMES_REPORT",
            "VOLUMES_SECRET",
            "EXCHANGE_LOCK",
        ):
            monkeypatch.setattr(paths, name, top / name)
        self.restic = Mock(
            Restic, restore=Mock(side_effect=self._download), version=lambda: (0, 15)
        )
        self.containers: list[ListedContainer] = []
        self.damaged = ""  # the id of a snapshot
        monkeypatch.setattr(repositories, "restic_for", Mock())
        monkeypatch.setattr(storage, "repository_below", lambda *_: self.restic)
        monkeypatch.setattr(directories, "flush", lambda _path: None)
        monkeypatch.setattr(replace_volumes, "MIN_FREE_BYTES", 0)
        monkeypatch.setattr(swarm_mode, "data_root", lambda _host: top / "docker")
        monkeypatch.setattr(machine_uses, "package_of", lambda _path: "")
        self.host = Mock(files=LocalFiles(), clock=FakeClock())

    def _download(self, snapshot_id: str, directory: Path, *_: str) -> None:
        if snapshot_id == self.damaged:
            raise CommandFailed("restic restore", 1, "ciphertext verification failed")
        (directory / snapshot_id).mkdir()
        (directory / snapshot_id / "data").write_text("new")

    def run(self, *, may_exchange: bool = True, is_granted: bool = True) -> RestoreResult:
        volumes = tuple(
            WantedVolume(str(at), {}, "", VolumeBackup(str(at), "old", at.name, 1, 3, "consistent"))
            for at in self.places
        )
        restore = GrantedRestore("1", volumes, "", False, False, may_exchange)
        grant = Grant("new", "", {}, {}, restores=(restore,) if is_granted else ())
        paths.VOLUMES_GRANT.write_text(json_records.dump(grant))
        engine = Mock(VolumeEngine, containers=lambda: self.containers, volumes_by_name=dict)
        VolumeJob(replace(make_spec(), rehearsal=True), self.host, engine).run_due_tasks()
        return schedule.read_report(self.host.files).restores["1"]

    def contents(self, pattern: str = "") -> list[str]:
        """Return what a container finds in the volumes, or else what is beside them."""
        files = [place / "data" for place in self.places]
        if pattern:
            files = list(self.places[0].parent.glob(f"*.{pattern}-1/*/data"))
        return [file.read_text() for file in files if file.exists()]


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Node:
    return Node(tmp_path, monkeypatch)


def test_nothing_is_exchanged_until_the_servers_allow_it(node: Node) -> None:
    assert (node.run(may_exchange=False).state, node.contents()) == ("downloaded", ["old"] * 2)
    assert (node.run().state, node.contents()) == ("done", ["new"] * 2)
    assert (node.contents("before-restore"), node.contents("download")) == (["old"] * 2, [])
    assert node.restic.restore.call_count == len(NAMES)


def test_nothing_is_exchanged_if_a_container_has_started_during_the_download(node: Node) -> None:
    def download(*arguments: Any) -> None:
        node._download(*arguments)
        mounts = [{"Type": "bind", "Source": f"{node.places[0]}/inner", "RW": True}]
        node.containers = [ListedContainer({"Names": ["/db"], "Mounts": mounts})]

    node.restic.restore.side_effect = download
    assert "container db uses" in node.run().message
    assert (node.contents(), node.contents("download")) == (["old"] * 2, [])


def test_a_withdrawn_restore_leaves_no_download(node: Node) -> None:
    node.run(may_exchange=False)
    assert node.run(is_granted=False).state == "failed"
    assert (node.contents(), node.contents("download")) == (["old"] * 2, [])


def test_one_damaged_backup_leaves_all_volumes_as_they_are(node: Node) -> None:
    node.damaged = NAMES[-1]
    assert node.run().is_damaged
    assert (node.contents(), node.contents("download")) == (["old"] * 2, [])


@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.parametrize("step", ["move", "link", "exchange"])
def test_a_kill_never_mixes_old_and_new_volumes(
    node: Node, step: str, count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    owner = directories if step == "exchange" else LocalFiles
    real, calls = getattr(owner, step), []

    def killed_afterwards(*arguments: Any) -> None:
        real(*arguments)
        calls.append(arguments)
        if len(calls) == count:
            raise Killed(step)

    monkeypatch.setattr(owner, step, killed_afterwards)
    with pytest.raises(Killed):
        node.run()
    assert len(set(node.contents())) <= 1
    assert (node.run().state, node.contents()) == ("done", ["new"] * 2)
    assert node.contents("before-restore") == ["old"] * 2

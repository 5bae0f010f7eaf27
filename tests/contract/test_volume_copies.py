"""A copy that is called consistent has every write, with the real kernel and the real rsync."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from nodeagent.agent.features.volumes.backup import group_backup
from nodeagent.agent.features.volumes.backup.group_backup import Copier, Copy, NoConsistentCopy
from nodeagent.agent.steps import swarm_mode
from nodeagent.core.errors import HostError
from nodeagent.machine.clock import SystemClock
from nodeagent.machine.linux.files import LocalFiles
from nodeagent.machine.volumes import directories
from tests import programs

FREEZE_ERROR = HostError("pause", "a container", "OCI runtime pause failed: unable to freeze")


@pytest.fixture
def volume(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    programs.need("rsync", package="rsync")
    monkeypatch.setattr(swarm_mode, "data_root", lambda _host: tmp_path)
    (tmp_path / "_data").mkdir()
    (tmp_path / "_data/file").write_text("old")
    return tmp_path / "_data"


def copy(volume: Path, before_pause: Callable[[], object]) -> Copy:
    host = Mock(files=LocalFiles(), clock=SystemClock())
    engine = Mock(pause=lambda _ids: before_pause())
    return Copier(host, engine, 600).copy({"db": volume}, ["id"])


def test_a_write_that_keeps_size_and_time_is_copied(volume: Path) -> None:
    status = (volume / "file").stat()

    def write() -> None:
        (volume / "file").write_text("new")
        os.utime(volume / "file", ns=(status.st_atime_ns, status.st_mtime_ns))

    made = copy(volume, write)
    assert (made.paths["db"] / "file").read_text() == "new"


def test_a_link_in_the_copy_leads_to_no_removal_outside_of_it(volume: Path) -> None:
    outside = volume.parent / "outside"
    outside.mkdir()
    (outside / "passwd").write_text("the machine's")
    (volume / "etc").symlink_to(outside)

    def replace_link() -> None:
        (volume / "etc").unlink()
        (volume / "etc").mkdir()
        (volume / "etc/passwd").write_text("the container's")

    made = copy(volume, replace_link)
    assert (made.paths["db"] / "etc/passwd").read_text() == "the container's"
    assert (outside / "passwd").read_text() == "the machine's"


def test_a_write_during_the_pause_is_noticed(volume: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    real_copy = directories.copy

    def copy_and_write(*arguments: Any) -> None:
        real_copy(*arguments)
        (volume / os.urandom(4).hex()).touch()

    monkeypatch.setattr(directories, "copy", copy_and_write)
    with pytest.raises(NoConsistentCopy, match="written to while"):
        copy(volume, lambda: None)


def test_a_pause_that_fails_is_tried_again(volume: Path) -> None:
    made = copy(volume, Mock(side_effect=[FREEZE_ERROR, None]))
    assert (made.paths["db"] / "file").read_text() == "old"


def test_a_pause_that_always_fails_is_named(volume: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group_backup, "PAUSE_RETRIES_S", 0)
    with pytest.raises(NoConsistentCopy, match="unable to freeze"):
        copy(volume, Mock(side_effect=FREEZE_ERROR))

"""Commands that are typed without the cluster directory on a machine that is not a node."""

from __future__ import annotations

import os
from pathlib import Path
from typing import NoReturn

import pytest

from nodeagent.cli import main
from nodeagent.commands import diagnose
from nodeagent.core import paths
from nodeagent.core.errors import Exit, RefusedError

Out = pytest.CaptureFixture[str]


@pytest.fixture(autouse=True)
def _on_the_users_computer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def collect(_arguments: object) -> NoReturn:
        raise RefusedError("collecting facts")

    for name in ("SPEC", "LAUNCHER", "STATUS", "CLOUD_INIT_ENABLED"):
        monkeypatch.setattr(paths, name, tmp_path / name / "file")
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(diagnose, "_collect_and_judge", collect)
    monkeypatch.setattr("sys.dont_write_bytecode", False)  # diagnose sets it


@pytest.mark.parametrize(
    ("command", "released_code"), [("status", 6), ("diagnose", 3), ("backup", 78), ("validate", 78)]
)
def test_the_cluster_directory_is_asked_for(command: str, released_code: int, capfd: Out) -> None:
    assert main([command]) == released_code
    printed = capfd.readouterr()
    assert printed.out == ""
    assert "this machine is not a node" in printed.err
    assert f"nodeagent {command} CLUSTER" in printed.err


@pytest.mark.parametrize("options", ["--json", "--wait --timeout 0.01"])
def test_a_script_can_wait_for_the_installation(options: str) -> None:
    assert main(["status", *options.split()]) == Exit.WAITING


@pytest.mark.parametrize("sign", ["SPEC", "LAUNCHER", "CLOUD_INIT_ENABLED"])
def test_a_machine_whose_installation_failed_is_diagnosed(sign: str, capfd: Out) -> None:
    path = getattr(paths, sign)
    path.parent.mkdir()
    path.touch()
    main(["diagnose"])
    assert "collecting facts" in capfd.readouterr().err

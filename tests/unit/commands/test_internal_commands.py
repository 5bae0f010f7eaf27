"""What `record-baseline` does besides taking a snapshot, and the former options of `changes`."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

import pytest

from nodeagent.agent import install
from nodeagent.commands import internal_commands
from nodeagent.diagnose.baseline import record


@pytest.mark.parametrize("is_release", [True, False], ids=["a release", "the owner's checkout"])
def test_what_is_not_compiled_for_this_python_is_compiled(
    is_release: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "module.py").write_text("")
    program = install.ProgramLocation(
        sys.executable, tmp_path, tmp_path, is_self_contained=is_release
    )
    monkeypatch.setattr(install, "running_program", lambda: program)
    monkeypatch.setattr(internal_commands, "require_root", lambda _command: None)
    monkeypatch.setattr(record, "record_under_lock", lambda **_: None)
    internal_commands.run_record_baseline(argparse.Namespace())
    compiled = tmp_path / f"__pycache__/module.{sys.implementation.cache_tag}.pyc"
    assert compiled.exists() == is_release

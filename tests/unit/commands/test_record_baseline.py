"""What the verb `picture` does beside taking one."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

import pytest

from nodeagent.commands import record_baseline
from nodeagent.operations.provision import install


@pytest.mark.parametrize("is_release", [True, False], ids=["a release", "the owner's checkout"])
def test_what_is_not_compiled_for_this_python_is_compiled(
    is_release: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "module.py").write_text("")
    program = install.Program(sys.executable, tmp_path, tmp_path, is_self_contained=is_release)
    monkeypatch.setattr(install, "running_program", lambda: program)
    monkeypatch.setattr(record_baseline, "need_root", lambda _verb: None)
    monkeypatch.setattr(record_baseline, "keep", lambda **_: None)
    record_baseline.run(argparse.Namespace())
    compiled = tmp_path / f"__pycache__/module.{sys.implementation.cache_tag}.pyc"
    assert compiled.exists() == is_release

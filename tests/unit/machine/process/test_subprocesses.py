"""Programs get more time while apt uses a new machine's CPU."""

from __future__ import annotations

from pathlib import Path

import pytest

from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.machine.process.subprocesses import run


def test_a_slow_program_is_waited_for_until_the_packages_are_installed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(paths, "PACKAGES_PENDING", tmp_path / "packages-pending")
    paths.PACKAGES_PENDING.touch()
    assert run("sleep", "0.1", timeout_s=0.01) == ""
    paths.PACKAGES_PENDING.unlink()
    with pytest.raises(HostError, match="no answer"):
        run("sleep", "60", timeout_s=0.01)

"""`install` hashes the release's file before it starts the agent."""

from __future__ import annotations

import hashlib
import subprocess
from pathlib import Path

import pytest

from nodeagent.machine.network.downloads import Downloads


def test_a_local_file_is_hashed_without_a_helper_process(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    content = bytes(100_000)
    (tmp_path / "release").write_bytes(content)
    monkeypatch.delattr(subprocess, "Popen")
    assert Downloads().digest(str(tmp_path / "release")) == hashlib.sha256(content).hexdigest()

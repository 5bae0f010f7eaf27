"""The facts that nearly every check needs."""

from __future__ import annotations

from pathlib import Path

import pytest

from nodeagent.core import paths
from tests.unit.diagnose.probes import FakeProbes
from tests.unit.diagnose.read_source import read


def test_a_spec_shows_no_tokens_of_a_cloud(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(paths, "SPEC", tmp_path / "node.yaml")
    join = "[10.10.0.12, a.example.com, 'provider=aws secret_access_key=x']"
    paths.SPEC.write_text(
        f"{{cluster: demo, role: server, servers: 3, address: eth1, join: {join}}}\n"
    )
    probes = FakeProbes(files={str(paths.SPEC): ""})
    spec = read("spec", probes)
    assert spec["problem"] == ""
    assert spec["join"] == ["10.10.0.12", "a.example.com"]

"""The command `update` on a node whose spec has no `updates`."""

from __future__ import annotations

from pathlib import Path

import pytest

from nodeagent.commands.update import spec_with_updates
from nodeagent.core import paths
from nodeagent.core.errors import RefusedError
from tests.unit.fakes import SPEC, World, make_spec


def test_nothing_is_updated_that_the_spec_does_not_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    host = World().machine(make_spec(), "10.10.0.11").host
    monkeypatch.setattr(paths, "SPEC", tmp_path / "node.yaml")
    paths.SPEC.write_text(SPEC, "utf-8")
    with pytest.raises(RefusedError, match="asks for no updates: add"):
        spec_with_updates(host)
    paths.SPEC.write_text(f"{SPEC}updates: {{window: never}}\n", "utf-8")
    assert spec_with_updates(host).updates.packages == ("security",)

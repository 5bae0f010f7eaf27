"""The scripts that the user's computer runs on its machines."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from nodeagent.core import paths
from nodeagent.laptop.bootstrap import on_node


@pytest.mark.parametrize(
    ("files", "is_unused"),
    [
        ("IDENTITY DISKS CONSUL_DATA/raft", True),
        ("SWARM_MODE", False),
        ("ADOPTED", False),
        ("RESTORING", False),
        ("BACKUPS/one", False),
        ("RECOVERY_COPIES/one", False),
        ("QUARANTINE/one", False),
        ("RESTORE_FILES/one", False),
        pytest.param("DISKS", False, id="its disk is not mounted"),
    ],
)
def test_which_machine_may_start_over(
    files: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, is_unused: bool
) -> None:
    moved = SimpleNamespace(**{name: tmp_path / name for name in dir(paths) if name.isupper()})
    monkeypatch.setattr(on_node, "paths", moved)
    for file in files.split():
        (tmp_path / file).parent.mkdir(exist_ok=True)
        (tmp_path / file).touch()
    assert on_node._is_unused() == is_unused

"""The scripts that the user's computer runs on its machines."""

import ast
from pathlib import Path
from types import SimpleNamespace

import pytest

from nodeagent.core import paths
from nodeagent.laptop.bootstrap import on_node
from nodeagent.machine.ssh.remote_script import script_for


def test_a_script_starts_under_python_3_6_and_without_nodeagent() -> None:
    """The machine then says that its Python is too old, instead of failing with a traceback."""
    module = ast.parse(script_for(on_node.machine_facts), feature_version=(3, 6))
    for node in ast.walk(module):
        assert getattr(node, "module", None) in (None, "typing", "urllib.parse")
        if isinstance(node, (ast.FunctionDef, ast.arg)):
            annotation = node.returns if isinstance(node, ast.FunctionDef) else node.annotation
            assert isinstance(annotation, (ast.Name, ast.Constant)), "quote it"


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

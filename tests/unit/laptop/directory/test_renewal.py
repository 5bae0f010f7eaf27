"""The cluster's key is in the directory before any machine is told to delete it."""

from __future__ import annotations

import re
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodeagent.core import paths
from nodeagent.core.errors import RefusedError
from nodeagent.laptop.directory import renewal
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.spec import cluster_secrets
from nodeagent.spec.spec import Role
from tests.unit.fakes import PKI, FakeFiles

KEYS, OTHER_KEYS = (cluster_secrets.dump(cluster_secrets.new(PKI, 1e9)).reveal() for _ in "12")
FILE, KEPT = Path("demo/secrets.json"), Path("demo/secrets.json.1")


def directory_with(text: str | None) -> ClusterDirectory:
    directory = ClusterDirectory(Path("demo"), FakeFiles({}))
    directory.ignore_keys(lambda _notice: None)  # as `bootstrap` has
    if text is not None:
        directory.files.write(FILE, text, 0o600)
    return directory


def save(directory: ClusterDirectory, on_machine: str = KEYS, role: Role = "server") -> list[str]:
    shell = Mock()
    shell.node().call.return_value = on_machine
    return renewal.save_before_reset(directory, shell, [Target("alder", "a", "", role)], PKI)


@pytest.mark.parametrize("text", [None, "", KEYS[:100]], ids=["missing", "empty", "cut-off"])
def test_a_file_that_cannot_be_read_is_replaced_and_kept(text: str | None) -> None:
    directory = directory_with(text)
    assert "does not have the key" in str(renewal.describe_for_backup(directory, PKI))
    notices = save(directory)
    assert (directory.files.read(FILE), directory.files.read(KEPT)) == (KEYS, text)
    assert [str(KEPT) in notice for notice in notices] == ([] if text is None else [True])
    assert "which decrypts it" in str(renewal.describe_for_backup(directory, PKI))


def test_the_key_of_another_cluster_is_refused_until_it_is_moved_away() -> None:
    directory = directory_with(OTHER_KEYS)
    with pytest.raises(RefusedError, match=f"run this again: mv {FILE} {KEPT}$"):
        save(directory)
    directory.files.move(FILE, KEPT)
    save(directory)
    assert directory.files.read(FILE) == KEYS
    directory.files.write(FILE, OTHER_KEYS, 0o600)
    assert not renewal.are_secrets_saved(directory, PKI)


def test_a_write_that_was_lost_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(FakeFiles, "write", lambda *_arguments: None)
    with pytest.raises(RefusedError, match="may have the last copy"):
        save(directory_with(None))


@pytest.mark.parametrize(
    ("on_machine", "role"), [(KEYS[:100], "server"), (KEYS, "worker")], ids=["damaged", "demoted"]
)
def test_a_key_that_cannot_be_taken_from_a_machine_needs_a_copy(
    on_machine: str, role: Role
) -> None:
    with pytest.raises(RefusedError, match="put an intact copy there"):
        save(directory_with(None), on_machine, role)
    save(directory_with(KEYS), on_machine, role)


def test_whatever_deletes_keys_over_ssh_saves_them() -> None:
    for file in Path(paths.__file__).parents[1].rglob("*.py"):
        text = file.read_text("utf-8")
        if re.search(r"on_node\.(undo_installation|remove_nodeagent)", text):
            assert "save_before_reset(" in text, file
        elif '"reset", "--drop' in text:  # these define the two functions
            assert file.match("adopt/on_node.py") or file.match("maintenance_on_node.py"), file

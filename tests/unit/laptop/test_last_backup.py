"""`uninstall` saves a backup that opens, before it deletes those on the nodes."""

from __future__ import annotations

import os
import re
import shlex
from pathlib import Path

import pytest

from nodeagent.core import paths
from nodeagent.core.errors import RefusedError
from nodeagent.laptop import uninstall
from nodeagent.machine.ssh.login import RemoteResult
from nodeagent.shared.backups import backup_names
from tests.unit.laptop import restores
from tests.unit.laptop.cluster_model import Node
from tests.unit.laptop.nodes import Killed, Laptop, Shell
from tests.unit.laptop.restores import NEWEST_AT, OLDER_AT, backup_file, digest_of
from tests.unit.laptop.sequences import run_command, use_simulated_adapters

OLDER, NEWEST = (backup_names.file_name("demo", at, digest_of(at)) for at in (OLDER_AT, NEWEST_AT))
FOLDER = Path("demo/backups")


class Site:
    """A cluster whose server alder and worker birch have the older backup."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.laptop = laptop = Laptop(is_secured=True)
        self.copies = {name: {OLDER: backup_file(OLDER_AT)} for name in ("alder", "birch")}
        self.can_back_up = True
        for name in ("remove_nodeagent", "run_nodeagent", "become", "file_names", "file_size"):
            monkeypatch.setattr(laptop.shell, name, getattr(self, name), raising=False)
        files, names = laptop.directory.files, laptop.directory.files.names
        monkeypatch.setattr(files, "names", lambda at: saved() if at == FOLDER else names(at))

    def remove_nodeagent(self, node, is_forced):
        self.copies[node.hostname] = {}
        return Shell.remove_nodeagent(self.laptop.shell, node, is_forced)

    def run_nodeagent(self, node, words, _stdin=b""):
        if "--now" in words:
            if not self.can_back_up:
                return RemoteResult(6, "", "nodeagent: no leader")
            self.copies[node.hostname][NEWEST] = backup_file(NEWEST_AT)
        return Shell.run_nodeagent(self.laptop.shell, node, words)

    def file_names(self, node, _directory):
        return list(self.copies.setdefault(node.hostname, {}))

    def file_size(self, node, path):
        return len(self.copies[node.hostname].get(Path(path).name, b""))

    def become(self, node, command):
        assert command[0] == "cat"
        return RemoteResult(0, self.copies[node.hostname][Path(command[1]).name], "")

    def uninstall(self) -> list[str]:
        """Return the words of the restore that it prints, after the cluster directory."""
        self.laptop.said.clear()
        uninstall.run(self.laptop.pusher, uninstall.UninstallRequest(is_confirmed=True))
        assert not any(node.is_installed for node in self.laptop.shell.nodes.values())
        said = "\n".join(self.laptop.said)
        return shlex.split("".join(re.findall("nodeagent restore demo (.*)", said)))

    def assert_nothing_is_removed(self) -> None:
        assert all(node.is_running for node in self.laptop.shell.nodes.values())


def saved() -> tuple[str, ...]:
    return tuple(sorted(os.listdir(FOLDER))) if FOLDER.is_dir() else ()


@pytest.fixture
def site(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Site:
    use_simulated_adapters(monkeypatch, tmp_path)
    return Site(monkeypatch)


def test_a_new_backup_is_saved_and_ignored_and_the_printed_command_restores_it(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    laptop = site.laptop
    words = site.uninstall()
    assert saved() == (NEWEST,)
    assert "/backups" in laptop.read(str(Path("demo/.gitignore").absolute())).split()
    assert "backups" in laptop.read(str(Path("demo/.dockerignore").absolute())).split()

    Path("demo/machines.txt").write_text(laptop.read("machines.txt"))
    monkeypatch.delattr(laptop.shell, "become")
    restores.prepare(laptop, monkeypatch)
    for name in ("alder", "birch", "cedar"):
        laptop[name].is_up = True
    said, exit_code = run_command("restore", words)
    assert exit_code == 0, said
    assert laptop["alder"].settings["restore"]["sha256"] == digest_of(NEWEST_AT)


def test_without_a_new_backup_an_intact_copy_of_the_newest_is_saved(site: Site) -> None:
    site.can_back_up = False
    site.copies["alder"][OLDER] = b"damaged"
    assert site.uninstall()[-1] == str(FOLDER / OLDER)
    assert (FOLDER / OLDER).read_bytes() == backup_file(OLDER_AT)


def test_a_file_that_the_key_does_not_decrypt_is_not_taken_for_the_backup(site: Site) -> None:
    forged = backup_names.file_name("demo", NEWEST_AT + 60, restores._digest(b"forged"))
    site.copies["birch"][forged] = b"forged"
    assert site.uninstall()[-1] == str(FOLDER / NEWEST)


def test_nothing_is_removed_until_the_copy_can_be_written(site: Site) -> None:
    FOLDER.touch()
    with pytest.raises(RefusedError, match="no backup could be saved in demo/backups"):
        site.uninstall()
    site.assert_nothing_is_removed()
    FOLDER.unlink()
    assert site.uninstall()[-1] == str(FOLDER / NEWEST)


def test_damaged_backups_are_given_up_only_with_the_printed_commands(site: Site) -> None:
    site.can_back_up = False
    for own in site.copies.values():
        own[OLDER] = b"damaged"
    with pytest.raises(RefusedError) as caught:
        site.uninstall()
    site.assert_nothing_is_removed()
    for name in re.findall(rf"ssh demo (\w+) -- rm -r {paths.BACKUPS}", str(caught.value)):
        site.copies[name].clear()
    assert (site.uninstall(), saved()) == ([], ())


def test_a_repeated_command_keeps_to_the_backup_of_the_killed_one(site: Site) -> None:
    def kill_at_birch(node: Node, script: str) -> None:
        if (node.hostname, script) == ("birch", "remove_nodeagent"):
            raise Killed

    site.laptop.shell.before_change = kill_at_birch
    with pytest.raises(Killed):
        site.uninstall()
    assert (site.copies["alder"], list(site.copies["birch"])) == ({}, [OLDER])
    site.laptop.shell.before_change = lambda _node, _script: None
    assert site.uninstall()[-1] == str(FOLDER / NEWEST)

"""`restore --machines` from the command line, on simulated machines."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest

from nodeagent.core.errors import Exit
from nodeagent.core.quantities import DAY_S, exact_time, format_time
from nodeagent.laptop.bootstrap import preflight
from nodeagent.laptop.ssh import installer
from nodeagent.shared.backups import rehearsal
from tests.unit.agent.operations.restore.restored_cluster import database
from tests.unit.laptop.cluster_model import Node
from tests.unit.laptop.nodes import Killed, Laptop
from tests.unit.laptop.restores import (
    NEWEST_AT,
    OLDER_AT,
    SERVER,
    WORKER,
    Site,
    backup_file,
    digest_of,
)
from tests.unit.laptop.sequences import run_command, use_simulated_adapters

AT_OLDER = ["--at", exact_time(OLDER_AT)]
ONLY_IN_A_FILE = OLDER_AT - DAY_S


@pytest.fixture
def site(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Site:
    use_simulated_adapters(monkeypatch, tmp_path)
    (tmp_path / "old.backup").write_bytes(backup_file(ONLY_IN_A_FILE))
    (tmp_path / "older.backup").write_bytes(backup_file(OLDER_AT))
    return Site(Laptop(is_secured=True), monkeypatch)


def restore(site: Site, *options: str) -> tuple[str, int]:
    return run_command("restore", [*site.words, *options])


def interrupt(site: Site, *options: str) -> None:
    """Run a restore until its server is installed."""

    def kill_at_worker(node: Node, script: str) -> None:
        if node.hostname == WORKER and script == installer.INSTALL_SCRIPT:
            raise Killed

    site.laptop.shell.before_change = kill_at_worker
    restore(site, *options)
    assert site.laptop[SERVER].spec
    assert not site.laptop[WORKER].spec
    site.laptop.shell.before_change = lambda _node, _script: None


def follow(command: str) -> None:
    _, verb, directory, *words = shlex.split(command)
    assert directory == "demo"
    said, exit_code = run_command(verb, words)
    assert exit_code == Exit.OK, said


def restored_digest(site: Site) -> object:
    return site.laptop[SERVER].settings["restore"]["sha256"]


def test_a_cluster_is_restored_from_its_newest_backup(site: Site) -> None:
    said, exit_code = restore(site)
    assert exit_code == Exit.OK, said
    assert restored_digest(site) == digest_of(NEWEST_AT)
    assert "Up: db" in said
    assert "nodeagent add" not in said


def test_a_surviving_worker_is_listed_again_by_the_printed_commands(site: Site) -> None:
    worker = next(each for each in site.laptop.directory.machines() if each.role == "worker")
    site.laptop[worker.name].is_up = site.laptop[worker.name].is_member = True
    for _ in range(2):  # the second run no longer has the worker in machines.txt
        said, exit_code = restore(site)
        assert exit_code == Exit.OK, said
        add, push = (line.strip() for line in said.splitlines()[-2:])
        assert (add, push) == (
            f"nodeagent add demo {worker.name} {worker.ssh}",
            "nodeagent push demo",
        )
    follow(add)
    follow(push)
    assert worker in site.laptop.directory.machines()
    assert site.laptop[worker.name].settings["join"] == ["10.0.1.1"]
    assert "nodeagent add" not in restore(site)[0]


def test_a_list_of_one_machine_needs_no_role(site: Site) -> None:
    Path("new.txt").write_text(f"{SERVER} {SERVER} 10.0.1.1\n")
    said, exit_code = restore(site, "--plan")
    assert exit_code == Exit.OK, said
    assert f"{SERVER}: reading the storage" in said


@pytest.mark.parametrize(("lifetimes_s", "expected"), [({}, Exit.OK), ({"db": 3}, Exit.BLOCKED)])
def test_a_rehearsal_fails_if_the_database_keeps_crashing(
    site: Site, lifetimes_s: dict[str, int], expected: Exit
) -> None:
    site.cluster.lifetimes_s = lifetimes_s
    said, exit_code = restore(site, "--rehearse")
    assert (exit_code, "has succeeded" in said) == (expected, expected == Exit.OK), said
    assert said.endswith("nodeagent diagnose demo/rehearsal db\n") == bool(lifetimes_s)


def test_a_constraint_on_a_lost_machine_ends_with_its_fix(site: Site) -> None:
    site.cluster.services = [database("node.hostname==birch")]
    said, exit_code = restore(site)
    assert exit_code == Exit.BLOCKED
    assert site.cluster.waited_s < 15
    *_, removed, _, added, _limit, name = shlex.split(said.splitlines()[-1])
    assert (removed, name) == ("node.hostname==birch", "db")
    site.cluster.services = [database(added)]
    assert restore(site)[1] == Exit.OK


@pytest.mark.parametrize(
    ("first", "taken_at"), [(AT_OLDER, OLDER_AT), (["--file", "old.backup"], ONLY_IN_A_FILE)]
)
def test_without_options_it_continues_with_the_first_choice(
    site: Site, first: list[str], taken_at: float
) -> None:
    interrupt(site, *first)
    said, exit_code = restore(site)
    assert (exit_code, restored_digest(site)) == (Exit.OK, digest_of(taken_at)), said
    assert format_time(NEWEST_AT)[:10] not in said


def test_the_plan_of_a_continued_restore_has_the_recorded_time_of_the_volumes(site: Site) -> None:
    interrupt(site, "--file", "older.backup", "--at", exact_time(NEWEST_AT))
    for options in ([], ["--file", "older.backup"], ["--at", exact_time(NEWEST_AT)]):
        said, exit_code = restore(site, "--plan", *options)
        assert exit_code == Exit.OK, said
        assert re.search(rf"tables .*{format_time(NEWEST_AT)[:10]}", said), said


@pytest.mark.parametrize(
    ("second", "taken_at"),
    [
        (AT_OLDER, OLDER_AT),
        (["--file", "old.backup"], ONLY_IN_A_FILE),
        (["--from", "birch"], NEWEST_AT),
    ],
)
def test_another_choice_is_refused_and_both_printed_ways_work(
    site: Site, second: list[str], taken_at: float
) -> None:
    interrupt(site)
    changes = []
    site.laptop.shell.before_change = lambda _node, script: changes.append(script)
    said, exit_code = restore(site, *second)
    assert (exit_code, changes) == (Exit.BLOCKED, [])
    resume, uninstall, start_over = re.findall(r"(?m)^  (nodeagent .*)", said)

    if second == AT_OLDER:  # the others are followed from the half-installed cluster
        follow(resume)
        assert restored_digest(site) == digest_of(NEWEST_AT)
    follow(uninstall)
    follow(start_over)
    assert restored_digest(site) == digest_of(taken_at)


@pytest.mark.parametrize("option", ["--plan", "--list"])
def test_a_preview_says_that_it_has_installed_restic(site: Site, option: str) -> None:
    said, exit_code = restore(site, option)
    assert (exit_code, site.with_restic) == (Exit.OK, {SERVER})
    assert f"{SERVER}: installed restic" in said
    assert "Nothing was changed" not in said
    again, _ = restore(site, option)
    assert "installed" not in again
    assert ("Nothing was changed" in again) == (option == "--plan")


def test_a_rehearsal_succeeds_without_the_services_that_it_has_blocked(site: Site) -> None:
    site.cluster.services = [database(rehearsal.CONSTRAINT)]
    said, exit_code = restore(site, "--rehearse")
    assert exit_code == Exit.OK, said
    assert "Not started in this rehearsal: db" in said


def test_a_rehearsal_is_isolated_even_after_one_that_was_not(site: Site) -> None:
    said, exit_code = restore(site, "--rehearse", "--no-isolation", "--plan")
    assert (exit_code, "are not isolated" in said) == (Exit.OK, True), said
    said, _ = restore(site, "--rehearse")
    assert "containers reach only its own nodes" in said
    assert "rehearsal_isolation" not in site.laptop[SERVER].settings


def test_a_rehearsal_that_is_not_isolated_is_not_resumed_as_an_isolated_one(site: Site) -> None:
    interrupt(site, "--rehearse", "--no-isolation")
    assert site.laptop[SERVER].settings["rehearsal_isolation"] is False
    said, exit_code = restore(site, "--rehearse")
    assert exit_code == Exit.BLOCKED
    assert "\n  nodeagent uninstall demo/rehearsal\n" in said
    assert not site.laptop[WORKER].spec


def test_a_rehearsal_refuses_a_machine_that_cannot_isolate(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(preflight, "MIN_LINUX_FOR_CLOSED_PORTS", (7, 0))
    said, exit_code = restore(site, "--rehearse")
    assert exit_code == Exit.BLOCKED
    assert "needs Linux 7.0 or newer to isolate the rehearsal" in said
    assert not site.laptop[SERVER].spec

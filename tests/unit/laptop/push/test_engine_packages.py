"""`push` switches the nodes' Docker packages to the source in `engine.packages`."""

from __future__ import annotations

import contextlib
import itertools

import pytest

from nodeagent.core.errors import HostError, RefusedError
from nodeagent.shared.records.swarm_records import Adoption
from tests.unit.laptop.nodes import Killed, Laptop

DOCKER = "engine: {packages: docker}\n"
NAMES = ("alder", "birch", "cedar")


def with_packages(*packages: str, setting: str = DOCKER) -> Laptop:
    laptop = Laptop()
    for name, package in zip(NAMES, itertools.cycle(packages)):
        laptop[name].reported["engine_package"] = package
    laptop.write(setting)
    return laptop


def packages_of(laptop: Laptop) -> list[object]:
    return [laptop[name].reported["engine_package"] for name in NAMES]


def drained(laptop: Laptop) -> list[str]:
    return [name for name in NAMES if laptop[name].drained_by]


def test_each_node_downloads_in_service_and_switches_while_only_it_is_drained() -> None:
    laptop = with_packages("docker.io")
    seen = []

    def note(node, script):
        if script in ("download_engine", "switch_engine"):
            seen.append((node.hostname, script == "switch_engine", drained(laptop)))

    laptop.shell.before_change = note
    laptop.push()
    assert seen == [
        *(("birch", False, []), ("birch", True, ["birch"])),
        *(("cedar", False, []), ("cedar", True, ["cedar"])),
        *(("alder", False, []), ("alder", True, ["alder"])),
    ]
    assert "  its Docker packages are replaced with docker-ce" in laptop.said
    assert (packages_of(laptop), drained(laptop), laptop.push()) == (["docker-ce"] * 3, [], [])


def test_without_the_setting_no_engine_is_replaced() -> None:
    laptop = with_packages("docker.io", "docker-ce", setting="engine: {log: {max_file: 4}}\n")
    assert (len(laptop.push()), laptop.shell.switches) == (3, [])


def test_only_a_node_with_the_other_source_is_switched() -> None:
    laptop = with_packages("docker-ce", "docker.io", "")
    laptop.push()
    assert laptop.shell.switches == [("birch", "push")]
    assert any("neither docker.io nor docker-ce" in line for line in laptop.said)


def test_an_engine_that_stays_as_it_was_found_is_switched_only_afterwards() -> None:
    laptop = with_packages("docker-ce", "docker.io", "docker-ce")
    laptop["birch"].reported["adoption_json"] = Adoption("id", "10.0.0.2").dump()
    laptop.push()
    assert laptop.shell.switches == []
    del laptop["birch"].reported["adoption_json"]
    assert (laptop.push(), laptop.shell.switches) == (["birch"], [("birch", "push")])


def test_adding_a_server_switches_nothing() -> None:
    laptop = with_packages("docker-ce")
    laptop.push()
    laptop["birch"].reported["engine_package"] = "docker.io"
    laptop.pusher.push_servers()
    assert laptop.shell.switches == []


def test_a_classic_swarm_keeps_its_engine() -> None:
    laptop = with_packages("docker.io")
    laptop["birch"].reported["is_classic"] = True
    with pytest.raises(RefusedError, match=r"remove engine\.packages from demo/cluster\.yaml"):
        laptop.push()
    assert laptop.shell.installed_on == []


def test_a_failed_download_changes_no_node() -> None:
    laptop = with_packages("docker.io")
    laptop.shell.failing.add(("birch", "download_engine"))
    with pytest.raises(RefusedError, match="birch was not changed: it has failed"):
        laptop.push()
    assert (laptop.shell.switches, laptop.shell.installed_on, drained(laptop)) == ([], [], [])
    laptop.write("")
    assert laptop.push() == []


@pytest.mark.parametrize(
    ("setting", "packages"),
    [
        pytest.param(DOCKER, ["docker-ce"] * 3, id="again"),
        pytest.param("engine: {packages: distribution}\n", ["docker.io"] * 3, id="back"),
        pytest.param("", ["docker.io", "docker-ce", "docker.io"], id="without-the-setting"),
    ],
)
def test_a_failed_switch_stops_the_push_and_the_next_one_ends_it(setting, packages) -> None:
    laptop = with_packages("docker.io")
    laptop.shell.failing.add(("birch", "switch_engine"))
    with pytest.raises(HostError, match=r"push with `engine\.packages: distribution`"):
        laptop.push()
    assert (laptop.shell.switches, drained(laptop)) == ([("birch", "push")], ["birch"])
    laptop.shell.failing.clear()
    laptop.write(setting)
    laptop.push()
    assert (packages_of(laptop), drained(laptop)) == (packages, [])


def test_a_push_that_is_killed_at_any_change_is_finished_by_the_next() -> None:
    for commands in itertools.count():
        laptop = with_packages("docker.io")
        laptop.shell.commands_left = commands
        with contextlib.suppress(Killed):
            laptop.push()
            break
        laptop.shell.commands_left = float("inf")
        laptop.push()
        assert (packages_of(laptop), drained(laptop)) == (["docker-ce"] * 3, [])
        assert sorted(laptop.shell.switches) == [(name, "push") for name in NAMES]
    assert commands > 3 * 2

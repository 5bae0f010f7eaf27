"""A Swarm that was made by hand is adopted over SSH while it runs, and is given back."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from nodeagent.core import paths
from tests.lab.clusters.handmade_swarm import (
    Handmade,
    assert_healthy,
    assert_without_nodeagent,
    command,
    handmade_pair,
    swarm_of,
    wait_swarm,
)
from tests.lab.observers import traffic
from tests.lab.rig.lab import Lab


@pytest.fixture
def made(lab: Lab, tmp_path: Path) -> Iterator[Handmade]:
    with handmade_pair(lab, tmp_path) as made:
        yield made


def test_a_handmade_swarm_is_adopted_gets_its_options_and_is_given_back(made: Handmade) -> None:
    manager = made["alder"]
    swarm, containers, files = swarm_of(manager), made.containers(), made.files()
    said = " ".join(made.laptop.must(command("--plan", manager)).split())
    assert "alder at 10.10.9.11: to be a server" in said
    assert_without_nodeagent(made)

    made.laptop.must(command("", manager))
    assert_healthy(made["daisy"])
    assert (made.containers(), made.files(), swarm_of(manager)) == (containers, files, swarm)

    made.laptop.must(command("--options", manager))
    for machine in made.machines.values():
        options = json.loads(machine.read(str(paths.DAEMON_JSON)))
        assert options.keys() == {"max-concurrent-downloads", "dns", "log-driver", "log-opts"}

    made.laptop.must(f"{command('', manager)} --back")
    assert_without_nodeagent(made)
    assert made.files() == files
    wait_swarm(manager, swarm)
    traffic.wait_running(manager, {"watcher": 2})

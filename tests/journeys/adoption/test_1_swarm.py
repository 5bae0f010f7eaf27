"""A Swarm that was made by hand is adopted over SSH while it runs, and is given back."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.clusters.handmade_swarm import (
    WATCHER,
    Handmade,
    assert_healthy,
    assert_without_nodeagent,
    command,
    handmade,
    name_consul,
    swarm_of,
    wait_swarm,
)
from tests.lab.observers import traffic
from tests.lab.rig import releases
from tests.lab.rig.lab import Lab


@pytest.fixture
def made(lab: Lab, tmp_path: Path) -> Iterator[Handmade]:
    """A manager and a worker, with a task on each."""
    with handmade(lab, tmp_path) as made:
        made.add("alder", "10.10.9.11")
        made.add("daisy", "10.10.9.21")
        made.wait_engines()
        manager = made["alder"]
        manager.sh(f"docker swarm init --advertise-addr={manager.address}; {WATCHER}", timeout_s=60)
        made.join("daisy", "alder", "worker")
        traffic.wait_running(manager, {"watcher": 2})
        name_consul(made)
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


def test_a_swarm_that_the_last_release_adopted_is_upgraded_and_given_back(
    made: Handmade,
) -> None:
    manager, program = made["alder"], made.laptop.home / "bin/nodeagent"
    swarm, containers, files = swarm_of(manager), made.containers(), made.files()
    program.unlink()
    shutil.copy(releases.of(releases.THIRD), program)
    made.laptop.must(command("", manager))

    shutil.copy(cluster.release(), program)
    made.laptop.must(command("", manager))  # which completes the directory
    said = made.laptop.must("nodeagent push demo --upgrade")
    assert said.count(" -> ") == 1, "only the release changes, on both alike"
    assert "2 nodes are changed" in said
    assert_healthy(made["daisy"])
    assert (made.containers(), made.files(), swarm_of(manager)) == (containers, files, swarm)

    made.laptop.must("nodeagent uninstall demo --yes")
    assert_without_nodeagent(made)
    assert (made.containers(), made.files(), swarm_of(manager)) == (containers, files, swarm)

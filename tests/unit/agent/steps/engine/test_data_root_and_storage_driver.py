"""A pasted daemon.json on a node: its log options replace ours, and no Engine loses its data."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from nodeagent.agent.converge.cycle import Cycle, run_cycle, undo_steps
from nodeagent.agent.steps import engine, engine_state
from nodeagent.core import paths
from nodeagent.machine.model import DiskMount, LogSettings
from nodeagent.spec import daemon_json
from nodeagent.spec.spec import NodeSpec
from tests.unit.agent.steps.engine.test_apply_options import OPTS, alone, file_of
from tests.unit.fakes import Machine, make_spec

STEPS = (replace(engine.STEP, requires=()),)
MOVED = {"data-root": "/data/docker"}
AS_IT_IS = {"data-root": "/var/lib/docker/", "storage-driver": "overlay2"}


def spec_with(options: dict[str, Any]) -> NodeSpec:
    return make_spec(engine=json.dumps({"options": options}))


def converge(machine: Machine, options: dict[str, Any]) -> Cycle:
    for _ in range(3):
        cycle = run_cycle(spec_with(options), machine.host, STEPS, lambda _: None)
    return cycle


def reset(machine: Machine, options: dict[str, Any]) -> None:
    assert undo_steps(spec_with(options), machine.host, STEPS, lambda _: None).is_ready


def storage_in_use(machine: Machine) -> tuple[str, str]:
    info = machine.engine.info()
    return info.data_root, info.storage_driver


def add_container(machine: Machine) -> None:
    machine.engine.logs["web"] = LogSettings("json-file", {}, 0.0)


def add_image(machine: Machine) -> None:
    machine.engine.image_count = 1


def add_volume(machine: Machine) -> None:
    machine.files.write(Path("/var/lib/docker/volumes/db/_data/table"), "rows", 0o600)


def join_swarm(machine: Machine) -> None:
    machine.engine.swarm_init(machine.address, {})


@pytest.mark.parametrize("is_running", [True, False], ids=["running", "never-started"])
def test_an_empty_engine_gets_storage_options_and_keeps_them_for_good(*, is_running: bool) -> None:
    machine = alone(None)
    if is_running:
        machine.files.write(Path("/var/lib/docker/volumes/metadata.db"), "", 0o600)
    else:
        machine.systemd.stop(paths.ENGINE_UNIT)
    options = {**MOVED, "storage-driver": "btrfs"}
    assert converge(machine, options).is_ready
    assert storage_in_use(machine) == ("/data/docker", "btrfs")
    assert machine.systemd.restarts == int(is_running)

    other_root = converge(machine, {"data-root": "/srv"})
    assert other_root.is_blocked
    assert "remove data-root from engine.options" in other_root.message
    assert converge(machine, {}).is_ready
    reset(machine, {})
    assert daemon_json.is_same(file_of(machine), options)
    assert storage_in_use(machine) == ("/data/docker", "btrfs")


@pytest.mark.parametrize("options", [MOVED, {"storage-driver": "vfs"}], ids=["root", "driver"])
@pytest.mark.parametrize("use", [add_container, add_image, add_volume, join_swarm])
def test_an_engine_in_use_is_not_changed(
    use: Callable[[Machine], None], options: dict[str, Any]
) -> None:
    machine = alone(None)
    use(machine)
    cycle = converge(machine, options)
    assert cycle.is_blocked
    assert "a change would hide its data" in cycle.message
    assert machine.files.read(paths.DAEMON_JSON) is None
    assert machine.systemd.restarts == 0
    assert converge(machine, AS_IT_IS).is_ready, "the fix"
    assert AS_IT_IS.items() <= file_of(machine).items()


def test_a_stopped_engine_with_data_is_started_as_it_is_and_asked() -> None:
    machine = alone(None)
    add_volume(machine)
    machine.systemd.stop(paths.ENGINE_UNIT)
    assert converge(machine, MOVED).is_blocked
    assert storage_in_use(machine) == ("/var/lib/docker", "overlay2")


def test_the_running_engine_counts_and_not_the_file_that_somebody_has_emptied() -> None:
    machine = alone(MOVED)
    add_image(machine)
    machine.files.write(paths.DAEMON_JSON, "{}", 0o644)
    assert converge(machine, {"data-root": "/var/lib/docker"}).is_blocked
    assert converge(machine, MOVED).is_ready
    assert storage_in_use(machine)[0] == "/data/docker"


@pytest.mark.parametrize("then", [converge, reset])
@pytest.mark.parametrize("rounds", [2, 3], ids=["written", "marked"])
def test_what_is_stored_between_the_write_and_the_restart_is_not_hidden(
    rounds: int, then: Callable[[Machine, dict[str, Any]], object]
) -> None:
    machine = alone(None)
    spec = spec_with(MOVED)
    for _ in range(rounds):
        for change in engine.diff(spec, engine_state.observe(spec, machine.host)).changes:
            change.apply(machine.host)
    assert file_of(machine)["data-root"] == "/data/docker"
    add_volume(machine)
    then(machine, MOVED)
    assert machine.files.read(paths.DAEMON_JSON) is None
    assert storage_in_use(machine)[0] == "/var/lib/docker"


def test_a_new_data_root_needs_its_disk_and_no_other_nodes_swarm_membership() -> None:
    machine = alone(None)
    disk = DiskMount(Path("/data"), "UUID=1", "/etc/fstab", is_mounted=False)
    machine.systemd.disks = (disk,)
    assert "is not mounted" in converge(machine, MOVED).message
    machine.systemd.disks = (replace(disk, is_mounted=True),)
    machine.files.write(Path("/data/docker/swarm/docker-state.json"), "{}", 0o600)
    assert "may be another machine" in converge(machine, MOVED).message
    assert machine.files.read(paths.DAEMON_JSON) is None
    machine.files.remove_tree(Path("/data/docker/swarm"))
    assert converge(machine, MOVED).is_ready


@pytest.mark.parametrize(
    "options",
    [{"log-driver": "journald"}, {"log-opts": {"max-size": "50m"}}],
    ids=["driver", "opts"],
)
def test_log_options_replace_the_default_rotation_until_they_are_removed(
    options: dict[str, Any],
) -> None:
    machine = alone(None)
    converge(machine, {})
    assert converge(machine, options).is_ready
    log_options = {key: value for key, value in file_of(machine).items() if "log" in key and value}
    assert log_options == options
    assert converge(machine, {}).is_ready
    assert (file_of(machine)["log-driver"], file_of(machine)["log-opts"]) == ("json-file", OPTS)


def test_a_conflict_does_not_show_a_log_servers_token() -> None:
    machine = alone({"log-driver": "splunk", "log-opts": {"splunk-token": "first-secret"}})
    cycle = converge(machine, {"log-opts": {"splunk-token": "second-secret"}})
    assert cycle.is_blocked
    assert "secret" not in cycle.message

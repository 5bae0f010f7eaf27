"""Nodes that are in the Swarm anew: they have what they had there, whoever dies whenever."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import pytest

from nodeagent.agent.steps import members, saved_labels
from nodeagent.core import paths
from tests.unit.branches import Apply, killed_at_each_change
from tests.unit.clusters.native import (
    assert_one_swarm,
    converge,
    converge_after_a_kill,
    cycle,
    ready_cluster,
)
from tests.unit.fakes import SWARM_STATE, Machine, Swarm, World, is_allowed
from tests.unit.variants import full

DB = {"tier": "db"}


def ready_world_and_swarm() -> tuple[World, Swarm]:
    world = ready_cluster(workers=1)
    [swarm] = world.swarms.values()
    return world, swarm


def label_and_drain(world: World, name: str) -> None:
    """Do `docker node update --label-add tier=db --availability drain NAME`."""
    engine = world.machines["server11"].engine
    engine.swarm_update_node(world.machines[name].engine.node_id, labels=DB, availability="drain")


def labels_and_is_drained(swarm: Swarm, name: str) -> tuple[dict[str, str], bool]:
    return swarm.node_labels.get(name, {}), name in swarm.drained


def converge_and_restore_labels(world: World) -> None:
    """Run rounds until all are ready, and one more: a server then restores what nodes had."""
    converge(world)
    for machine in world.machines.values():
        cycle(machine)


@contextlib.contextmanager
def earlier_release() -> Iterator[None]:
    """Run the step `members` as earlier releases had it, which restored no labels."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(members, "_restore_labels_and_report_removals", lambda *_: iter(()))
        yield


def round_with_an_earlier_release(world: World) -> None:
    """Run a round in which server11, which removes old entries, has not been upgraded yet."""
    with earlier_release():
        cycle(world.machines["server11"])
    for name, machine in world.machines.items():
        if name != "server11":
            cycle(machine)


@pytest.mark.parametrize("name", ["worker21", "server13", "server11"])
def test_a_node_that_was_made_to_leave_joins_with_its_labels_and_stays_drained(name: str) -> None:
    world, swarm = ready_world_and_swarm()
    label_and_drain(world, name)
    world.machines[name].engine.swarm_leave()
    converge_and_restore_labels(world)
    assert_one_swarm(world)
    assert swarm.departed == []
    assert labels_and_is_drained(swarm, name) == (DB, True)


def test_a_label_that_is_removed_later_stays_removed() -> None:
    world, swarm = ready_world_and_swarm()
    label_and_drain(world, "worker21")
    world.machines["worker21"].engine.swarm_leave()
    converge_and_restore_labels(world)
    swarm.node_labels.clear()
    swarm.drained.clear()
    converge_and_restore_labels(world)
    assert labels_and_is_drained(swarm, "worker21") == ({}, False)


@pytest.mark.parametrize("name", ["worker21", "server13"])
def test_labels_return_although_the_old_entry_was_removed_at_once(name: str) -> None:
    world, swarm = ready_world_and_swarm()
    label_and_drain(world, name)
    converge_and_restore_labels(world)
    world.machines[name].engine.swarm_leave()
    swarm.departed.clear()
    converge_and_restore_labels(world)
    assert labels_and_is_drained(swarm, name) == (DB, True)


@pytest.mark.parametrize("name", ["worker21", "server13"])
def test_labels_return_although_an_earlier_release_removes_the_old_entry(name: str) -> None:
    world, swarm = ready_world_and_swarm()
    label_and_drain(world, name)
    round_with_an_earlier_release(world)
    world.machines[name].engine.swarm_leave()
    for _ in range(4):
        round_with_an_earlier_release(world)
    assert swarm.departed == []
    assert labels_and_is_drained(swarm, name) == (DB, True)


@pytest.mark.parametrize(
    ("name", "victim"), [("worker21", "server11"), full("server13", "server13")]
)
def test_labels_survive_a_kill_at_every_change(name: str, victim: str) -> None:
    def scenario(apply: Apply) -> None:
        world, swarm = ready_world_and_swarm()
        label_and_drain(world, name)
        world.machines[name].engine.swarm_leave()
        converge_after_a_kill(world, world.machines[victim], apply, "power")
        converge_and_restore_labels(world)
        assert_one_swarm(world)
        assert labels_and_is_drained(swarm, name) == (DB, True)

    assert killed_at_each_change(scenario) > 1


def with_an_older_data_root(worker: Machine) -> None:
    """Have the Engine join anew, and then start with the data that it had before."""
    older_state = worker.files.texts[SWARM_STATE]
    worker.engine.swarm_leave()
    converge_and_restore_labels(worker.world)
    worker.files.texts[SWARM_STATE] = older_state
    worker.systemd.restart(paths.ENGINE_UNIT)
    assert worker.engine.info() is not None


def removed_by_hand(worker: Machine) -> None:
    """Do `docker node rm --force worker21` on a server; the worker's Engine is not told."""
    worker.world.machines["server11"].engine.swarm_remove_node(worker.engine.node_id)


@pytest.mark.parametrize("remove", [with_an_older_data_root, removed_by_hand])
def test_a_node_that_was_removed_from_the_swarm_joins_again(remove: object) -> None:
    assert callable(remove)
    world, _ = ready_world_and_swarm()
    worker = world.machines["worker21"]
    joins = worker.engine.joins
    remove(worker)
    removed_id = worker.engine.node_id
    for _ in range(3):
        converge_and_restore_labels(world)
    assert_one_swarm(world)
    assert worker.engine.node_id != removed_id
    assert worker.engine.joins == joins + (2 if remove is with_an_older_data_root else 1)


@pytest.mark.parametrize("remove", [with_an_older_data_root, removed_by_hand])
def test_a_node_rejoins_among_an_earlier_release_and_one_that_reports_removals(
    remove: object,
) -> None:
    assert callable(remove)
    world, _ = ready_world_and_swarm()
    remove(world.machines["worker21"])
    for _ in range(5):
        round_with_an_earlier_release(world)
    assert_one_swarm(world)


def test_without_anybody_who_reports_removals_a_node_waits_and_says_what_to_do() -> None:
    world, swarm = ready_world_and_swarm()
    worker = world.machines["worker21"]
    with_an_older_data_root(worker)
    with earlier_release():
        for _ in range(3):
            cycles = {name: cycle(machine) for name, machine in world.machines.items()}
    assert "docker swarm leave, and it joins again" in cycles["worker21"].message
    assert worker.engine.swarm_id == swarm.id


@pytest.mark.parametrize("victim", [full("server11"), "worker21"])
def test_joining_again_survives_a_kill_at_every_change(victim: str) -> None:
    def scenario(apply: Apply) -> None:
        world, _ = ready_world_and_swarm()
        with_an_older_data_root(world.machines["worker21"])
        converge_after_a_kill(world, world.machines[victim], apply, "agent")
        converge_and_restore_labels(world)
        converge_and_restore_labels(world)
        assert_one_swarm(world)

    assert killed_at_each_change(scenario) > 0


def test_a_worker_cannot_write_what_labels_it_gets() -> None:
    world, _ = ready_world_and_swarm()
    worker = world.machines["worker21"]
    rules = worker.consul.rules_of(worker.consul.token_in_file("token"))
    key = saved_labels.labels_key(worker.spec, worker.name)
    assert not is_allowed(rules, f"key:{key}", "write")

"""Machines that come up at another address, or with a copied disk; whatever dies whenever."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from nodeagent.agent import boot
from nodeagent.core import paths
from tests.unit.branches import Apply, killed_at_each_change
from tests.unit.clusters.classic import converge_classic, ready_classic_cluster
from tests.unit.clusters.native import (
    MAX_ROUNDS,
    assert_one_swarm,
    converge,
    converge_after_a_kill,
    cycle,
    ready_cluster,
)
from tests.unit.fakes import NODE_ID, SWARM_STATE, Machine, World
from tests.unit.variants import full


def move(machine: Machine, address: str, *, is_off: bool = True) -> None:
    """Give a machine another address, while it is off or while it runs. Its name stays."""
    if is_off:
        machine.lose_power()
    machine.address = address
    if is_off:
        machine.boot()


def listed_nodes(world: World) -> list[str]:
    """Return the nodes that a Swarm manager lists, each as "NAME ADDRESS"."""
    manager = next(
        machine
        for machine in world.machines.values()
        if machine.spec.is_server and machine.engine.is_reachable
    )
    return sorted(f"{node.name} {node.address}" for node in manager.engine.swarm_nodes())


def test_a_worker_keeps_its_membership_at_its_new_address() -> None:
    world = ready_cluster()
    worker = world.machines["worker21"]
    node_id = worker.engine.node_id
    move(worker, "10.10.0.99")
    assert worker.engine.advertised_address == "10.10.0.99", "before any agent has run"
    converge(world)
    assert (worker.engine.node_id, worker.engine.joins) == (node_id, 1)
    assert "worker21 10.10.0.99" in listed_nodes(world)
    assert world.machines["server11"].consul.nodes()["worker21"] == "10.10.0.99"
    assert_one_swarm(world)


def test_a_worker_whose_address_changes_while_it_runs_joins_anew() -> None:
    world = ready_cluster()
    worker = world.machines["worker21"]
    move(worker, "10.10.0.99", is_off=False)
    converge(world)
    assert (worker.engine.joins, worker.engine.advertised_address) == (2, "10.10.0.99")
    assert_one_swarm(world)


@pytest.mark.parametrize("is_off", [True, False], ids=["while-down", "while-it-runs"])
@pytest.mark.parametrize("name", ["server11", "server13"])
def test_a_server_leaves_and_joins_at_its_new_address(name: str, is_off: bool) -> None:
    world = ready_cluster()
    move(world.machines[name], "10.10.0.99", is_off=is_off)
    converge(world)
    assert_one_swarm(world)
    assert [node for node in listed_nodes(world) if name in node] == [f"{name} 10.10.0.99"]
    assert next(iter(world.swarms.values())).departed == []
    assert world.machines["worker21"].consul.nodes()[name] == "10.10.0.99"


def test_servers_move_to_new_addresses_one_at_a_time() -> None:
    world = ready_cluster()
    for number, name in enumerate(["server11", "server12", "server13"]):
        move(world.machines[name], f"10.10.0.{90 + number}")
        converge(world)
    assert_one_swarm(world)
    assert listed_nodes(world) == [
        "server11 10.10.0.90",
        "server12 10.10.0.91",
        "server13 10.10.0.92",
        "worker21 10.10.0.21",
    ]


def test_two_servers_at_once_are_blocked_until_one_has_its_old_address_again() -> None:
    world = ready_cluster()
    moved = [world.machines[name] for name in ("server11", "server12")]
    for number, machine in enumerate(moved):
        move(machine, f"10.10.0.{90 + number}")
    for _ in range(MAX_ROUNDS):
        cycles = {machine.name: cycle(machine) for machine in world.machines.values()}
    assert cycles["server11"].message == (
        "blocked at swarm: this server's address was 10.10.0.11 and is 10.10.0.90 now; it can "
        "re-join the Swarm once 2 of the other managers answer: server12 does not; bring them "
        "back, or give this machine 10.10.0.11 back; otherwise, on your computer: "
        "nodeagent recover demo"
    )
    assert "server11 does not" in cycles["server12"].message
    assert next(iter(world.swarms.values())).departed == [], "nobody has left"
    move(moved[1], "10.10.0.12")
    converge(world)
    assert_one_swarm(world)
    assert "server11 10.10.0.90" in listed_nodes(world)


def killed_after_each(prepare: Callable[[], tuple[World, Machine]], death: str) -> None:
    """Kill a machine that `prepare` returns, or its agent, at each change. Each time it recovers.

    `death` is as for `converge_after_a_kill`.
    """

    def scenario(apply: Apply) -> None:
        world, victim = prepare()
        converge_after_a_kill(world, victim, apply, death)
        converge(world)
        assert_one_swarm(world)
        assert world.duplicate_starts == []

    changes = killed_at_each_change(scenario)
    assert changes > 4, "the run has become so short that this test says nothing"


@pytest.mark.parametrize("death", ["agent", full("power")])
def test_a_moved_server_killed_after_every_change_goes_on(death: str) -> None:
    def prepare() -> tuple[World, Machine]:
        world = ready_cluster(workers=0)
        move(world.machines["server12"], "10.10.0.99")
        return world, world.machines["server12"]

    killed_after_each(prepare, death)


@pytest.mark.parametrize("death", [full("agent"), "power"])
def test_a_clone_killed_after_every_change_goes_on(death: str) -> None:
    def prepare() -> tuple[World, Machine]:
        world = ready_cluster()
        clone = world.clone(world.machines["worker21"], "worker22", "10.10.0.22")
        clone.boot()
        return world, clone

    killed_after_each(prepare, death)


@pytest.mark.parametrize("name", ["worker21", "server13"])
def test_a_clone_joins_as_itself_and_the_original_never_blinks(name: str) -> None:
    world = ready_cluster()
    original = world.machines[name]

    def state() -> tuple[object, ...]:
        texts = dict(original.files.texts)
        texts.pop(paths.VOTER_NAMES, None)  # a cloned server votes, too
        return texts, original.engine.node_id, original.system_engine.runs

    before = state()
    clone = world.clone(original, "clone", "10.10.0.99")
    clone.boot()
    for _ in range(MAX_ROUNDS):
        cycles = [cycle(machine) for machine in world.machines.values()]
        assert cycles[list(world.machines).index(name)].is_ready
    assert all(result.is_ready for result in cycles)
    assert world.duplicate_starts == []
    assert state() == before
    assert_one_swarm(world)
    for path in (paths.NODE_TOKEN, NODE_ID, paths.IDENTITY):
        aside = paths.QUARANTINE / "1" / path.relative_to(paths.STATE)
        assert clone.files.texts[aside] == original.files.texts[path]
        assert clone.files.texts[path] != original.files.texts[path]


def test_before_daemons_killed_after_every_move_goes_on() -> None:
    for after in range(20):
        world = ready_cluster()
        clone = world.clone(world.machines["worker21"], "worker22", "10.10.0.22")
        moves = boot.diff(clone.spec, boot.observe(clone.spec, clone.host))
        for change in moves.changes[:after]:
            change.apply(clone.host)
        clone.boot()
        converge(world)
        assert world.duplicate_starts == []
        assert_one_swarm(world)
        if after >= len(moves.changes):
            return
    raise AssertionError("it never came to its end")


def test_a_clone_that_is_found_late_is_stopped_first() -> None:
    """Its daemons run already: the provider's name of it came late, or the unit failed."""
    world = ready_cluster()
    clone = world.clone(world.machines["worker21"], "worker22", "10.10.0.22")
    late = clone.files.texts.pop(paths.INSTANCE_ID)
    clone.boot()
    assert world.duplicate_starts, "nothing could tell"
    world.duplicate_starts.clear()
    clone.files.texts[paths.INSTANCE_ID] = late
    converge(world)
    assert world.duplicate_starts == []
    assert_one_swarm(world)


@pytest.mark.parametrize("name", ["worker21", "server13"])
def test_a_clone_under_the_same_name_starts_nothing_as_long_as_the_original_lives(
    name: str,
) -> None:
    world = ready_cluster()
    original = world.machines[name]
    clone = world.clone(original, "clone", "10.10.0.99")
    clone.name = name
    clone.boot()
    for _ in range(3):
        assert cycle(clone).message == (
            f"blocked at identity: this disk was copied from {name}, which runs at "
            f"{original.address}, and this machine has its name; hostnamectl set-hostname NAME, "
            "on this one"
        )
    assert not clone.consul_is_up
    assert world.duplicate_starts == []
    clone.name = "clone"
    converge(world)
    assert_one_swarm(world)


def test_a_clone_of_a_paused_machine_is_not_the_one_that_was_paused() -> None:
    world = ready_cluster()
    world.machines["worker21"].files.texts[paths.PAUSED] = ""
    clone = world.clone(world.machines["worker21"], "worker22", "10.10.0.22")
    clone.boot()
    assert world.duplicate_starts == []
    assert not clone.files.exists(paths.PAUSED)
    assert clone.files.exists(paths.QUARANTINE / "1" / paths.PAUSED.name)


def test_while_paused_an_address_is_not_followed() -> None:
    world = ready_cluster()
    worker = world.machines["worker21"]
    worker.files.texts[paths.PAUSED] = ""
    move(worker, "10.10.0.99")
    assert "10.10.0.21" in worker.files.texts[SWARM_STATE]


@pytest.mark.parametrize("name", ["server12", "worker21"])
def test_classic_nodes_follow_their_address(name: str) -> None:
    world = ready_classic_cluster(workers=1)
    move(world.machines[name], "10.10.0.99")
    converge_classic(world)
    assert "docker/swarm/nodes/10.10.0.99:2376" in world.kv


def test_a_clone_of_a_classic_worker_joins_as_itself() -> None:
    world = ready_classic_cluster(workers=1)
    clone = world.clone(world.machines["worker21"], "worker22", "10.10.0.22")
    clone.boot()
    converge_classic(world)
    assert world.duplicate_starts == []
    assert "docker/swarm/nodes/10.10.0.22:2376" in world.kv

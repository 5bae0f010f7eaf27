"""Clusters in memory: whatever dies whenever, there is one Swarm and everybody is in it."""

from __future__ import annotations

import contextlib
import itertools

import pytest

from nodeagent.agent.converge.changes import Change
from nodeagent.agent.converge.cycle import apply_change
from nodeagent.core import paths
from nodeagent.machine.protocols import Host
from tests.unit.branches import Apply, Branch, Killed, in_branches, killed_at_each_change, killer
from tests.unit.clusters.classic import ready_classic_cluster
from tests.unit.clusters.native import (
    MAX_ROUNDS,
    assert_one_swarm,
    cluster,
    converge,
    converge_after_a_kill,
    cycle,
    ready_cluster,
    run_until_idle,
)
from tests.unit.fakes import Machine, World, make_spec
from tests.unit.variants import full


def test_a_fresh_cluster_becomes_one_swarm() -> None:
    world = cluster(workers=2)
    converge(world)
    assert_one_swarm(world)
    assert len(world.swarms) == 1


def test_a_consul_that_has_lost_all_its_data_learns_of_the_swarm_again() -> None:
    """Nobody is told to leave a Swarm that is the cluster's own, and in use."""
    world = ready_cluster(workers=0)
    [swarm] = world.swarms.values()
    world.kv.clear()
    world.sessions.clear()
    world.policies.clear()
    world.tokens = World().tokens
    world.bootstrapped = False
    converge(world)
    assert_one_swarm(world)
    assert list(world.swarms.values()) == [swarm]


def replace_swarm_by_hand(world: World) -> str:
    """Have the servers leave their Swarm and make a new one with services; return its id.

    This is what an operator does with `docker swarm leave`, `init` and `join`.
    """
    servers = [machine for machine in world.machines.values() if machine.spec.is_server]
    for server in servers:
        server.engine.swarm_leave()
    first, *other_servers = servers
    first.engine.swarm_init(first.address, {})
    swarm = world.swarms[first.engine.swarm_id]
    _, manager_token = swarm.tokens
    for server in other_servers:
        server.engine.swarm_join(server.address, f"{first.address}:2377", manager_token)
    swarm.services = 3
    return swarm.id


def test_a_swarm_that_the_servers_were_moved_to_by_hand_is_taken_over() -> None:
    """Nobody is told to leave it: the services in it would be lost with the last manager."""
    world = ready_cluster(workers=1)
    by_hand = replace_swarm_by_hand(world)
    servers = [machine for machine in world.machines.values() if machine.spec.is_server]
    converge(world, *servers)
    assert {machine.engine.swarm_id for machine in servers} == {by_hand}
    assert world.swarms[by_hand].services == 3
    worker = world.machines["worker21"]
    assert "docker swarm leave" in cycle(worker).message, "its tasks may be needed yet"
    worker.engine.swarm_leave()
    converge(world)
    assert_one_swarm(world)


def test_a_swarm_by_hand_is_taken_over_whoever_is_killed_whenever() -> None:
    def scenario(apply: Apply) -> None:
        world = ready_cluster(workers=0)
        by_hand = replace_swarm_by_hand(world)
        converge_after_a_kill(world, world.machines["server11"], apply, "power")
        converge(world)
        assert_one_swarm(world)
        assert world.swarms[by_hand].services == 3

    assert killed_at_each_change(scenario) > 0


@pytest.mark.parametrize("ready", [ready_cluster, ready_classic_cluster], ids=["native", "classic"])
def test_a_second_apply_is_an_empty_plan(ready) -> None:
    world = ready()
    before = {name: dict(machine.files.texts) for name, machine in world.machines.items()}
    for machine in world.machines.values():
        again = cycle(machine, killer(0))
        assert again.is_ready
        assert again.made_changes == 0
    assert before == {name: machine.files.texts for name, machine in world.machines.items()}


@pytest.mark.parametrize("name", ["server11", full("server12"), full("worker21")])
@pytest.mark.parametrize("death", ["agent", full("power")])
def test_killed_after_every_change_the_next_run_goes_on(name: str, death: str) -> None:
    def scenario(apply: Apply) -> None:
        world = cluster()
        converge_after_a_kill(world, world.machines[name], apply, death)
        converge(world)
        assert_one_swarm(world)
        assert sum(machine.engine.joins for machine in world.machines.values()) == 3

    changes = killed_at_each_change(scenario)
    assert changes > 8, "the run has become so short that this test says nothing"


def test_initialiser_dead_for_good_is_superseded_at_every_change() -> None:
    def scenario(apply: Apply) -> None:
        world = cluster()
        victim, *other_machines = world.machines.values()
        with contextlib.suppress(Killed):
            run_until_idle(world, run=lambda node: cycle(node, apply if node is victim else None))
        # The other two can go on alone only if there has been a quorum before.
        had_quorum = world.bootstrapped
        victim.lose_power()
        if not had_quorum:
            return
        # One of two managers is no majority: the other waits, and nobody makes a second Swarm.
        has_lost_majority = any(
            swarm.managers > {victim.name} and swarm.voters == 2 for swarm in world.swarms.values()
        )
        if has_lost_majority:
            run_until_idle(world, run=lambda node: None if node is victim else cycle(node))
            assert len(world.swarms) == 1
        else:
            converge(world, *other_machines)
            assert len({machine.engine.swarm_id for machine in other_machines}) == 1
        # And when it comes back after all, it is one of them.
        victim.boot()
        converge(world)
        assert_one_swarm(world)

    assert killed_at_each_change(scenario) > 8


def let_others_go_first(other_machines: list[Machine], branch: Branch) -> Apply:
    """Return a function that makes changes, and from some change on lets the others run before it.

    There is a branch for each change with which this can begin.
    """
    others_are_faster = False

    def apply(change: Change, host: Host) -> None:
        nonlocal others_are_faster
        if not others_are_faster:
            others_are_faster = branch(f"the others are faster from here on: {change}")
        if others_are_faster:
            for machine in other_machines:
                cycle(machine)
        apply_change(change, host)

    return apply


@pytest.mark.full
def test_one_swarm_forms_if_all_others_run_between_any_two_changes_of_a_server() -> None:
    """The others run whole cycles after a server has looked and before it acts."""

    def scenario(branch: Branch) -> None:
        world = cluster(workers=1)
        slow, *other_machines = world.machines.values()
        apply = let_others_go_first(other_machines, branch)
        for _ in range(MAX_ROUNDS):
            cycles = [cycle(slow, apply), *(cycle(machine) for machine in other_machines)]
            if all(result.is_ready for result in cycles):
                break
        converge(world)
        assert_one_swarm(world)

    assert in_branches(scenario) > 8


def test_a_session_that_ends_between_look_and_init_leaves_one_swarm() -> None:
    world = cluster()
    slow, *other_machines = world.machines.values()

    def apply(change: Change, host: Host) -> None:
        if str(change).startswith("initialise"):
            world.end_sessions_of(slow.name)
            for machine in other_machines:
                cycle(machine)
        apply_change(change, host)

    for _ in range(MAX_ROUNDS):
        cycle(slow, apply)
        for machine in other_machines:
            cycle(machine)
    converge(world)
    assert_one_swarm(world)


@pytest.mark.parametrize("count", [1, full(2), full(3), full(4), 5])
def test_each_subset_of_five_loses_power_and_comes_back(count: int) -> None:
    world = ready_cluster(workers=2)
    swarm = next(iter(world.swarms))
    for subset in itertools.combinations(world.machines.values(), count):
        for machine in subset:
            machine.lose_power()
        for machine in world.machines.values():
            if machine not in subset:
                cycle(machine)
        for machine in subset:
            machine.boot()
        converge(world)
        assert_one_swarm(world)
        assert set(world.swarms) == {swarm}


def test_a_late_worker_joins_although_the_first_server_is_gone() -> None:
    world = ready_cluster()
    first = world.machines["server11"]
    first.lose_power()
    late = world.machine(make_spec("worker"), "10.10.0.29")
    converge(world, *(machine for machine in world.machines.values() if machine is not first))
    assert late.engine.swarm_id == world.machines["server12"].engine.swarm_id


def test_the_engines_restart_count_is_one_on_a_stock_machine() -> None:
    world = ready_cluster()
    assert [machine.systemd.restarts for machine in world.machines.values()] == [1, 1, 1, 1]


def test_no_engine_restart_where_the_options_are_there_already() -> None:
    world = cluster()
    for machine in world.machines.values():
        machine.files.texts[paths.DAEMON_JSON] = (
            '{"dns": ["169.254.53.53"], "log-driver": "json-file",'
            ' "log-opts": {"max-size": "10m", "max-file": "10", "compress": "true"}}'
        )
    converge(world)
    assert [machine.systemd.restarts for machine in world.machines.values()] == [0, 0, 0, 0]

"""Clusters in memory with a native Swarm, and rounds of their nodes until all are ready."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from nodeagent.agent.converge.changes import Change
from nodeagent.agent.converge.cycle import Cycle, apply_change, run_cycle
from nodeagent.agent.step_order import STEPS
from nodeagent.machine.protocols import Host
from tests.unit.branches import Apply, Killed
from tests.unit.fakes import Machine, World, made_once, make_spec

SERVER_ADDRESSES = ("10.10.0.11", "10.10.0.12", "10.10.0.13")

#: How many rounds of all nodes a new cluster may take. In a round, each node goes as far as it can.
MAX_ROUNDS = 12


def cluster(workers: int = 1) -> World:
    """Return new machines: server11, server12, server13, and workers from worker21 on."""
    world = World()
    for address in SERVER_ADDRESSES:
        world.machine(make_spec("server"), address)
    for number in range(workers):
        world.machine(make_spec("worker"), f"10.10.0.{21 + number}")
    return world


@made_once
def ready_cluster(workers: int = 1) -> World:
    """Return the machines of `cluster` when all of them are ready."""
    world = cluster(workers)
    converge(world)
    return world


def cycle(machine: Machine, apply: Apply | None = None) -> Cycle:
    """Run one round of a machine's agent. `apply` makes its changes, if it is given."""
    return run_cycle(machine.spec, machine.host, STEPS, lambda _: None, apply)


def converge(world: World, *machines: Machine) -> None:
    """Run rounds of these machines, or of all, until every one of them is ready."""
    nodes = machines or tuple(world.machines.values())
    for _ in range(MAX_ROUNDS):
        cycles = [cycle(machine) for machine in nodes]
        if all(result.is_ready for result in cycles):
            return
    raise AssertionError([result.message for result in cycles])


def rounds_until_idle(
    world: World, most: int, run: Callable[[Machine], Cycle | None] = cycle
) -> Iterator[Cycle]:
    """Run at most so many rounds of all machines, and yield the result of each machine's.

    They end early when a round has changed nothing and has the same results, at the same time, as
    the one before. Agents keep nothing between rounds, so all further ones would be the same.
    `run` runs the round of one machine, or returns None to leave it out.
    """
    previous = None
    for _ in range(most):
        cycles = []
        for machine in world.machines.values():
            result = run(machine)
            if result is not None:
                cycles.append(result)
                yield result
        times = [machine.clock.t for machine in world.machines.values()]
        if (cycles, times) == previous and not any(result.made_changes for result in cycles):
            return
        previous = (cycles, times)


def run_until_idle(
    world: World, most: int = MAX_ROUNDS, run: Callable[[Machine], Cycle | None] = cycle
) -> None:
    """Run the rounds of `rounds_until_idle`."""
    for _ in rounds_until_idle(world, most, run):
        pass


def converge_after_a_kill(
    world: World, victim: Machine, apply: Apply, death: str, most_rounds: int = MAX_ROUNDS
) -> None:
    """Run rounds of all machines until `apply` has killed the victim and all are ready again.

    With the death "agent" only the program ends; with "power" the machine is off for a moment. A
    victim that is never killed gets all its rounds.
    """
    is_killed = False
    for _ in range(most_rounds):
        all_ready = True
        for machine in world.machines.values():
            can_be_killed = machine is victim and not is_killed
            try:
                result = cycle(machine, apply if can_be_killed else None)
                all_ready = all_ready and result.is_ready
            except Killed:
                is_killed = True
                all_ready = False
                if death == "power":
                    victim.lose_power()
                    victim.boot()
        if is_killed and all_ready:
            return


def count_changes(world: World, name: str, rounds: int) -> int:
    """Return how many changes a machine makes in so many rounds of all machines."""
    host = world.machines[name].host
    count = 0

    def apply(change: Change, changed_host: Host) -> None:
        nonlocal count
        apply_change(change, changed_host)
        if changed_host is host:
            count += 1

    for _ in range(rounds):
        for machine in world.machines.values():
            cycle(machine, apply)
    return count


def assert_one_swarm(world: World) -> None:
    """Fail unless all machines are in one Swarm, each in its role, and no other has members."""
    swarms = [swarm for swarm in world.swarms.values() if swarm.managers | swarm.workers]
    assert len(swarms) == 1
    [swarm] = swarms
    servers = {machine.name for machine in world.machines.values() if machine.spec.is_server}
    assert swarm.managers == servers
    assert swarm.workers == set(world.machines) - servers
    for machine in world.machines.values():
        assert machine.engine.swarm_id == swarm.id

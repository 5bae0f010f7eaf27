"""A node that the Swarm lists under another name says so, and gets its own."""

from __future__ import annotations

import pytest

from nodeagent.agent.converge.changes import Change, RestartUnit
from nodeagent.agent.converge.cycle import apply_change
from nodeagent.agent.steps.restart import WRONG_NAME_GRACE_S
from nodeagent.machine.protocols import Host
from tests.unit.clusters.native import converge, cycle, ready_cluster
from tests.unit.fakes import World

ROUND_S = 30


def restarts_within(world: World, seconds: float, keeps: str = "") -> list[str]:
    """Let that time pass; `keeps` is a name that no restart takes from worker21's Engine."""
    reasons = []

    def apply(change: Change, host: Host) -> None:
        apply_change(change, host)
        if isinstance(change, RestartUnit):
            reasons.append(change.reason)
            if keeps:
                world.machines["worker21"].engine.own_name = keeps

    for _ in range(int(seconds // ROUND_S)):
        for machine in world.machines.values():
            cycle(machine, apply)
            machine.clock.t += ROUND_S
    return reasons


def names(world: World) -> list[str]:
    return [node.name for node in world.machines["server13"].engine.swarm_nodes()]


@pytest.mark.parametrize(
    ("manager", "restarts"),
    [
        pytest.param("server12", [], id="a-follower-registers-again"),
        pytest.param("server11", ["the Swarm calls this node worker21"], id="the-leader"),
    ],
)
def test_a_manager_with_a_workers_host_name_gets_its_own_back(
    manager: str, restarts: list[str]
) -> None:
    world = ready_cluster()
    [swarm] = [swarm for swarm in world.swarms.values() if swarm.managers]
    swarm.mistaken[manager] = "worker21"
    assert names(world).count("worker21") == 2
    assert cycle(world.machines[manager]).message.endswith("the Swarm calls this node worker21")
    assert restarts_within(world, 3 * WRONG_NAME_GRACE_S) == restarts
    assert names(world) == list(world.machines)
    converge(world)
    assert "calls" not in cycle(world.machines[manager]).message


def test_a_name_that_is_wrong_for_a_while_restarts_nothing() -> None:
    world = ready_cluster()
    engine = world.machines["worker21"].engine
    for _ in range(3):
        engine.own_name = "localhost"
        assert restarts_within(world, WRONG_NAME_GRACE_S) == []
        engine.own_name = ""
        assert restarts_within(world, ROUND_S) == []


def test_a_restart_that_does_not_help_is_not_made_again() -> None:
    world = ready_cluster()
    worker = world.machines["worker21"]
    worker.engine.own_name = "box"
    assert restarts_within(world, 5 * WRONG_NAME_GRACE_S, keeps="box") == [
        "the Swarm calls this node box"
    ]
    last = cycle(worker)
    assert (last.is_ready, last.is_pending) == (True, False)
    assert last.message.endswith("the Swarm calls this node box")

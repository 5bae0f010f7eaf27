"""Managers with a damaged copy of the Swarm's state, and Engines that cannot send theirs."""

from __future__ import annotations

import itertools
from dataclasses import replace

import pytest

from nodeagent.agent.converge.cluster_changes import DemoteThisNode
from nodeagent.agent.converge.cycle import run_cycle
from nodeagent.agent.step_order import STEPS
from nodeagent.agent.steps import manager_copy
from nodeagent.agent.steps.disruption import own_objection
from nodeagent.core import paths
from nodeagent.core.quantities import MIB
from nodeagent.machine.model import SwarmInfo, SwarmSnapshot
from nodeagent.machine.swarm.nodes import DAMAGED_COPY_LABEL, SwarmNode
from tests.unit.agent.operations.recover.test_recover import cluster, converge, cycles
from tests.unit.branches import Killed, killer
from tests.unit.expect import plan_lines
from tests.unit.fakes import make_spec

SERVERS = {"server11", "server12", "server13"}
LARGE = SwarmSnapshot("large", 6 * MIB, "intact")


def damaged(condition="unreadable", name="damaged"):
    return SwarmSnapshot(name, 9000, condition)


def running():
    world = cluster(lost=())
    [swarm] = world.swarms.values()
    return world, swarm


def make_unsendable(machine):
    machine.program.installed_version, machine.program.snapshot = "29.1.3", LARGE


def test_a_damaged_manager_is_demoted_and_promoted_again_after_a_kill_at_each_change():
    for changes in itertools.count():
        world, swarm = running()
        server = world.machines["server12"]
        server.program.snapshot = damaged()
        try:
            cycle = run_cycle(server.spec, server.host, STEPS, lambda _: None, killer(changes))
        except Killed:
            cycle = None
        if cycle:
            assert (cycle.is_ready, swarm.managers) == (False, SERVERS - {"server12"})
        converge(world)
        assert (swarm.managers, server.program.snapshot) == (SERVERS, None)
        assert DAMAGED_COPY_LABEL not in swarm.node_labels["server12"]
        assert not server.files.exists(paths.DISCARDED_COPIES)
        if cycle:
            break
    assert changes > 2


def test_a_snapshot_that_cannot_be_checked_changes_nothing():
    world, swarm = running()
    world.machines["server12"].program.snapshot = damaged("unknown")
    assert (cycles(*world.machines.values()), swarm.managers) == ([], SERVERS)


def test_the_last_copy_stays_if_all_are_damaged():
    world, swarm = running()
    for name in SERVERS:
        world.machines[name].program.snapshot = damaged()
    messages = cycles(*(world.machines[name] for name in sorted(SERVERS)))
    assert swarm.managers == {"server13"}
    assert "state on server13 is damaged" in messages[-1]


def test_no_manager_may_stop_while_a_damaged_one_could_be_elected():
    world, swarm = running()
    first, worker = world.machines["server11"], world.machines["worker21"]
    swarm.node_labels["server12"] = {DAMAGED_COPY_LABEL: "an earlier id"}
    assert own_objection(first.spec, first.host, "reboot") is None
    swarm.node_labels["server12"] = {DAMAGED_COPY_LABEL: world.machines["server12"].engine.node_id}
    assert "on server12 is damaged" in str(own_objection(first.spec, first.host, "reboot"))
    assert own_objection(worker.spec, worker.host, "reboot") is None


def test_a_server_whose_copies_keep_arriving_damaged_stays_a_worker_until_the_fix():
    world, swarm = running()
    server, others = world.machines["server12"], [world.machines["server11"]]
    for number in range(manager_copy.MAX_DISCARDED):
        assert "server12" in swarm.managers
        server.program.snapshot = damaged("incomplete", f"copy{number}")
        cycles(server, *others)
    assert "stays a worker" in cycles(server, *others)[0]
    assert "server12" not in swarm.managers
    server.files.remove(paths.DISCARDED_COPIES)
    converge(world)
    assert swarm.managers == SERVERS


@pytest.mark.parametrize("way", ["join", "promotion"])
def test_no_manager_is_added_until_the_engines_can_send_the_state(way):
    world, swarm = running()
    first = world.machines["server11"]
    make_unsendable(first)
    cycle = run_cycle(first.spec, first.host, STEPS, lambda _: None)
    assert (cycle.is_ready, "no server can be added" in cycle.message) == (True, True)
    if way == "join":
        new = world.machine(first.spec, "10.10.0.14")
    else:
        new = world.machines["server12"]
        new.program.snapshot = damaged("incomplete")
    for _ in range(6):
        messages = cycles(*world.machines.values())
        assert new.name not in swarm.managers
    [message] = messages
    assert "Docker 29.1.3 on server11 cannot send" in message
    first.program.installed_version = "29.5.0"
    converge(world)
    assert new.name in swarm.managers


def manager(name, *, is_damaged=False, **fields):
    labels = {DAMAGED_COPY_LABEL: name} if is_damaged else {}
    node = SwarmNode(name, name, "manager", "ready", is_reachable=True, labels=labels)
    return replace(node, **fields)


GOOD, BAD = manager("b"), manager("c", is_damaged=True)
DOWN = manager("d", is_reachable=False)


@pytest.mark.parametrize(
    ("condition", "is_leader", "others", "fix"),
    [
        pytest.param("unreadable", True, [GOOD, manager("e")], None, id="the leader of three"),
        pytest.param("incomplete", False, [GOOD, BAD], None, id="two of three"),
        pytest.param("incomplete", False, [BAD], None, id="it has nothing to lose"),
        pytest.param("unreadable", False, [BAD], "--snapshot-interval", id="the last in memory"),
        pytest.param("unreadable", True, [], "--snapshot-interval", id="the only manager"),
        pytest.param("incomplete", False, [GOOD, DOWN], "start d", id="the quorum needs it"),
        pytest.param("incomplete", True, [], "nodeagent restore demo", id="it was elected"),
    ],
)
def test_a_manager_is_demoted_only_if_nothing_is_lost(condition, is_leader, others, fix):
    nodes = (manager("a", is_damaged=True, is_leader=is_leader), *others)
    state = manager_copy.CopyState("a", "26.1.5", damaged(condition), nodes)
    plan = manager_copy.diff(make_spec(), state, SwarmInfo("active", "a", True), {})
    is_demoted = any(isinstance(each, DemoteThisNode) for each in plan.changes)
    assert is_demoted == (fix is None), plan_lines(plan)
    assert (fix or "") in plan.fix


def test_an_engine_that_cannot_start_from_its_copy_is_named():
    state = manager_copy.CopyState("a", "26.1.5", damaged())
    swarm = SwarmInfo("error", error="cannot decrypt")
    plan = manager_copy.diff(make_spec(servers=3), state, swarm, {})
    assert plan.blocked == "the copy of the Swarm's state on a is damaged: cannot decrypt"
    assert "--rejoin" in plan.fix

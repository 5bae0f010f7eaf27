"""How much a round asks of the machine and the cluster, and that short rounds are enough."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable
from dataclasses import fields, replace
from pathlib import Path
from typing import Any

import pytest

from nodeagent.agent.converge.changes import Change
from nodeagent.agent.converge.cycle import Cycle, run_cycle
from nodeagent.agent.loop import MAX_RETRY_S, Loop
from nodeagent.agent.status import StatusFile
from nodeagent.agent.step_order import STEPS
from nodeagent.agent.wakeups import STEPS_FOR_TOKEN_REQUEST
from nodeagent.machine.protocols import Host
from nodeagent.spec import spec as spec_module
from tests.unit.branches import Killed, killer
from tests.unit.clusters.native import (
    MAX_ROUNDS,
    assert_one_swarm,
    cluster,
    converge,
    count_changes,
    cycle,
    ready_cluster,
)
from tests.unit.fakes import Machine, World

# A call is written as its protocol and its method; calls of systemd have the unit, too.

#: Each of these calls starts a program.
PROGRAMS = (
    "systemd.unit",
    "systemd.show_units",
    "systemd.mounts",
    "network.rules",
    "resolver.resolves",
    "resolver.routing_domains",
)
#: So are these costly: engine.info is two requests, and an Engine may take long to answer.
COSTLY = (*PROGRAMS, "engine.info", "consul.")

MAX_PROGRAMS = 4  # in a round in which nothing is to be done
MAX_PROGRAMS_OF_NEW_NODE = 40  # until a node of a new cluster is ready: 33 to 36


class CountingAdapter:
    """Passes calls on to one part of a host, and counts them."""

    def __init__(self, name: str, adapter: Any, calls: Counter[str]) -> None:
        self._name = name
        self._adapter = adapter
        self._calls = calls

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._adapter, name)
        if not callable(attribute):
            return attribute

        def count_and_call(*args: Any, **kwargs: Any) -> Any:
            call = f"{self._name}.{name}"
            if self._name == "systemd" and args:
                call += f" {args[0]}"
            self._calls[call] += 1
            return attribute(*args, **kwargs)

        return count_and_call


def counting_host(host: Host) -> tuple[Host, Counter[str]]:
    """Return a host that does what this one does, and the counter of its calls."""
    calls: Counter[str] = Counter()
    adapters: dict[str, Any] = {
        field.name: CountingAdapter(field.name, getattr(host, field.name), calls)
        for field in fields(host)
    }
    return replace(host, **adapters), calls


def only(calls: Counter[str], *beginnings: str) -> Counter[str]:
    """Return the counts of the calls that begin in one of these ways."""
    return Counter({call: count for call, count in calls.items() if call.startswith(beginnings)})


def calls_of_idle_round(world: World, name: str) -> Counter[str]:
    """Return the calls that a node makes in a round in which nothing is to be done."""
    machine = world.machines[name]
    host, calls = counting_host(machine.host)
    result = run_cycle(machine.spec, host, STEPS, lambda _: None)
    assert result.is_ready
    assert result.made_changes == 0
    return calls


@pytest.mark.parametrize("name", ["server11", "server12", "worker21"])
def test_a_round_asks_nothing_twice_that_costs_something(name: str) -> None:
    world = ready_cluster()
    calls = only(calls_of_idle_round(world, name), *COSTLY)
    assert set(calls.values()) == {1}, calls
    assert only(calls, *PROGRAMS).total() <= MAX_PROGRAMS


def test_a_new_cluster_is_ready_with_few_programs_started() -> None:
    world = cluster()
    calls_by_node = {}
    for name, machine in world.machines.items():
        machine.host, calls_by_node[name] = counting_host(machine.host)
    converge(world)
    for calls in calls_by_node.values():
        assert 0 < only(calls, *PROGRAMS).total() <= MAX_PROGRAMS_OF_NEW_NODE


def test_a_node_asks_no_more_in_a_larger_cluster() -> None:
    small = ready_cluster(workers=1)
    large = ready_cluster(workers=8)
    for world in (small, large):
        converge(world)
    for name in ("server11", "server12", "worker21"):
        calls_in_small = only(calls_of_idle_round(small, name), "consul.", "engine.")
        calls_in_large = only(calls_of_idle_round(large, name), "consul.", "engine.")
        assert calls_in_large == calls_in_small


def test_an_idle_worker_reads_no_list_of_all_nodes() -> None:
    calls = calls_of_idle_round(ready_cluster(), "worker21")
    assert not only(calls, "consul.members", "consul.nodes", "consul.registrations")


#: Starts a machine's agent.
StartAgent = Callable[[Machine], Loop]


@pytest.fixture
def start_agent(tmp_path: Path) -> StartAgent:
    def start(machine: Machine) -> Loop:
        path = tmp_path / machine.name
        path.write_text(json.dumps(spec_module.dump(machine.given_spec)))
        status = StatusFile(None, machine.clock, 1, machine.name, [step.name for step in STEPS])
        return Loop(machine.host, STEPS, status, path)

    return start


def short_round(loop: Loop) -> Cycle:
    """Run one round, and wait for so short a time that the next one may leave questions out."""
    result = loop.run(until=lambda _: True)
    loop.host.clock.wait(MAX_RETRY_S / 4)
    return result


def test_a_node_that_waits_asks_only_for_what_is_missing(start_agent: StartAgent) -> None:
    server = cluster().machines["server11"]
    short_round(start_agent(server))  # makes all that can be made without the other servers
    server.host, calls = counting_host(server.host)
    agent = start_agent(server)
    programs_by_round = []
    for _ in range(5):
        calls.clear()
        short_round(agent)
        programs_by_round.append(only(calls, *PROGRAMS).total())
    first, *short, last = programs_by_round
    assert first > 0
    assert short == [0, 0, 0]
    assert last == first, "after a while all is looked at again"


@pytest.mark.parametrize("is_leader", [True, False], ids=["leader", "follower"])
def test_a_request_for_a_token_costs_a_server_few_requests(
    is_leader: bool, start_agent: StartAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The follower admits the worker, too, because the leader's agent does not run."""
    world = ready_cluster()
    leader_address = world.machines["server11"].consul.leader().partition(":")[0]
    server = next(
        machine
        for machine in world.machines.values()
        if machine.spec.is_server and (machine.address == leader_address) == is_leader
    )
    server.host, calls = counting_host(server.host)
    agent = start_agent(server)
    worker = world.machine(world.machines["worker21"].given_spec, "10.10.0.29")
    rounds: list[Cycle] = []
    wait = server.clock.wait  # the event ends the first sleep
    monkeypatch.setattr(server.clock, "wait", lambda timeout_s: len(rounds) == 1 or wait(timeout_s))

    def until(result: Cycle) -> bool:
        rounds.append(result)
        if len(rounds) > 1:
            return not result.is_pending
        assert "a server to admit" in [cycle(worker) for _ in range(3)][-1].message
        calls.clear()
        agent.wakeups.wake_steps(STEPS_FOR_TOKEN_REQUEST)
        return False

    agent.run(until)
    assert [result.is_partial for result in rounds[1:]] == [True] * (1 if is_leader else 2)
    assert not only(calls, "engine.")
    assert only(calls, "consul.").total() <= (10 if is_leader else 15)
    assert [cycle(worker) for _ in range(3)][-1].is_ready


@pytest.mark.parametrize("name", ["server11", "server12", "worker21"])
@pytest.mark.full
def test_killed_after_every_change_short_rounds_go_on_too(
    name: str, start_agent: StartAgent
) -> None:
    """Repeat some of the kills of test_cluster.py, where every round asks everything."""
    kills = range(2, count_changes(cluster(), name, 3), 4)
    deaths = 0
    for after in kills:
        world = cluster()
        agents = {machine.name: start_agent(machine) for machine in world.machines.values()}
        agents[name].apply = killer(after)
        if run_until_all_are_ready(world, agents, start_agent):
            deaths += 1
        assert_one_swarm(world)
    assert deaths > len(kills) / 2 > 2


def run_until_all_are_ready(world: World, agents: dict[str, Loop], start_agent: StartAgent) -> bool:
    """Run rounds of all agents, and start one again if it is killed; return whether one was.

    Fail if a change is left to be made in the end.
    """
    was_killed = False
    ready: set[str] = set()
    for _ in range(4 * MAX_ROUNDS):
        for name, machine in world.machines.items():
            try:
                if short_round(agents[name]).is_ready:
                    ready.add(name)
            except Killed:
                was_killed = True
                agents[name] = start_agent(machine)
        if ready == set(world.machines):
            break
    for name, machine in world.machines.items():
        short_round(agents[name])  # a node that waits for nothing asks everything
        assert cycle(machine, fail_on_change).is_ready
    return was_killed


def fail_on_change(change: Change, _host: Host) -> None:
    raise AssertionError(f"left undone: {change}")

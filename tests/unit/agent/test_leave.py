"""The step `leave`: its plan for each state, and whole clusters with a kill after each change."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import cache, partial

import pytest

from nodeagent.agent.converge.changes import Change
from nodeagent.agent.converge.cycle import Cycle, apply_change, run_cycle
from nodeagent.agent.departure import DepartureState, demote
from nodeagent.agent.leave import diff, leave_step
from nodeagent.core import paths
from nodeagent.machine.model import Entry, SwarmInfo, Unit
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.nodes import SwarmNode
from tests.unit.branches import Killed, killer
from tests.unit.clusters.classic import classic_cluster, converge_classic
from tests.unit.clusters.native import MAX_ROUNDS, cluster, converge, cycle
from tests.unit.expect import plan_lines
from tests.unit.fakes import Machine, World, make_spec
from tests.unit.variants import full

SERVER, WORKER = make_spec("server"), make_spec("worker")
KEY = "nodeagent/demo/nodes/{}/leaving"
NODES = tuple(
    SwarmNode(f"id{n}", f"server1{n}", "manager", "ready", is_reachable=True) for n in (1, 2, 3)
)
UP = Unit("loaded", "active", "run-1", "enabled")
OFF = Unit("loaded", "inactive", "", "disabled")
NAMES = ("server11", "server12", "server13")
BASE = DepartureState(
    node="server11",
    identity='{"cluster": "demo", "role": "server"}',
    role="server",
    agent=OFF,
    swarm=SwarmInfo("active", "id1", True, "swarm-1"),
    nodes=NODES,
    system_engine=UP,
    containers={"consul": "running"},
    consul_unit=OFF,
    consul_answers=True,
    leader="10.10.0.12:8300",
    voters=NAMES,
    alive=NAMES,
    entries={},
    services=("nodeagent:nodeagent",),
    consul_data=("node-id", "raft"),
)
DRAINED = (replace(NODES[0], availability="drain"), *NODES[1:])
DEMOTED = (replace(DRAINED[0], role="worker"), *NODES[1:])
AWAY = (NODES[0], NODES[1], replace(NODES[2], is_reachable=False, state="down"))
WAS_WORKER = replace(
    BASE,
    node="worker21",
    identity='{"cluster": "demo", "role": "worker"}',
    role="worker",
    swarm=SwarmInfo("active", "id4", False),
    nodes=None,
    voters=(),
    alive=(),
)
OUT = replace(BASE, swarm=SwarmInfo(), nodes=None)
GONE = replace(OUT, containers={}, consul_answers=False, leader="", entries=None, services=())
FEW = "fix boot another server, or start one that is down"
FEW_OR_FORCE = f"{FEW}; or nodeagent leave --without-quorum"


def word(node: str, text: str) -> dict[str, Entry]:
    return {KEY.format(node): Entry(text, 7)}


@pytest.mark.parametrize(
    ("state", "plan"),
    [
        pytest.param(
            replace(BASE, agent=UP), ["do stop and disable nodeagent.service"], id="agent-runs"
        ),
        pytest.param(BASE, ["do drain server11, which leaves"], id="server-begins"),
        pytest.param(
            replace(BASE, nodes=DRAINED, tasks=2),
            ["wait 2 tasks of services to move to other nodes"], id="server-with-tasks",
        ),
        pytest.param(
            replace(BASE, nodes=DRAINED), ["do record that this node is drained"],
            id="server-drained",
        ),
        pytest.param(
            replace(BASE, nodes=DRAINED, entries=word("server11", "drained id1")),
            ["do demote server11: others are the managers now"], id="server-to-be-demoted",
        ),
        pytest.param(
            replace(BASE, nodes=DEMOTED, entries=word("server11", "drained id1")),
            ["wait the Swarm's managers to accept this node as a worker"], id="demotion-takes-time",
        ),
        pytest.param(
            replace(BASE, nodes=None, entries=word("server11", "drained id1")),
            ["wait the Swarm's managers to accept this node as a worker"],
            id="demoted-and-not-notified-yet",
        ),
        pytest.param(
            replace(BASE, nodes=None), ["wait the Swarm's managers to have a quorum"],
            id="managers-without-quorum",
        ),
        pytest.param(
            replace(
                BASE, swarm=SwarmInfo("active", "id1"), nodes=None,
                entries=word("server11", "drained id1"),
            ),
            ["do leave this Engine's Swarm: this node leaves its cluster"], id="server-demoted",
        ),
        pytest.param(
            replace(BASE, alive=NAMES[:2]),
            ["block without server11 there would be 1 Consul servers (server12), and a quorum "
             "takes 2", FEW_OR_FORCE], id="another-server-is-away",
        ),
        pytest.param(
            replace(BASE, voters=NAMES[:2], alive=NAMES[:2]),
            ["block without server11 there would be 1 Consul servers (server12), and a quorum "
             "takes 2", FEW_OR_FORCE], id="two-are-left-of-three",
        ),
        pytest.param(
            replace(BASE, nodes=AWAY),
            ["block without server11 there would be 1 Swarm managers (server12), and a quorum "
             "takes 2", FEW_OR_FORCE], id="a-manager-is-away",
        ),
        pytest.param(
            replace(
                WAS_WORKER, node="server11", swarm=SwarmInfo("active", "id1", True, "swarm-1"),
                nodes=AWAY,
            ),
            ["block without server11 there would be 1 Swarm managers (server12), and a quorum "
             "takes 2", FEW_OR_FORCE], id="a-worker-that-was-promoted-by-hand",
        ),
        pytest.param(
            replace(BASE, leader="", entries=None, voters=(), alive=(), services=()),
            ["wait Consul to have a leader, or no other node learns of this; if the quorum is "
             "lost, on your computer: nodeagent recover demo"], id="no-quorum",
        ),
        pytest.param(
            replace(WAS_WORKER, leader="", entries=None, voters=(), alive=(), services=()),
            ["wait Consul to have a leader, or no other node learns of this; to leave anyway: "
             "nodeagent leave --without-quorum"], id="no-quorum-on-a-worker",
        ),
        pytest.param(
            replace(BASE, consul_answers=False, leader="", containers={"consul": "exited"}),
            ["do start container consul in the System Engine"], id="consul-is-down",
        ),
        pytest.param(
            replace(BASE, containers={}, is_system_engine_unreachable=True),
            ["wait the System Engine to answer on its socket"], id="containers-not-to-be-seen",
        ),
        pytest.param(
            WAS_WORKER, ["do ask the servers to move this node's tasks to others"],
            id="worker-begins",
        ),
        pytest.param(
            replace(WAS_WORKER, entries=word("worker21", "asked id4")),
            ["wait a server to confirm that no task of a service is left on this node"],
            id="worker-has-asked",
        ),
        pytest.param(
            replace(WAS_WORKER, entries=word("worker21", "drained id2")),
            ["do ask the servers to move this node's tasks to others"], id="said-in-another-life",
        ),
        pytest.param(
            replace(WAS_WORKER, entries=word("worker21", "drained id4")),
            ["do leave this Engine's Swarm: this node leaves its cluster"], id="worker-drained",
        ),
        pytest.param(
            replace(WAS_WORKER, entries=None),
            ["block the servers no longer know this node's token, so it cannot ask them "
             "for anything",
             "fix on a server: docker node update --availability drain id4; then here: "
             "nodeagent leave --without-quorum"], id="token-deleted-by-hand",
        ),
        pytest.param(
            replace(OUT, containers={"consul": "running", "swarm-join": "running"}),
            ["do remove container swarm-join from the System Engine"], id="classic-containers",
        ),
        pytest.param(
            OUT, ["do deregister service nodeagent:nodeagent from Consul"], id="out-of-the-swarm"
        ),
        pytest.param(
            replace(OUT, services=()), ["do tell the servers that this node has left"],
            id="says-that-it-left",
        ),
        pytest.param(
            replace(OUT, services=(), entries=word("server11", "left id1")),
            ["do turn off the restart policy of container consul", "do leave Consul",
             "do remove container consul from the System Engine"], id="leaves-consul",
        ),
        pytest.param(
            replace(OUT, entries=None, services=(), role="worker"),
            ["do turn off the restart policy of container consul", "do leave Consul",
             "do remove container consul from the System Engine"], id="heard-already",
        ),
        pytest.param(
            GONE,
            ["do stop and disable nodeagent-engine.service",
             "do move /var/lib/nodeagent/consul/data to /var/lib/nodeagent/aside/consul-0",
             "do remove /var/lib/nodeagent/consul/config and what is in it",
             "do remove /var/lib/nodeagent/consul/tokens.json and what is in it",
             "do remove /var/lib/nodeagent/identity.json"], id="forgets",
        ),
        pytest.param(
            replace(GONE, identity=None),
            ["done this node is in no cluster; its Engine keeps running, and "
             "/etc/nodeagent/secrets.json stays"], id="has-left",
        ),
    ],
)  # fmt: skip
def test_each_state_of_a_leaving_node_has_its_plan(state: DepartureState, plan: list[str]) -> None:
    assert plan_lines(diff(SERVER, state)) == plan


@pytest.mark.parametrize(
    ("state", "plan"),
    [
        pytest.param(
            replace(BASE, nodes=None, leader="", entries=None, services=()),
            ["do leave this Engine's Swarm: this node leaves its cluster"], id="no-managers",
        ),
        pytest.param(
            replace(BASE, nodes=AWAY[:1] + AWAY[2:], alive=NAMES[:1]),
            ["do drain server11, which leaves"], id="last-that-answers",
        ),
        pytest.param(
            replace(BASE, nodes=(DRAINED[0],), voters=NAMES[:1], alive=NAMES[:1]),
            ["do leave this Engine's Swarm: this node leaves its cluster"], id="last-of-all",
        ),
        pytest.param(
            replace(BASE, nodes=DRAINED[:2], voters=NAMES[:2], alive=NAMES[:2]),
            ["do record that this node is drained"], id="two-are-left-of-three",
        ),
        pytest.param(
            replace(OUT, leader="", entries=None, services=()),
            ["do turn off the restart policy of container consul", "do leave Consul",
             "do remove container consul from the System Engine"], id="consul-without-a-leader",
        ),
        pytest.param(
            replace(OUT, consul_answers=False, leader="", entries=None, services=()),
            ["do remove container consul from the System Engine"], id="consul-does-not-answer",
        ),
        pytest.param(
            replace(WAS_WORKER, leader="", entries=None, services=()),
            ["do leave this Engine's Swarm: this node leaves its cluster"], id="worker-cut-off",
        ),
    ],
)  # fmt: skip
def test_each_state_of_a_node_that_leaves_without_quorum_has_its_plan(
    state: DepartureState, plan: list[str]
) -> None:
    assert plan_lines(diff(SERVER, state, without_quorum=True)) == plan


def test_consul_under_systemd_is_not_started_again_while_it_leaves() -> None:
    spec = make_spec(consul="{runtime: binary}")
    state = replace(OUT, containers={}, consul_unit=UP, services=())
    state = replace(state, entries=word("server11", "left id1"))
    assert plan_lines(diff(spec, state)) == [
        "do write /run/systemd/system/nodeagent-consul.service.d/may-end.conf",
        "do have systemd read its units again",
        "do leave Consul",
        "do stop and disable nodeagent-consul.service",
        "do remove /run/systemd/system/nodeagent-consul.service.d/may-end.conf",
        "do have systemd read its units again",
    ]
    down = replace(
        state, consul_answers=False, leader="", consul_unit=replace(UP, active="inactive")
    )
    assert plan_lines(diff(spec, down)) == ["do start nodeagent-consul.service"]


@cache
def _busy_cluster(workers: int) -> World:
    world = cluster(workers)
    converge(world)
    for swarm in world.swarms.values():
        swarm.services, swarm.tasks = 1, dict.fromkeys(world.machines, 2)
    return world


def busy_cluster(workers: int = 1) -> World:
    """A cluster that is ready; everybody has tasks of a service."""
    return _busy_cluster(workers).copy()


def answer(world: World, leaver: Machine) -> None:
    """One round of everybody else: a server drains who asks, and forgets who left."""
    for machine in world.machines.values():
        is_on = machine.systemd.units[paths.AGENT_UNIT].is_active and not machine.is_off
        if machine is not leaver and is_on:
            cycle(machine)


def depart(
    machine: Machine,
    apply: Callable[[Change, Host], None] | None = None,
    *,
    without_quorum: bool = False,
    drops_swarm: bool = False,
) -> Cycle:
    steps = (leave_step(without_quorum=without_quorum, drops_swarm=drops_swarm),)
    return run_cycle(machine.spec, machine.host, steps, lambda _: None, apply)


def rounds(*acts: Callable[[], object]) -> None:
    for _ in range(MAX_ROUNDS):
        for act in acts:
            act()


def leave_cluster(world: World, machine: Machine, *, without_quorum: bool = False) -> Cycle:
    for _ in range(MAX_ROUNDS):
        found = depart(machine, without_quorum=without_quorum)
        if found.is_ready or found.is_blocked:
            return found
        answer(world, machine)
    raise AssertionError(found.message)


def assert_gone(world: World, machine: Machine) -> None:
    [swarm] = [swarm for swarm in world.swarms.values() if swarm.managers | swarm.workers]
    assert machine.name not in swarm.managers | swarm.workers
    assert machine.engine.swarm_id == ""
    assert machine.name in world.left_consul
    assert not machine.consul_is_up
    assert not machine.consul.registered
    assert machine.engine_is_up, "it runs on as a plain Engine"
    assert not machine.systemd.units[paths.AGENT_UNIT].is_active
    assert not machine.systemd.units[paths.SYSTEM_ENGINE_UNIT].is_active
    assert swarm.tasks.get(machine.name) is None


def assert_others_ready(world: World, machine: Machine) -> None:
    others = [other for other in world.machines.values() if other is not machine]
    converge(world, *others)


@pytest.mark.parametrize("name", ["server13", full("worker21")])
@pytest.mark.parametrize("death", [full("agent"), "power"])
def test_killed_after_every_change_a_second_leave_finishes(name: str, death: str) -> None:
    total = 0

    def count(change: Change, host: Host) -> None:
        nonlocal total
        total += 1
        apply_change(change, host)

    world = busy_cluster()
    while not depart(world.machines[name], count).is_ready:
        answer(world, world.machines[name])
    assert total >= 13, "the run has become so short that this test says nothing"
    for after in range(total):
        world = busy_cluster()
        victim, apply = world.machines[name], killer(after)
        with pytest.raises(Killed):
            rounds(partial(depart, victim, apply), partial(answer, world, victim))
        if death == "power":
            victim.lose_power()
            victim.boot()
        answer(world, victim)  # they may act before it comes back to it
        assert leave_cluster(world, victim).is_ready, after
        assert_gone(world, victim)
        assert depart(victim).made_changes == 0
    assert_others_ready(world, victim)


def test_a_manager_waits_for_its_own_demotion(monkeypatch: pytest.MonkeyPatch) -> None:
    """`swarm_update_node` would demote it, too, but the next request could cost it its tasks."""
    machine = World().machine(make_spec(), "10.10.0.11")
    demoted: list[str] = []
    monkeypatch.setattr(machine.engine, "swarm_demote_self", demoted.append)
    [planned] = demote(NODES[0]).changes
    planned.apply(machine.host)
    assert demoted == [NODES[0].id]


def test_a_node_that_left_can_come_back() -> None:
    world = busy_cluster()
    worker = world.machines["worker21"]
    assert leave_cluster(world, worker).is_ready
    answer(world, worker)
    assert "worker21" not in " ".join((*world.kv, *world.policies))
    assert "worker21" not in " ".join(token.description for token in world.tokens.values())
    [swarm] = world.swarms.values()
    assert swarm.departed == []
    worker.systemd.enable(paths.AGENT_UNIT)
    worker.clock.t += 60
    converge(world)
    [swarm] = world.swarms.values()
    assert swarm.workers == {"worker21"}


@pytest.mark.parametrize("name", ["server13", "worker21"])
def test_an_engine_in_a_swarm_of_its_owners_stays_there(name: str) -> None:
    world = busy_cluster()
    node = world.machines[name]
    node.engine.swarm_leave()
    node.engine.swarm_init(node.address, {})
    own = node.engine.swarm_id
    assert "this Engine is in another Swarm" in cycle(node).message
    assert leave_cluster(world, node, without_quorum=name == "server13").is_ready
    assert node.engine.swarm_id == own
    assert world.swarms[own].drained == set()
    assert not node.consul_is_up


def test_of_three_servers_one_may_go_and_the_next_one_only_if_forced() -> None:
    world = busy_cluster()
    _, second, third = (world.machines[name] for name in NAMES)
    assert leave_cluster(world, third).is_ready
    assert_others_ready(world, third)
    before = dict(second.files.texts)
    refused = depart(second)
    assert refused.is_blocked
    assert refused.made_changes == 0
    assert "without server12 there would be 1 Consul servers (server11)" in refused.message
    assert second.files.texts == before
    assert second.systemd.units[paths.AGENT_UNIT].is_active, "it goes on doing its work"
    while not depart(second, without_quorum=True).is_ready:
        answer(world, second)
    assert_gone(world, second)
    assert world.leader()


def test_the_last_manager_leaves_only_if_the_swarm_is_to_be_dropped() -> None:
    world = busy_cluster()
    first, second, third = (world.machines[name] for name in NAMES)
    for server in (second, third):
        server.lose_power()
    for found in (depart(first), depart(first, without_quorum=True)):
        assert (found.is_blocked, found.made_changes) == (True, 0)
        assert found.message.endswith("nodeagent leave --without-quorum --drop-swarm")
    assert depart(first, without_quorum=True, drops_swarm=True).is_ready
    assert not first.consul_is_up
    assert first.engine.swarm_id == ""
    kept = first.files.names(paths.QUARANTINE)
    assert len(kept) == 1
    assert first.files.exists(paths.QUARANTINE / kept[0] / "raft" / "raft.db")


def test_a_worker_that_is_forced_leaves_without_a_server_to_help_it() -> None:
    """Of the servers one is left, whose Consul leads and whose agent waits for others."""
    world = busy_cluster()
    worker = next(machine for machine in world.machines.values() if machine.spec.role == "worker")
    for name in NAMES[1:]:
        while not depart(world.machines[name], without_quorum=True).is_ready:
            answer(world, world.machines[name])
    assert world.leader()
    assert not depart(worker).is_ready
    assert depart(worker, without_quorum=True).is_ready
    assert worker.engine.swarm_id == ""


@cache
def _made_classic() -> World:
    world = classic_cluster(1)
    converge_classic(world)
    return world


@pytest.mark.parametrize("name", [full("server13"), "worker21"])
def test_a_node_of_a_classic_swarm_leaves_killed_anywhere(name: str) -> None:
    after, died = 0, True
    while died:
        world = _made_classic().copy()
        node = world.machines[name]
        try:
            rounds(partial(depart, node, killer(after)))
            died = False
        except Killed:
            after += 1
        assert leave_cluster(world, node).is_ready, after
        assert set(node.system_engine.containers) == set()
        assert node.engine_is_up
        assert node.engine.store == {}, "it keeps its networks to itself"
        assert node.systemd.port is None
        assert not node.files.exists(paths.DAEMON_JSON)
        assert not node.consul_is_up
    assert after > 15, "the run has become so short that this test says nothing"
    assert_others_ready(world, node)

"""Who is gone, left, came back or became a server: tables first, then whole worlds with kills."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from nodeagent.agent.converge.changes import Change
from nodeagent.agent.converge.cycle import apply_change, preview
from nodeagent.agent.features.updates import coordinator
from nodeagent.agent.step_order import STEPS
from nodeagent.agent.steps import acls, members
from nodeagent.agent.steps.acls import forget_now
from nodeagent.agent.steps.acting_server import MembersState, observe_servers
from nodeagent.agent.steps.members import Absence
from nodeagent.core import quantities
from nodeagent.core.errors import HostError
from nodeagent.machine.model import Entry, Member, Op, Service
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.shared.records import kv_keys, swarm_records
from nodeagent.spec.spec import NodeSpec
from tests.unit.branches import Apply, Killed, killed_at_each_change
from tests.unit.clusters.native import cycle, run_until_idle
from tests.unit.expect import plan_lines
from tests.unit.fakes import NOW, Machine, World, made_once, make_spec
from tests.unit.variants import full

ADDRESSES = ("10.10.0.11", "10.10.0.12", "10.10.0.13")
SERVERS = ("server11", "server12", "server13")
WORKERS = ("worker21", "worker22")
KEYS = kv_keys.KvKeys(make_spec().key_prefix)
SPEC = make_spec()
HOUR_S = 3600
DAY_S = 24 * HOUR_S


# -- what is seen, and what follows


def service(node: str, swarm_node: str = "") -> Service:
    role = "server" if node in SERVERS else "worker"
    meta = {"cluster": "demo", "version": "1", "swarm_node": swarm_node or f"id-{node}"}
    return Service("nodeagent", 0, (role,), meta, ttl_s=90)


def listed(node: str, *, id_: str = "", **changes: Any) -> SwarmNode:
    is_manager = node in SERVERS
    found = SwarmNode(
        id=id_ or f"id-{node}",
        name=node,
        role="manager" if is_manager else "worker",
        state="ready",
        is_reachable=is_manager,
        address=f"10.10.0.{node[-2:]}",
    )
    return replace(found, **changes)


ALL = (*SERVERS, *WORKERS)
HEALTHY = MembersState(
    node="server11",
    acting="server11",
    now=NOW,
    members=tuple(
        Member(name, f"10.10.0.{name[-2:]}", True, name in SERVERS, f"node-{name}") for name in ALL
    ),
    catalogue={name: f"node-{name}" for name in ALL},
    voters=SERVERS,
    passing=frozenset(ALL),
    registered={name: service(name) for name in ALL},
    entries={KEYS.server(name): Entry(name, 3) for name in SERVERS},
    swarm=tuple(listed(name) for name in ALL),
    min_quorum=3,
)


def off(*nodes: str, state: MembersState = HEALTHY) -> MembersState:
    """The same with these machines silent everywhere."""
    return replace(
        state,
        members=tuple(replace(m, alive=m.alive and m.name not in nodes) for m in state.members),
        passing=state.passing - {*nodes},
        swarm=tuple(
            replace(node, state="down", is_reachable=False) if node.name in nodes else node
            for node in state.swarm
        ),
    )


def with_keys(state: MembersState, **values: str) -> MembersState:
    """More keys; their names with __ for each slash."""
    more = {
        f"{SPEC.key_prefix}{name.replace('__', '/')}": Entry(text, 8)
        for name, text in values.items()
    }
    return replace(state, entries={**state.entries, **more})


def absent(for_s: float, ago_s: float = 30.0) -> str:
    return Absence(for_s, NOW - ago_s).dump()


def swarm(*entries: SwarmNode, state: MembersState = HEALTHY) -> MembersState:
    """The same with these entries added, or in place of those of the same id."""
    ids = {entry.id for entry in entries}
    return replace(state, swarm=(*(node for node in state.swarm if node.id not in ids), *entries))


QUIET = ["done nodes: 5, and none is gone"]
REMOVE = [
    "do remove worker21 from the Swarm's list (its entry id-worker21)",
    "do remove worker21 from Consul",
]
DUE = with_keys(off("worker21"), gone__worker21=absent(DAY_S - 10))
SERVER_DUE = with_keys(off("server13"), gone__server13=absent(DAY_S))
TWO_DUE = with_keys(off("server12", state=SERVER_DUE), gone__server12=absent(DAY_S))
NEVER, FOR = make_spec(reaper="{after: never}"), "{after: 24h, evidence: /usr/bin/gone}"
WITH_EVIDENCE = make_spec(reaper=FOR)
OLD = listed("worker21", id_="old", state="down")
FOURTH = listed("server14", role="manager", is_reachable=True)


@pytest.mark.parametrize(
    ("spec", "state", "plan"),
    [
        pytest.param(SPEC, None, ["done the servers manage the members"], id="a-worker"),
        pytest.param(
            SPEC, replace(HEALTHY, acting="server12"),
            ["done server12 manages the members"], id="another-server-acts",
        ),
        pytest.param(
            SPEC, replace(HEALTHY, acting=""), ["done nobody yet manages the members"],
            id="nobody-passes",
        ),
        pytest.param(SPEC, HEALTHY, QUIET, id="healthy"),
        pytest.param(
            make_spec(servers=5), HEALTHY,
            ["do have Consul keep at least 5 servers, dead ones until replaced"],
            id="the-spec-says-five",
        ),
        pytest.param(SPEC, off("worker21"), ["do worker21 is gone"], id="gone-now"),
        pytest.param(
            SPEC, with_keys(off("worker21"), gone__worker21="[]"), ["do worker21 is gone"],
            id="what-was-written-is-unclear",
        ),
        pytest.param(
            SPEC, with_keys(off("worker21"), gone__worker21=absent(2 * HOUR_S)),
            ["done worker21 has been gone for 2 h of 24 h"], id="gone-and-just-recorded",
        ),
        pytest.param(
            SPEC, with_keys(off("worker21"), gone__worker21=absent(2 * HOUR_S, 900)),
            ["do worker21 has been gone for 2 h"], id="gone-and-time-to-write-it-down",
        ),
        pytest.param(
            SPEC, with_keys(off("worker21"), gone__worker21=absent(100, -3 * HOUR_S)),
            ["do worker21 has been gone for 1 min"], id="the-clock-was-set-back",
        ),
        pytest.param(
            SPEC, with_keys(off("worker21"), gone__worker21=absent(DAY_S - HOUR_S, 3 * HOUR_S)),
            ["do worker21 has been gone for 23 h"], id="the-clock-was-set-forward",
        ),
        pytest.param(
            SPEC, with_keys(HEALTHY, gone__worker21=absent(DAY_S)), ["do worker21 is back"],
            id="back",
        ),
        pytest.param(
            SPEC,
            with_keys(
                replace(off("worker21"), passing=HEALTHY.passing), gone__worker21=absent(DAY_S)
            ),
            ["do worker21 is back"], id="gossip-alone-says-gone",
        ),
        pytest.param(
            SPEC,
            with_keys(replace(off("worker21"), swarm=HEALTHY.swarm), gone__worker21=absent(DAY_S)),
            ["do worker21 is back"], id="the-swarm-has-it-ready",
        ),
        pytest.param(SPEC, DUE, [*REMOVE, "do forget worker21"], id="reaped"),
        pytest.param(
            SPEC, with_keys(DUE, nodes__worker21__secrets="0", enrol__worker21="{}"),
            [*REMOVE, "do delete the requests of worker21", "do forget worker21"],
            id="reaped-with-its-keys",
        ),
        pytest.param(
            NEVER, DUE, ["done worker21 is gone, and stays a member: reaper.after is never"],
            id="never",
        ),
        pytest.param(
            WITH_EVIDENCE, replace(DUE, provider_objections={}),
            ["done worker21 has been gone for 24 h of 24 h: waiting for /usr/bin/gone to confirm "
             "it"],
            id="not-asked-again-yet",
        ),
        pytest.param(
            WITH_EVIDENCE,
            replace(
                with_keys(DUE, gone__worker21=absent(DAY_S, 900)),
                provider_objections={"worker21": "droplet 7 is active"},
            ),
            ["do worker21 is gone, and /usr/bin/gone does not confirm it: droplet 7 is active"],
            id="the-provider-contradicts",
        ),
        pytest.param(
            WITH_EVIDENCE,
            replace(
                with_keys(DUE, gone__worker21=absent(DAY_S, 900)),
                provider_objections={"worker21": ""},
            ),
            [*REMOVE, "do forget worker21"], id="the-provider-confirms",
        ),
        pytest.param(
            SPEC, SERVER_DUE, ["do demote server13, which is gone"], id="a-manager-is-demoted-first"
        ),
        pytest.param(
            SPEC, swarm(listed("server13", role="worker", state="down"), state=SERVER_DUE),
            ["do remove server13 from the Swarm's list (its entry id-server13)",
             "do remove server13 from Consul", "do forget server13"],
            id="a-manager-that-was-demoted",
        ),
        pytest.param(
            SPEC, TWO_DUE,
            ["done server12 has been gone for 24 h of 24 h: only 1 of 3 Swarm managers answer "
             "without it; server13 has been gone for 24 h of 24 h: only 1 of 3 Swarm managers "
             "answer without it"],
            id="never-where-the-managers-would-suffer",
        ),
        pytest.param(
            SPEC, replace(TWO_DUE, swarm=()),
            ["done server12 has been gone for 24 h of 24 h: only 1 of 3 Consul servers answer "
             "without it; server13 has been gone for 24 h of 24 h: only 1 of 3 Consul servers "
             "answer without it"],
            id="nor-where-consuls-servers-would",
        ),
        pytest.param(
            SPEC, replace(HEALTHY, catalogue={**HEALTHY.catalogue, "server13": "former"}),
            ["do remove the registration of the former server13 from Consul's catalogue"],
            id="registered-as-the-machine-that-had-its-name",
        ),
        pytest.param(
            SPEC,
            off("worker21", state=replace(
                HEALTHY, catalogue={**HEALTHY.catalogue, "worker21": "former"})),
            ["do worker21 is gone"], id="registered-otherwise-but-gone",
        ),
        pytest.param(
            SPEC, replace(HEALTHY, catalogue={"server11": "", "server13": "node-server13"}), QUIET,
            id="the-catalogue-does-not-say",
        ),
        pytest.param(
            SPEC, swarm(OLD), ["do remove worker21 from the Swarm's list (its entry old)"],
            id="superseded",
        ),
        pytest.param(
            SPEC, off("worker21", state=swarm(OLD)), ["do worker21 is gone"],
            id="superseded-by-one-that-is-not-there",
        ),
        pytest.param(
            SPEC,
            replace(swarm(OLD), registered={**HEALTHY.registered, "worker21": service("worker21",
                                                                                     "old")}),
            QUIET, id="the-new-one-has-not-said-who-it-is",
        ),
        pytest.param(SPEC, swarm(replace(OLD, state="ready")), QUIET, id="two-that-are-ready"),
        pytest.param(SPEC, swarm(replace(OLD, state="unknown")), QUIET, id="one-not-known-yet"),
        pytest.param(
            SPEC,
            replace(HEALTHY, swarm=tuple(
                replace(node, name="worker21", state="down") if node.name == "server13" else node
                for node in HEALTHY.swarm)),
            QUIET, id="a-server-under-a-workers-name-for-a-moment-after-an-election",
        ),
        pytest.param(
            SPEC,
            swarm(
                listed("server13", state="down", is_reachable=False),
                listed("server13", id_="x", role="worker", address="10.10.0.21"),
                state=replace(HEALTHY, registered={**HEALTHY.registered, "server13": service(
                    "server13", "x")})),
            QUIET, id="a-worker-calls-itself-and-its-engine-by-a-servers-name",
        ),
        pytest.param(
            SPEC,
            swarm(
                listed("server13", id_="x", role="worker", address="10.10.0.21"),
                state=replace(HEALTHY, registered={**HEALTHY.registered, "server13": service(
                    "server13", "x")})),
            QUIET, id="nor-is-it-promoted-for-that",
        ),
        pytest.param(
            SPEC,
            swarm(
                listed("server13", id_="x", role="worker"),
                state=replace(HEALTHY, registered={**HEALTHY.registered, "server13": service(
                    "server13", "x")})),
            QUIET, id="not-even-if-the-managers-see-it-at-the-servers-address",
        ),
        pytest.param(
            SPEC,
            swarm(listed("worker21", id_="new"), state=replace(
                off("worker21"), registered={**HEALTHY.registered, "worker21": service("worker21",
                                                                                      "new")})),
            QUIET, id="superseded-as-somebody-says-for-one-that-is-not-there",
        ),
        pytest.param(
            SPEC, swarm(listed("server13", id_="old", state="down", is_reachable=False)),
            ["do demote server13, which is gone"], id="superseded-manager",
        ),
        pytest.param(
            SPEC,
            off("server12", state=swarm(
                listed("server13", id_="old", state="down", is_reachable=False))),
            ["do server12 is gone"], id="superseded-manager-that-cannot-be-spared",
        ),
        pytest.param(
            SPEC, with_keys(off("server13", state=swarm(FOURTH)), gone__server13=absent(10)),
            ["do demote server13, which is gone"], id="a-dead-manager-that-was-replaced",
        ),
        pytest.param(
            SPEC, swarm(replace(FOURTH, name="", state="unknown")), QUIET,
            id="a-manager-that-has-only-just-joined-has-no-name",
        ),
        pytest.param(
            SPEC, with_keys(HEALTHY, nodes__worker21__leaving="asked id-worker21"),
            ["do drain worker21, which leaves"], id="asked-to-leave",
        ),
        pytest.param(
            SPEC,
            with_keys(
                replace(swarm(listed("worker21", availability="drain")),
                        tasks={"id-worker21": 2}),
                nodes__worker21__leaving="asked id-worker21"),
            ["done worker21 is leaving, and tasks are left on it: 2"], id="draining",
        ),
        pytest.param(
            SPEC,
            with_keys(
                replace(swarm(listed("worker21", availability="drain")),
                        tasks={"id-worker21": 0}),
                nodes__worker21__leaving="asked id-worker21"),
            ["do report to worker21 that it is drained"], id="drained",
        ),
        pytest.param(
            SPEC, with_keys(replace(HEALTHY, swarm=()), nodes__worker21__leaving="asked -"),
            ["do report to worker21 that it is drained"], id="a-classic-swarm-drains-nothing",
        ),
        pytest.param(
            SPEC, with_keys(HEALTHY, nodes__worker21__leaving="asked id-worker22"),
            ["do report to worker21 that it is drained"], id="asked-for-another-node",
        ),
        pytest.param(
            SPEC, with_keys(HEALTHY, nodes__worker21__leaving="drained id-worker21"), QUIET,
            id="waits-for-the-node-to-leave",
        ),
        pytest.param(
            SPEC, with_keys(off("worker21"), nodes__worker21__leaving="left id-worker21"),
            [*REMOVE, "do forget worker21"], id="left",
        ),
        pytest.param(
            SPEC,
            with_keys(
                replace(HEALTHY, passing=HEALTHY.passing - {"worker21"}),
                nodes__worker21__leaving="left id-worker21"),
            QUIET, id="left-and-still-there",
        ),
        pytest.param(
            SPEC, with_keys(HEALTHY, nodes__worker21__leaving="left id-worker21"),
            ["do worker21 has left, and is back"], id="left-and-back",
        ),
        pytest.param(
            SPEC,
            with_keys(
                swarm(listed("server13", role="worker", is_reachable=False)),
                swarm__engines__server13="id-server13"),
            ["do promote server13: it is a server now"], id="a-server-that-came-as-worker",
        ),
        pytest.param(
            SPEC,
            with_keys(
                swarm(listed("server13", role="worker")),
                nodes__server13__leaving="asked id-server13"),
            ["do drain server13, which leaves"], id="a-server-that-leaves",
        ),
        pytest.param(
            SPEC, replace(HEALTHY, node="server12", has_vote=False),
            ["wait Consul to give this server a vote"], id="whose-name-alone-has-a-vote",
        ),
        pytest.param(
            SPEC, with_keys(HEALTHY, servers__worker21="worker21"), QUIET,
            id="a-server-without-a-vote-yet",
        ),
        pytest.param(
            SPEC,
            replace(with_keys(HEALTHY), voters=(*SERVERS, "worker21")), QUIET,
            id="a-vote-without-its-name-among-the-servers",
        ),
        pytest.param(
            SPEC, swarm(listed("server12", is_reachable=False), listed("server13", role="worker")),
            QUIET, id="while-another-manager-is-on-its-way",
        ),
        pytest.param(
            SPEC, with_keys(HEALTHY, **{"gone__..": "x", "nodes__A b__x": "y"}), QUIET,
            id="keys-of-nobody",
        ),
    ],
)  # fmt: skip
def test_each_state_of_the_members_has_its_plan(
    spec: NodeSpec, state: MembersState | None, plan: list[str]
) -> None:
    assert plan_lines(members.diff(spec, state)) == plan


@pytest.mark.parametrize(
    ("for_s", "text"),
    [(0, "0 s"), (59, "59 s"), (60, "1 min"), (59.9, "59 s"), (119.7, "1 min"), (7200, "2 h"),
     (3600, "1 h"), (86399, "23 h"), (DAY_S, "24 h"), (3 * DAY_S, "3 d")],
)  # fmt: skip
def test_a_duration_is_written_as_people_say_it(for_s: float, text: str) -> None:
    assert quantities.format_duration(for_s) == text


# -- whole worlds


def rounds(
    world: World, count: int = 1, apply: Callable[[Change, Host], None] | None = None
) -> list[str]:
    """Rounds of everybody that is on; returns the changes that `members` made."""
    made: list[str] = []

    def apply_and_log(change: Change, host: Host) -> None:
        (apply or apply_change)(change, host)
        made.append(str(change))

    run_until_idle(
        world, count, lambda machine: None if machine.is_off else cycle(machine, apply_and_log)
    )
    return made


def later(world: World, seconds: float) -> None:
    for machine in world.machines.values():
        machine.clock.t += seconds


@made_once
def cluster(after: str = "10m", workers: tuple[str, ...] = ("10.10.0.21",)) -> World:
    world = World()
    for role, addresses in (("server", ADDRESSES), ("worker", workers)):
        for address in addresses:
            reaper = after if after.startswith("{") else f"{{after: {after}}}"
            world.machine(make_spec(role, reaper=reaper), address)
    rounds(world, 12)
    assert all(cycle(machine).is_ready for machine in world.machines.values())
    return world


def summary(world: World, name: str = "server11") -> str:
    results = {result.name: result for result in cycle(world.machines[name]).results}
    assert results["members"].state == "done"
    return results["members"].message


def traces_of(world: World, name: str) -> list[str]:
    """Where something of this node still is."""
    swarm = next(iter(world.swarms.values()))
    manager = next(m for m in world.machines.values() if not m.is_off and m.name in swarm.managers)
    consul = manager.host.consul
    found = [
        f"swarm {node.role}" for node in manager.host.engine.swarm_nodes() if node.name == name
    ]
    found += ["member"] if name in {member.name for member in consul.members()} else []
    found += ["catalogue"] if name in consul.nodes() else []
    tokens = consul.tokens().values()
    found += [
        "token"
        for token in tokens
        if name in (acls.node_token_holder(token), acls.engine_token_holder(token))
    ]
    found += [f"policy {policy}" for policy in consul.policies() if policy.endswith(f"-{name}")]
    return found + [key for key in world.kv if name in key.split("/")]


def wait_out(
    world: World, seconds: float, apply: Callable[[Change, Host], None] | None = None
) -> None:
    """Let time pass as the loop has it: a round every 30 s."""
    for _ in range(int(seconds // 30)):
        later(world, 30)
        rounds(world, 1, apply)


def test_an_idle_cluster_has_nothing_to_do() -> None:
    world = cluster()
    assert rounds(world, 3) == []
    assert summary(world) == "nodes: 4, and none is gone"
    assert summary(world, "server12") == "server11 manages the members"
    assert not any("gone" in key for key in world.kv)


def with_a_volume(world: World, name: str) -> None:
    machine, directory = world.machines[name], "/var/lib/docker/volumes/shop_db/_data"
    machine.files.texts[Path(directory)] = ""
    machine.engine.volume_entries = (
        {"Name": "shop_db", "Driver": "local", "Mountpoint": directory},
    )
    rounds(world, 3)


@pytest.mark.parametrize("name", ["worker21", "server13"])
def test_a_node_with_the_only_copy_of_a_volume_stays_and_can_return(name: str) -> None:
    world = cluster("1m")
    with_a_volume(world, name)
    before = traces_of(world, name)
    world.machines[name].lose_power()
    wait_out(world, 300)
    kept = {"swarm worker", *before} - {"swarm manager", "member"}  # gossip forgets it anyway
    assert kept <= set(traces_of(world, name))
    assert summary(world).endswith("stays a member, because it has the only copy of shop_db")
    later(world, DAY_S)
    assert rounds(world, 2) == [], "nothing is written while it stays away"

    first = world.machines["server11"]
    state = coordinator.observe_cluster(first.spec, first.host, observe_servers(first.host))
    assert coordinator.awaited_nodes(first.spec, state) == []

    world.machines[name].boot()
    wait_out(world, 150)
    assert cycle(world.machines[name]).is_ready
    assert set(before) <= set(traces_of(world, name))
    assert summary(world) == "nodes: 4, and none is gone"


def test_a_node_that_is_kept_for_its_data_can_be_removed_on_purpose() -> None:
    world = cluster("1m")
    with_a_volume(world, "worker21")
    swarm_id = world.machines["worker21"].engine.node_id
    world.destroy("worker21")
    wait_out(world, 300)
    first = world.machines["server11"]
    [result] = [each for each in cycle(first).results if each.name == "members"]
    assert result.notice.endswith("lost: nodeagent remove demo worker21 --destroyed")
    first.host.consul.transact(Op("set", KEYS.leaving("worker21"), f"left {swarm_id}"))
    wait_out(world, 90)
    assert traces_of(world, "worker21") == []


def test_a_destroyed_worker_leaves_no_trace_after_the_grace_period() -> None:
    world = cluster()
    world.destroy("worker21")
    wait_out(world, 590)
    assert "swarm worker" in traces_of(world, "worker21")
    assert summary(world).startswith("worker21 has been gone for ")
    assert summary(world).endswith(" min of 10 min")
    wait_out(world, 90)
    assert traces_of(world, "worker21") == []
    assert summary(world) == "nodes: 3, and none is gone"
    assert rounds(world, 2) == []


def test_a_plan_says_who_would_be_reaped_and_does_nothing() -> None:
    world = cluster()
    world.destroy("worker21")
    later(world, 30)
    rounds(world)
    now = world.machines["server11"].clock.now()
    world.kv[KEYS.absence("worker21")] = Entry(Absence(600, now).dump(), next(world.index))
    before = dict(world.kv)
    machine = world.machines["server11"]
    found = {result.name: result.plan for result in preview(machine.spec, machine.host, STEPS)}
    plan = found["members"]
    assert "do remove worker21 from Consul" in plan_lines(plan)
    assert world.kv == before
    assert "catalogue" in traces_of(world, "worker21")


def test_a_worker_that_reboots_for_long_is_not_reaped_and_counts_from_zero_again() -> None:
    world = cluster()
    worker = world.machines["worker21"]
    for _ in range(2):
        worker.lose_power()
        wait_out(world, 570)
        assert KEYS.absence("worker21") in world.kv
        worker.boot()
        for _ in range(2):
            rounds(world)
        assert cycle(worker).is_ready
        assert KEYS.absence("worker21") not in world.kv
    assert world.machines["worker21"].engine.joins == 1


@pytest.mark.parametrize("jump_s", [3 * HOUR_S, -3 * HOUR_S])
@pytest.mark.full
def test_a_clock_three_hours_off_reaps_nobody_early(jump_s: float) -> None:
    """Of one server, of one after another, and of all at once."""
    world = cluster("1h")
    later(world, DAY_S)
    rounds(world)
    world.destroy("worker21")
    wait_out(world, 300)
    for name in SERVERS:
        world.machines[name].clock.t += jump_s
        wait_out(world, 120)
    later(world, jump_s)
    wait_out(world, 120)
    assert "catalogue" in traces_of(world, "worker21")
    wait_out(world, HOUR_S)
    assert traces_of(world, "worker21") == []


def test_agents_that_pause_for_days_reap_nobody_when_they_go_on() -> None:
    world = cluster("1h")
    world.destroy("worker21")
    wait_out(world, 120)
    later(world, 5 * DAY_S)
    rounds(world, 3)
    assert "catalogue" in traces_of(world, "worker21")
    assert "min of 60 min" in summary(world) or "of 1 h" in summary(world)


def test_an_absence_is_written_down_about_a_hundred_times() -> None:
    world = cluster("1h")
    world.destroy("worker21")
    writes, last = 0, None
    for _ in range(130):
        later(world, 30)
        cycle(world.machines["server11"])  # it manages the members
        now = world.kv.get(KEYS.absence("worker21"))
        writes, last = writes + (now != last), now
    assert traces_of(world, "worker21") == []
    assert 50 < writes <= 103


def test_no_server_is_reaped_when_two_of_three_are_gone() -> None:
    world = cluster()
    world.destroy("server12")
    world.destroy("server13")
    wait_out(world, 1200)
    assert not world.left_consul


def test_a_destroyed_server_is_reaped_and_the_next_one_acts() -> None:
    world = cluster()
    world.destroy("server11")
    wait_out(world, 720)
    world.machines["server11"].address = "10.10.0.99"  # nobody takes it for one that answers
    assert summary(world, "server12") == "nodes: 3, and none is gone"
    found = traces_of(world, "server11")
    # In the record of the Swarm's making its name stays: that is history.
    assert found == []


def test_all_servers_can_be_replaced_within_minutes_under_new_names() -> None:
    world = cluster(after="24h")
    for name, address in zip(SERVERS, ("10.10.0.14", "10.10.0.15", "10.10.0.16"), strict=True):
        world.destroy(name)
        world.machine(make_spec("server"), address)
        world.voters.discard(name)  # as Consul's autopilot does, once another has replaced it
        wait_out(world, 300)
    [swarm_] = world.swarms.values()
    assert swarm_.managers == {"server14", "server15", "server16"}
    assert swarm_.voters == 3
    assert all(cycle(machine).is_ready for machine in world.machines.values() if not machine.is_off)


def test_the_program_that_asks_the_provider_has_the_last_word() -> None:
    world = cluster("{after: 10m, evidence: /usr/bin/gone}")
    systemd = world.machines["server11"].systemd
    systemd.failing_commands["/usr/bin/gone"] = "droplet 7 is active"
    world.destroy("worker21")
    wait_out(world, 1200)
    assert "catalogue" in traces_of(world, "worker21")
    asked = systemd.executed.count(("/usr/bin/gone", "worker21"))
    assert 5 < asked <= 21
    systemd.failing_commands.clear()
    wait_out(world, 60)
    assert traces_of(world, "worker21") == []


def test_a_node_that_has_left_and_is_not_gone_yet_is_checked_again_soon() -> None:
    still = replace(HEALTHY, passing=HEALTHY.passing - {"worker21"})
    plan = members.diff(SPEC, with_keys(still, nodes__worker21__leaving="left id-worker21"))
    assert (plan.is_done, plan.is_pending) == (True, True)


def test_a_server_that_asks_about_many_nodes_feeds_the_watchdog() -> None:
    workers = tuple(f"10.10.0.{number}" for number in range(21, 24))
    world = cluster("{after: 1m, evidence: /usr/bin/gone}", workers)
    first = world.machines["server11"]
    first.systemd.failing_commands["/usr/bin/gone"] = "active"
    for address in workers:
        world.destroy(f"worker{address[-2:]}")
    wait_out(world, 150)
    later(world, 30)
    before = len(first.systemd.executed)
    first.systemd.notifications.clear()
    members.observe(first.spec, first.host)
    assert len(first.systemd.executed) - before == len(workers)
    assert first.systemd.notifications == [{"WATCHDOG": "1"}] * len(workers)


def test_somebody_acts_while_no_server_is_ready() -> None:
    world = cluster()
    for machine in world.machines.values():
        machine.consul.ttl_checks = dict.fromkeys(machine.consul.ttl_checks, "warning")
    states = [members.observe(machine.spec, machine.host) for machine in world.machines.values()]
    assert {state.acting for state in states if state} == {"server11"}


@pytest.mark.parametrize("victim", [full("worker21"), "server13"])
def test_the_reaper_killed_after_every_change_is_taken_over(victim: str) -> None:
    def scenario(apply: Apply) -> None:
        world = cluster("30s")
        world.destroy(victim)
        for _ in range(8):
            later(world, 30)
            for machine in world.machines.values():
                if machine.is_off:
                    continue
                try:
                    cycle(machine, apply)
                except Killed:
                    machine.lose_power()
                    machine.boot()
        assert traces_of(world, victim) == []

    assert killed_at_each_change(scenario) >= 5


def rebuild(world: World, name: str, address: str = "", *, at_once: bool = False) -> Machine:
    """A machine of this name with a new disk; maybe there before anybody has missed the former."""
    old = world.machines[name]
    if at_once:
        world.former_owners[name] = old
    world.destroy(name)
    world.machines.pop(name)
    machine = world.machine(old.spec, old.address)
    machine.address = address or old.address
    return machine


@pytest.mark.parametrize(("address", "at_once"), [("", False), ("10.10.0.77", False), ("", True)])
def test_a_server_rebuilt_under_its_name_joins_and_its_old_entry_goes(
    address: str, at_once: bool
) -> None:
    world = cluster()
    old_id = world.machines["server13"].engine.node_id
    again = rebuild(world, "server13", address, at_once=at_once)
    rounds(world, 12)
    assert cycle(again).is_ready
    swarm = next(iter(world.swarms.values()))
    assert swarm.managers == {*SERVERS}
    nodes = again.host.engine.swarm_nodes()
    assert [node.id for node in nodes if node.name == "server13"] == [again.engine.node_id]
    assert again.engine.node_id != old_id


@pytest.mark.full
def test_a_rebuilt_server_killed_after_every_change_ends_the_same() -> None:
    def scenario(apply: Apply) -> None:
        world = cluster()
        again = rebuild(world, "server13", at_once=True)
        for _ in range(14):
            for machine in world.machines.values():
                try:
                    cycle(machine, apply)
                except Killed:
                    machine.lose_power()
                    machine.boot()
        assert all(cycle(machine).is_ready for machine in world.machines.values())
        listed = [node.name for node in again.host.engine.swarm_nodes()]
        assert sorted(listed) == [*SERVERS, "worker21"]

    assert killed_at_each_change(scenario, every=3) > 40


def test_a_worker_rebuilt_under_its_name_waits_for_one_command() -> None:
    world = cluster()
    again = rebuild(world, "worker21")
    rounds(world, 4)
    blocked = cycle(again)
    assert blocked.is_blocked
    assert "a machine named worker21 has a token already" in blocked.message
    assert "nodeagent secrets forget" in blocked.message
    host = world.machines["server12"].host
    forget_now(SPEC, host, "worker21", print)
    rounds(world, 8)
    assert cycle(again).is_ready
    nodes = world.machines["server11"].host.engine.swarm_nodes()
    assert [node.id for node in nodes if node.name == "worker21"] == [again.engine.node_id]


def test_a_worker_that_leaves_is_drained_notified_and_removed() -> None:
    world = cluster()
    worker, key = world.machines["worker21"], KEYS.leaving("worker21")
    swarm, id_ = world.swarms[worker.engine.swarm_id], worker.engine.node_id
    worker.host.consul.transact(Op("set", key, f"asked {id_}"))
    swarm.tasks["worker21"] = 2
    servers = [world.machines[name] for name in SERVERS]
    for machine in servers:  # the agent of who leaves has stopped
        cycle(machine)
    assert swarm.drained == {"worker21"}
    assert world.kv[key].value == f"drained {id_}"
    worker.engine.swarm_leave()
    worker.consul.registered.clear()
    worker.host.consul.transact(Op("set", key, f"left {id_}"))
    worker.is_off = True  # for its agent, that is
    rounds(world)
    assert "member" in traces_of(world, "worker21"), "it is still there"
    worker.lose_power()
    rounds(world)
    assert traces_of(world, "worker21") == []


def test_a_node_that_gives_up_leaving_is_a_member_as_before() -> None:
    world = cluster()
    for name in ("worker21", "server13"):
        machine = world.machines[name]
        asked = Op("set", KEYS.leaving(name), f"drained {machine.engine.node_id}")
        machine.host.consul.transact(asked)
    swarm = next(iter(world.swarms.values()))
    swarm.managers.discard("server13")
    swarm.workers.add("server13")
    rounds(world, 3)
    assert swarm.managers == {*SERVERS}
    assert not {KEYS.leaving(name) for name in ("worker21", "server13")} & set(world.kv)


def test_a_worker_that_left_and_is_back_is_not_taken_for_one_that_left() -> None:
    world = cluster()
    worker, key = world.machines["worker21"], KEYS.leaving("worker21")
    worker.host.consul.transact(Op("set", key, f"left {worker.engine.node_id}"))
    assert "worker21 has left, and is back" in rounds(world)
    assert key not in world.kv
    worker.lose_power()
    rounds(world, 2)
    assert "catalogue" in traces_of(world, "worker21")


def test_a_server_that_is_a_worker_in_the_swarm_is_promoted() -> None:
    world = cluster()
    swarm = next(iter(world.swarms.values()))
    swarm.managers.discard("server13")
    swarm.workers.add("server13")
    rounds(world, 2)
    assert swarm.managers == {*SERVERS}


@pytest.mark.parametrize("role", ["worker", "server"])
def test_join_tokens_that_somebody_rotated_by_hand_are_published(role: str) -> None:
    world = cluster()
    (swarm,) = world.swarms.values()
    swarm.rotations += 1
    found = rounds(world)
    assert "publish the Swarm's join tokens to the cluster" in found
    assert "publish the Swarm's join tokens to the cluster" not in rounds(world)
    late = world.machine(make_spec(role), "10.10.0.29")
    rounds(world, 12)
    assert late.engine.swarm_id


@pytest.mark.parametrize("part", ["worker_entry", "manager_token"])
def test_join_tokens_that_are_gone_from_consul_are_published_again(part: str) -> None:
    world = cluster()
    key = getattr(swarm_records.SwarmKeys.from_spec(SPEC), part)
    token = world.kv.pop(key).value
    rounds(world)
    assert world.kv[key].value == token


def test_more_servers_join_and_the_settings_follow_without_a_restart_of_consul() -> None:
    world = cluster()
    runs = {name: machine.system_engine.runs for name, machine in world.machines.items()}
    for address in ("10.10.0.14", "10.10.0.15"):
        world.machine(make_spec(servers=5), address)
    rounds(world, 12)
    for name in SERVERS:
        world.machines[name].spec = make_spec(servers=5)
    rounds(world, 3)
    assert all(cycle(machine).is_ready for machine in world.machines.values())
    assert world.min_quorum == 5
    swarm = next(iter(world.swarms.values()))
    assert len(swarm.managers) == 5
    assert {name: world.machines[name].system_engine.runs for name in runs} == runs


def test_a_failure_in_managing_members_makes_no_node_unready(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = cluster()
    world.destroy("worker21")
    later(world, 30)
    rounds(world)
    assert json.loads(world.kv[KEYS.absence("worker21")].value)["for_s"] == 0
    first = world.machines["server11"]

    def refuse(*_ops: Op) -> bool:
        raise HostError("write to", "Consul", "500 No cluster leader")

    later(world, 30)
    monkeypatch.setattr(first.consul, "transact", refuse)
    found = cycle(first)
    assert found.is_ready
    assert found.is_pending
    assert (
        "No cluster leader" in {result.name: result.message for result in found.results}["members"]
    )


def test_a_node_that_was_reaped_and_is_back_hears_that_the_swarm_has_removed_it() -> None:
    """It registers in Consul only once it is in the Swarm again."""
    registered = {name: service(name) for name in ALL if name != "worker22"}
    entries = tuple(entry for entry in HEALTHY.swarm if entry.name != "worker22")
    back = replace(HEALTHY, registered=registered, swarm=entries)
    querying = with_keys(back, nodes__worker22__swarm="asked id-worker22")
    reported = "do report to worker22 that the Swarm has removed it"
    assert plan_lines(members.diff(SPEC, querying)) == [reported]

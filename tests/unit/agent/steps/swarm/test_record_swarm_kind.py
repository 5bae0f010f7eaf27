"""Which Swarm the cluster has is written down once, and every node's is the same or is blocked."""

from __future__ import annotations

import itertools

import pytest

from nodeagent.agent.classic import classic_swarm
from nodeagent.agent.converge.cycle import Cycle, run_cycle
from nodeagent.agent.step_order import STEPS
from nodeagent.agent.steps import swarm as swarm_step
from nodeagent.agent.steps.swarm import SwarmState
from nodeagent.agent.steps.swarm_mode import Mode
from nodeagent.agent.steps.swarm_state import NativeState
from nodeagent.core import paths
from nodeagent.machine.model import EngineInfo, Entry, SwarmInfo, Unit
from nodeagent.spec.spec import NodeSpec
from tests.unit.clusters.native import converge
from tests.unit.expect import plan_lines
from tests.unit.fakes import Machine, World, make_spec

KEY = "nodeagent/demo/worker/swarm-mode"
SPECS = {
    (role, asked): make_spec(role, swarm=f"{{mode: {asked}}}")
    for role in ("server", "worker")
    for asked in ("auto", "classic", "native")
}
SERVER, WORKER = SPECS["server", "auto"], SPECS["worker", "auto"]
NO_CONSUL = "this build of Docker Engine 20.10.24+dfsg1 has no Consul in it"
MEMBER_STATES: dict[str, NativeState | classic_swarm.MembershipState] = {
    "native": NativeState("server11", "10.10.0.11", None, {}, {}),
    "classic": classic_swarm.MembershipState(
        "10.10.0.11", EngineInfo("20.10.5", {}, SwarmInfo()), Unit("", "")
    ),
}
# The plan of each kind's own module for MEMBER_STATES, which shows that it was called.
OWN = {
    "native": ["wait docker.service to answer on its socket"],
    "classic": ["wait the Engine to keep its networks in Consul"],
}
NATIVE, CLASSIC = (["do record that the cluster's Swarm is " + kind] for kind in OWN)
WRITE = [f"do write {paths.SWARM_MODE}"]
BUT_CLASSIC = [
    "block the cluster's Swarm is classic, and this node's is native",
    f"fix give every node the same swarm.mode in {paths.SPEC}; if that is to be native: "
    f"nodeagent consul kv delete {KEY}",
]
BUT_NATIVE = [
    "block the cluster's Swarm is native, and this node's is classic",
    f"fix give every node the same swarm.mode in {paths.SPEC}; if that is to be classic: "
    f"nodeagent consul kv delete {KEY}",
]


def state(kind: str, agreed: str | None, recorded: str = "", cannot: str = "") -> SwarmState:
    chosen = Mode("native" if kind == "native" else "classic", recorded, cannot)
    entry = None if agreed is None else Entry(agreed, 7)
    return SwarmState(chosen, entry, None if kind == "classic" and cannot else MEMBER_STATES[kind])


@pytest.mark.parametrize(
    ("spec", "state", "plan"),
    [
        pytest.param(SERVER, state("classic", None), CLASSIC, id="first-server-classic"),
        pytest.param(SERVER, state("native", None), NATIVE, id="first-server-native"),
        pytest.param(
            SERVER, state("native", None, "native"), NATIVE, id="made-by-an-earlier-version"
        ),
        pytest.param(
            WORKER, state("classic", None), ["wait a server to record which Swarm the cluster has"],
            id="a-worker-records-nothing-for-others",
        ),
        pytest.param(
            WORKER, state("native", None), WRITE,
            id="a-native-workers-servers-may-be-of-an-earlier-version",
        ),
        pytest.param(WORKER, state("native", None, "native"), OWN["native"], id="and-is-native"),
        pytest.param(SERVER, state("classic", "classic"), WRITE, id="killed-before-recording"),
        pytest.param(WORKER, state("classic", "classic"), WRITE, id="a-worker-records-its-own"),
        pytest.param(
            SERVER, state("classic", "classic", "classic"), OWN["classic"], id="server-classic"
        ),
        pytest.param(
            WORKER, state("classic", "classic", "classic"), OWN["classic"], id="worker-classic"
        ),
        pytest.param(
            SERVER, state("native", "native", "native"), OWN["native"], id="server-native"
        ),
        pytest.param(SERVER, state("classic", "native"), WRITE, id="auto-follows-native"),
        pytest.param(
            SPECS["server", "classic"], state("classic", "native"), BUT_NATIVE,
            id="classic-by-the-spec-does-not-follow",
        ),
        pytest.param(
            SERVER, state("classic", "native", "classic"), BUT_NATIVE, id="was-classic-stays-so"
        ),
        pytest.param(
            SERVER, state("native", "classic", "native"), BUT_CLASSIC, id="was-native-stays-so"
        ),
        pytest.param(
            SPECS["worker", "native"], state("native", "classic"), BUT_CLASSIC,
            id="native-by-the-spec-does-not-follow",
        ),
        pytest.param(
            WORKER, state("native", "classic", cannot=NO_CONSUL),
            [f"{BUT_CLASSIC[0]}: {NO_CONSUL}", BUT_CLASSIC[1]], id="its-engine-cannot-be-classic",
        ),
        pytest.param(
            SPECS["server", "native"], state("native", "native", "classic"), WRITE,
            id="changed-by-the-spec",
        ),
        pytest.param(
            SERVER, state("classic", "both"),
            [f"block Consul's key {KEY} contains neither classic nor native",
             f"fix nodeagent consul kv delete {KEY}"],
            id="a-key-that-is-not-ours",
        ),
        *(
            pytest.param(
                SPECS["server", "classic"], state("classic", agreed, recorded, NO_CONSUL),
                ["block this node's Engine is running, but cannot join a classic Swarm: "
                 f"{NO_CONSUL}",
                 "fix install a Docker Engine 20.10 that supports it, or give every node "
                 "`swarm.mode: native`"],
                id=f"cannot-and-the-cluster-has-{agreed}-and-it-was-{recorded or 'nothing'}",
            )
            for agreed, recorded in itertools.product(
                (None, "classic", "native"), ("", "classic"))
        ),
    ],
)  # fmt: skip
def test_each_state_of_the_swarm_step_has_its_plan(
    spec: NodeSpec, state: SwarmState, plan: list[str]
) -> None:
    assert plan_lines(swarm_step.diff(spec, state)) == plan


def test_the_recorded_swarm_mode_is_the_agreed_one() -> None:
    for kind, agreed in (("classic", "classic"), ("native", "native"), ("classic", "native")):
        [made] = swarm_step.diff(SERVER, state(kind, agreed)).changes
        machine = World().machine(SERVER, "10.10.0.11")
        made.apply(machine.host)
        assert machine.files.read(paths.SWARM_MODE) == f"{agreed}\n"


def test_of_two_servers_that_differ_the_first_one_decides() -> None:
    world = World()
    one, two = (world.machine(SERVER, f"10.10.0.1{number}") for number in (1, 2))
    third = world.machine(SERVER, "10.10.0.13")
    ready(one, two, third)
    plans = [swarm_step.diff(SERVER, state(kind, None)) for kind in ("native", "classic")]
    for machine, plan in zip((one, two), plans, strict=True):
        for made in plan.changes:
            made.apply(machine.host)
    assert world.kv[KEY].value == "native"


def ready(*machines: Machine) -> None:
    """Bring Consul up, and forget what was agreed on the way."""
    converge(machines[0].world)
    del machines[0].world.kv[KEY]


def test_an_engine_without_consul_runs_with_its_options_all_the_same() -> None:
    world = World()
    spec = make_spec(servers=1, join="[]", swarm="{mode: classic}")
    machine = world.machine(spec, "10.10.0.11")
    machine.program.installed_version, machine.program.is_with_consul = "20.10.24+dfsg1", False
    for _ in range(4):
        cycle = once(machine)
    states = {result.name: result.state for result in cycle.results}
    assert {name for name, state in states.items() if state != "done"} == {
        *(
            "swarm",
            "services",
            "jobs",
            "members",
            "labels",
            "volumes",
            "locations",
            "drain",
            "restart",
            "room",
        )
    }
    assert cycle.message.startswith(
        "blocked at swarm: this node's Engine is running, but cannot join a classic Swarm: "
        f"{NO_CONSUL}; "
    )
    assert KEY not in world.kv, "others may not take from it what the cluster has"
    assert '"max-size": "10m"' in (machine.engine.runs_with or "")
    assert "tls" not in (machine.engine.runs_with or "")


def once(machine: Machine) -> Cycle:
    return run_cycle(machine.spec, machine.host, STEPS, lambda _: None)


def test_a_silent_change_of_the_engine_changes_nothing_that_was_agreed() -> None:
    """A member of a native Swarm gets an Engine that could be in a classic one."""
    world = World()
    machine = world.machine(make_spec(servers=1, join="[]"), "10.10.0.11")
    converge(world)
    assert (machine.files.read(paths.SWARM_MODE), world.kv[KEY].value) == ("native\n", "native")
    machine.program.installed_version = "20.10.5+dfsg1"
    machine.systemd.restart(paths.ENGINE_UNIT)
    assert once(machine).is_ready
    assert (machine.files.read(paths.SWARM_MODE), world.kv[KEY].value) == ("native\n", "native")
    assert len(world.swarms) == 1


@pytest.mark.parametrize("left", [("swarm-join", "swarm-manager"), ("swarm-manager",)])
def test_a_native_node_has_no_leftovers_of_a_classic_swarm(left: tuple[str, ...]) -> None:
    world = World()
    machine = world.machine(make_spec(servers=1, join="[]"), "10.10.0.11")
    machine.program.installed_version = "20.10.5+dfsg1"
    converge(world)
    assert {"swarm-join", "swarm-manager"} <= set(machine.system_engine.containers)
    machine.spec = make_spec(servers=1, join="[]", swarm="{mode: native}")
    del world.kv[KEY]  # as the fix in the message says
    for name in {"swarm-join", "swarm-manager"} - set(left):  # it was killed on its way
        machine.system_engine.remove_container(name)
    for _ in range(6):
        cycle = once(machine)
    assert cycle.is_ready, cycle.message
    assert set(machine.system_engine.containers) == {"consul"}
    assert machine.engine.swarm_id
    assert machine.systemd.port is None

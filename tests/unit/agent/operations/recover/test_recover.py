"""Quorum lost for good, on clusters in memory: killed at every change, one survivor goes on."""

from __future__ import annotations

import contextlib
import itertools
import json
import re
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from nodeagent.agent.converge.changes import Change
from nodeagent.agent.converge.cycle import apply_change, run_cycle
from nodeagent.agent.operations.recover.recover import (
    TIMEOUT_S,
    RecoveryRequest,
    recover,
    show_plan,
)
from nodeagent.agent.operations.recover.recovery_changes import (
    MakeOnlyVoter,
    MoveDataAway,
)
from nodeagent.agent.step_order import STEPS
from nodeagent.agent.steps import acls
from nodeagent.core import paths
from nodeagent.core.errors import HostError, NoAnswer, RefusedError
from nodeagent.machine.model import EngineInfo, Op, Raft, RaftPeer, SwarmSnapshot
from nodeagent.machine.protocols import Host
from nodeagent.shared.records import kv_keys, swarm_records
from nodeagent.shared.records.recovery_records import WHICH_SERVER_TO_RECOVER
from tests.unit.branches import Killed, killer
from tests.unit.clusters.native import assert_one_swarm
from tests.unit.expect import Said
from tests.unit.fakes import SWARM_STATE, Machine, Swarm, World, made_once, make_spec

COPIES = Path("/var/lib/nodeagent/cold/now")
WHOSE = SWARM_STATE.with_name("whose")  # an extra file that identifies a copy
MAX_ROUNDS = 12
BOTH = ("server12", "server13")


def cycles(*machines: Machine) -> list[str]:
    """Have each agent make a round; return the messages of those that are not ready."""
    results = [run_cycle(machine.spec, machine.host, STEPS, lambda _: None) for machine in machines]
    return [cycle.message for cycle in results if not cycle.is_ready]


def converge(world: World) -> None:
    machines = [machine for machine in world.machines.values() if not machine.is_off]
    for _ in range(MAX_ROUNDS):
        not_ready = cycles(*machines)
        if not not_ready:
            return
    raise AssertionError(not_ready)


@made_once
def cluster(servers: int = 3, lost: tuple[str, ...] = BOTH, **changes: object) -> World:
    """A cluster with something of its owner's in it, some of whose servers are switched off."""
    world = World()
    join = ", ".join(f"10.10.0.{11 + number}" for number in range(servers))
    about: dict[str, Any] = {"servers": servers, "join": f"[{join}]", **changes}
    for number in range(servers):
        world.machine(make_spec(**about), f"10.10.0.{11 + number}")
    world.machine(make_spec("worker", **about), "10.10.0.21")
    converge(world)
    world.machines["server11"].consul.transact(Op("set", "owner/key", "kept"))
    for machine in world.machines.values():
        machine.files.texts[WHOSE] = machine.name
    for swarm in world.swarms.values():
        swarm.services = 1
    for name in lost:
        world.machines[name].lose_power()
    return world


def asked(*gone: str, rejoin: bool = False, to: Path = COPIES) -> RecoveryRequest:
    return RecoveryRequest(to, gone, rejoin)


def run(
    machine: Machine, request: RecoveryRequest, apply: Callable[[Change, Host], None] = apply_change
) -> list[str]:
    """Recover, as with `--yes`; return what is printed."""
    lines = Said()
    recover(machine.spec, machine.host, request, lines.append, apply)
    return lines


def shown(machine: Machine, request: RecoveryRequest) -> list[str]:
    """Ask what would be done, as without `--yes`; return what is printed."""
    lines = Said()
    show_plan(machine.spec, machine.host, request, lines.append)
    return lines


def the_swarm(world: World) -> Swarm:
    [swarm] = [swarm for swarm in world.swarms.values() if swarm.managers | swarm.workers]
    return swarm


def assert_recovered(world: World) -> None:
    survivor = world.machines["server11"]
    assert world.voters == {"server11"}
    assert world.leader() == "10.10.0.11:8300"
    assert survivor.consul.get("owner/key")["owner/key"].value == "kept"
    swarm = the_swarm(world)
    assert len(world.swarms) == 1, "it is the same Swarm"
    assert (swarm.managers, swarm.workers, swarm.services) == ({"server11"}, {"worker21"}, 1)
    assert swarm.departed == []
    assert set(survivor.consul.nodes()) == {"server11", "worker21"}
    held = {acls.node_token_holder(token) for token in world.tokens.values()}
    assert held == {"", "worker21"}
    keys = kv_keys.KvKeys(survivor.spec.key_prefix)
    assert not {keys.server(name) for name in BOTH} & set(world.kv)


def assert_kept(machine: Machine, copies: Path = COPIES) -> None:
    assert machine.files.exists(copies / "consul" / "raft" / "raft.db")
    assert machine.files.texts[copies / "swarm" / WHOSE.name] == machine.name


def test_recover_keeps_one_of_three_servers_and_two_new_ones_join() -> None:
    world = cluster()
    swarm, survivor = the_swarm(world).id, world.machines["server11"]
    waiting = (
        "waiting at quorum for Consul's quorum: 1 of 3 servers are alive; not seen: 10.10.0.12, "
        "10.10.0.13"
    )
    advice = "if servers are permanently lost, on your computer: nodeagent recover demo"
    assert cycles(survivor) == [f"{waiting}; {advice}"]
    lines = run(survivor, asked(*BOTH))
    assert_recovered(world)
    assert_kept(survivor)
    assert lines == [
        "Consul's leader: none\n"
        "  server11 at 10.10.0.11: this server; its log ends at term 2, index 14\n"
        "  server12 at 10.10.0.12: answers neither gossip nor connections\n"
        "  server13 at 10.10.0.13: answers neither gossip nor connections\n"
        "Swarm: rpc error: code = Unknown desc = The swarm does not have a leader.",
        "stop nodeagent-consul.service: recover changes its data",
        f"copy {paths.CONSUL_DATA} to {COPIES}/consul",
        f"write {paths.CONSUL_DATA}/raft/peers.json: server11 alone",
        "start nodeagent-consul.service",
        "stop docker.service, and this machine's containers with it",
        f"copy /var/lib/docker/swarm to {COPIES}/swarm",
        "start docker.service",
        "make this node the Swarm's only manager; services, networks and secrets stay",
        "restart docker.service if its overlay networks do not start",
        "demote server12, which is gone",
        "demote server13, which is gone",
        "take server12 and its tokens out of Consul",
        "take server13 and its tokens out of Consul",
        f"done: Consul has a leader, and the Swarm has one; what was there before is in {COPIES}",
        "Next, on each other server that survived: sudo nodeagent recover --yes --rejoin",
        "Then boot new servers with the same user-data, until there are 3.",
    ]
    assert cycles(survivor) == [
        "waiting at quorum for DNS to name a majority of the servers: "
        "consul.service.consul has 1 of 3"
    ]
    for name in BOTH:  # new machines of the old names
        del world.machines[name]
    for address in ("10.10.0.12", "10.10.0.13"):
        world.machine(make_spec(), address)
    converge(world)
    assert_one_swarm(world)
    assert the_swarm(world).id == swarm


@pytest.mark.parametrize("loses_gossip", [False, True])
def test_only_an_engine_without_overlay_networks_is_restarted(loses_gossip: bool) -> None:
    world = cluster()
    survivor = world.machines["server11"]
    invocations = []

    def apply(planned: Change, host: Host) -> None:
        apply_change(planned, host)
        if "only manager" in str(planned):
            invocations.append(survivor.systemd.unit(paths.ENGINE_UNIT).invocation)
            survivor.engine.invocation_without_gossip = invocations[0] if loses_gossip else None

    run(survivor, asked(*BOTH), apply)
    assert_recovered(world)
    assert survivor.engine.is_in_gossip
    is_restarted = invocations != [survivor.systemd.unit(paths.ENGINE_UNIT).invocation]
    assert is_restarted == loses_gossip


def test_what_consul_forgets_by_itself_is_not_all() -> None:
    """A new leader takes out of its catalogue whom its gossip, just started, does not know."""
    world = cluster()

    def apply(change: Change, host: Host) -> None:
        apply_change(change, host)
        if isinstance(change, MakeOnlyVoter):
            world.left_consul |= set(BOTH)

    lines = run(world.machines["server11"], asked(*BOTH), apply)
    assert "take server12 and its tokens out of Consul" in lines
    assert_recovered(world)


@pytest.mark.parametrize(
    "between", ["nothing", "an agent's round", "power", paths.CONSUL_UNIT, paths.ENGINE_UNIT]
)
def test_killed_at_every_change_a_second_run_finishes(between: str) -> None:
    total = 0
    for total in itertools.count():
        world = cluster()
        survivor = world.machines["server11"]
        try:
            run(survivor, asked(*BOTH), killer(total))
        except Killed:
            pass
        else:
            break
        if between == "an agent's round":
            cycles(survivor, world.machines["worker21"])
        elif between == "power":
            survivor.lose_power()
            survivor.boot()
        elif between.endswith(".service"):
            survivor.systemd.restart(between)
        run(survivor, asked(*BOTH, to=COPIES.with_name("later")))
        assert_recovered(world)
        kept = [COPIES, COPIES.with_name("later")]
        assert any(survivor.files.exists(copies / "consul" / "raft" / "raft.db") for copies in kept)
        assert any(survivor.files.exists(copies / "swarm" / "docker-state.json") for copies in kept)
    assert total == 13


def test_killed_at_every_change_the_command_that_is_shown_next_finishes() -> None:
    for total in itertools.count():
        world = cluster()
        survivor = world.machines["server11"]
        try:
            run(survivor, asked(*BOTH), killer(total))
            break
        except Killed:
            pass
        later = COPIES.with_name("later")
        for _ in range(3):
            last_line = shown(survivor, asked(to=later))[-1]
            if last_line.startswith("Nothing is left to do"):
                break
            names = re.findall(r"--gone (\S+)", last_line)
            with contextlib.suppress(RefusedError):  # which names the command to go on with
                run(survivor, asked(*names, to=later))
        assert_recovered(world)


def test_a_survivor_that_came_back_at_another_address_needs_the_old_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    survivor = cluster().machines["server11"]
    raft = survivor.consul.raft()  # which keeps the addresses of when there was a leader
    survivor.lose_power()
    survivor.address = "10.10.0.99"
    survivor.boot()
    monkeypatch.setattr(survivor.consul, "raft", lambda: raft)
    said = "address was 10.10.0.11 and is 10.10.0.99 now; give this machine 10.10.0.11 back"
    with pytest.raises(RefusedError, match=said):
        run(survivor, asked(*BOTH))


GOSSIP = """\
alive: server11 10.10.0.11:8301
alive: server12 10.10.0.12:8301
clock: 4
alive: $(reboot) 10.10.0.13:8301
alive: server13 10.10.0.13:8301
not-alive: server12
leave
"""


@pytest.mark.parametrize(
    ("record", "gossip", "names"),
    [
        pytest.param(None, "", BOTH, id="its-record"),
        pytest.param("", GOSSIP, BOTH, id="an-older-release-without-one"),
        pytest.param("[1]", GOSSIP, BOTH, id="a-damaged-record"),
        pytest.param("", "", ("10.10.0.12", "10.10.0.13"), id="nothing"),
        pytest.param("", GOSSIP.replace("alive: server13", "alive: `reboot`"),
                     ("10.10.0.13", "server12"), id="a-name-that-is-none"),
    ],
)  # fmt: skip
def test_a_survivor_that_was_off_names_the_others_by_id_or_address(
    record: str | None, gossip: str, names: tuple[str, ...]
) -> None:
    """Consul knows them by id and address only until it hears from a leader, which never comes."""
    world = cluster()
    survivor = world.machines["server11"]
    survivor.lose_power()
    if record is not None:
        survivor.files.texts[paths.VOTER_NAMES] = record
    survivor.files.texts[paths.CONSUL_MEMBERS] = gossip
    survivor.boot()
    last_line = shown(survivor, asked())[-1]
    assert re.findall(r"--gone (\S+)", last_line) == [*names]
    for number in range(3):
        run(survivor, asked(*re.findall(r"--gone (\S+)", last_line), to=COPIES / str(number)))
        last_line = shown(survivor, asked(to=COPIES / "next"))[-1]
        if last_line.startswith("Nothing is left to do"):
            break
    assert_recovered(world)


def test_servers_made_anew_before_it_are_to_be_switched_off_first() -> None:
    """They have the names of those that are gone, and nothing of what those knew."""
    world = cluster()
    for name in BOTH:
        spec, address = world.machines[name].spec, world.machines[name].address
        world.destroy(name)
        world.machines.pop(name)
        cycles(world.machine(spec, address))
    survivor = world.machines["server11"]
    for call, request in ((shown, asked()), (run, asked(*BOTH)), (run, asked(rejoin=True))):
        with pytest.raises(RefusedError, match="does not know server12, server13; if `nodeagent"):
            call(survivor, request)
    for name in BOTH:
        world.machines[name].lose_power()
    run(survivor, asked(*BOTH))
    assert_recovered(world)


HEALTHY = "nothing is done: Consul has a leader, 10.10.0.11: its quorum is not lost"


@pytest.mark.parametrize("is_shown", [True, False], ids=["shown", "done"])
@pytest.mark.parametrize(
    ("lost", "request_", "message"),
    [
        pytest.param((), asked(*BOTH), HEALTHY, id="healthy"),
        pytest.param((), asked(), HEALTHY, id="healthy-and-nobody-named"),
        pytest.param((), asked("worker21"),
                     "nothing is done: worker21 answers, so it is not gone", id="a-living-worker"),
        pytest.param((), asked("server11"),
                     "nothing is done: server11 answers, so it is not gone", id="oneself"),
        pytest.param(("server13",), asked("server13"), HEALTHY, id="one-is-gone-and-two-suffice"),
        pytest.param((), asked(rejoin=True),
                     "nothing is done: this server follows Consul's leader 10.10.0.11",
                     id="nothing-to-rejoin"),
        pytest.param(BOTH, asked("server12"),
                     "nothing is done: Consul has no leader, and without server12 2 of 3 servers "
                     "would be a quorum", id="too-few-are-named"),
        pytest.param(BOTH, asked("server12", "server12"),
                     "nothing is done: Consul has no leader, and without server12 and server12 "
                     "2 of 3", id="one-is-named-twice"),
        pytest.param(BOTH, asked("server12", "server14"),
                     "nothing is done: server14 is not one of the other servers; those are "
                     "server12 and server13", id="a-name-mistyped"),
        pytest.param(BOTH, asked("server11", "server12"),
                     "nothing is done: server11 is not one of the other servers", id="itself"),
        pytest.param(BOTH, asked(rejoin=True), "nothing is done: no other server answers",
                     id="nobody-has-recovered"),
    ],
)  # fmt: skip
def test_recover_refuses_and_changes_nothing(
    lost: tuple[str, ...], request_: RecoveryRequest, message: str, is_shown: bool
) -> None:
    world = cluster(lost=lost)
    machine = world.machines["server11"]
    before, voters = dict(machine.files.texts), set(world.voters)
    act = shown if is_shown else run
    with pytest.raises(RefusedError) as refused:
        act(machine, request_)
    assert str(refused.value).startswith(message)
    assert refused.value.exit_code == 3
    assert machine.files.texts == before
    assert world.voters == voters


def test_a_server_that_is_named_and_answers_is_not_gone() -> None:
    """Cut off by gossip, perhaps, and yet its port is open; or the other way round."""
    world = cluster()
    world.machines["server12"].boot()  # its Engine, too; a leader would come with it
    world.voters |= {"server14", "server15"}  # of five, who are not there
    survivor = world.machines["server11"]
    with pytest.raises(RefusedError, match="server12 answers, so it is not gone"):
        run(survivor, asked(*BOTH))


def test_a_leader_that_comes_after_all_is_waited_for() -> None:
    world = cluster()
    survivor = world.machines["server11"]
    waits = itertools.count()

    def on_wait() -> None:
        if next(waits) == 7:
            world.machines["server12"].boot()

    survivor.clock.on_wait = on_wait
    with pytest.raises(RefusedError, match="Consul has a leader"):
        run(survivor, asked(*BOTH))
    assert not survivor.files.exists(COPIES)


def test_a_preview_changes_nothing_and_names_the_servers_that_count_as_gone() -> None:
    world = cluster()
    survivor = world.machines["server11"]
    before = dict(survivor.files.texts)
    lines = shown(survivor, asked())
    assert survivor.files.texts == before
    assert world.voters == {"server11", *BOTH}
    assert WHICH_SERVER_TO_RECOVER in lines
    assert f"  copy {paths.CONSUL_DATA} to {COPIES}/consul" in lines
    assert "  make this node the Swarm's only manager; services, networks and secrets stay" in lines
    assert lines[-1] == (
        "Nothing is done yet: sudo nodeagent recover --yes --gone server12 --gone server13"
    )


def test_a_preview_outlasts_consuls_first_minute_without_a_leader(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    survivor = cluster().machines["server11"]
    usual, raft, lost_at = shown(survivor, asked()), survivor.consul.raft, survivor.clock.t

    def slow_raft() -> object:
        if survivor.clock.t < lost_at + 60:
            raise NoAnswer("ask", "Consul", 10)
        return raft()

    monkeypatch.setattr(survivor.consul, "raft", slow_raft)
    first, *others = shown(survivor, asked())
    assert (first, others) == ("trying again: could not ask Consul: no answer within 10 s", usual)


def test_the_agent_does_nothing_during_recover() -> None:
    world = cluster()
    survivor = world.machines["server11"]

    def apply(change: Change, host: Host) -> None:
        assert survivor.files.is_locked(paths.LOCK)
        apply_change(change, host)

    run(survivor, asked(*BOTH), apply)


def test_consul_that_does_not_take_the_lead_ends_recover_with_a_message() -> None:
    world = cluster()
    survivor = world.machines["server11"]

    def apply(change: Change, host: Host) -> None:
        apply_change(change, host)
        if isinstance(change, MakeOnlyVoter):
            survivor.files.remove(paths.CONSUL_DATA / "raft" / "peers.json")

    began = survivor.clock.t
    with pytest.raises(HostError, match="waiting for Consul to read its peers"):
        run(survivor, asked(*BOTH), apply)
    assert survivor.clock.t - began < 1.5 * TIMEOUT_S


def test_what_keeps_consul_from_starting_is_reported() -> None:
    survivor = cluster().machines["server11"]
    survivor.systemd.stop(paths.CONSUL_UNIT)
    survivor.files.free_space_bytes = 0
    with pytest.raises(HostError, match="Consul, which is blocked at consul: the disk is full"):
        run(survivor, asked(*BOTH))


def test_the_servers_states_are_printed_even_if_the_first_observation_fails(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    survivor = cluster().machines["server11"]
    raft, calls = survivor.consul.raft, itertools.count()

    def fail_once() -> Raft:
        if next(calls) == 0:
            raise HostError("ask", "Consul", "Connection reset by peer")
        return raft()

    monkeypatch.setattr(survivor.consul, "raft", fail_once)
    lines = run(survivor, asked(*BOTH))
    assert "could not ask Consul: Connection reset by peer" in lines[0]
    assert lines[1].startswith("Consul's leader: none\n  server11 at 10.10.0.11: this server;")
    assert [line for line in lines if "Consul's leader" in line] == [lines[1]], "it is said once"


def test_two_of_five_survive_and_the_second_joins_again() -> None:
    world = cluster(5, ("server13", "server14", "server15"))
    gone = ("server13", "server14", "server15")
    first, second = world.machines["server11"], world.machines["server12"]
    lines = run(first, asked(*gone))
    assert "  server12 at 10.10.0.12: answers" in lines[0]
    swarm = the_swarm(world)
    assert swarm.managers == {"server11"}
    assert world.voters == {"server11", "server12"}, "its Consul is taken in again by itself"
    second.engine.state, second.engine.swarm_id = "pending", ""
    lines = run(second, asked(rejoin=True))
    assert not second.files.exists(SWARM_STATE)
    assert second.files.exists(COPIES / "swarm" / "docker-state.json")
    second.engine.state = "inactive"  # as it is without what was moved away
    cycles(first, second)
    with pytest.raises(RefusedError, match="follows Consul's leader"):
        run(second, asked(rejoin=True, to=COPIES.with_name("later")))


def test_after_a_power_cut_of_all_the_second_survivor_joins_whenever_it_is_cut_again() -> None:
    gone = ("server13", "server14", "server15")
    for total in itertools.count():
        world = cluster(5, gone)
        first, second = world.machines["server11"], world.machines["server12"]
        for survivor in (first, second):
            survivor.lose_power()
        for survivor in (first, second):
            survivor.boot()
        run(first, asked(*gone))
        second.engine.state, second.engine.swarm_id = "pending", ""
        try:
            run(second, asked(rejoin=True), killer(total))
            break
        except Killed:
            second.lose_power()
            second.boot()
            # The Engine finds no leader for its former Swarm, and no Swarm without that.
            is_in_swarm = second.files.exists(SWARM_STATE)
            second.engine.state = "pending" if is_in_swarm else "inactive"
            second.engine.swarm_id = ""
        with contextlib.suppress(RefusedError):  # where nothing was left to do
            run(second, asked(rejoin=True, to=COPIES.with_name("later")))
        kept = [COPIES, COPIES.with_name("later")]
        assert any(second.files.exists(copies / "swarm" / "docker-state.json") for copies in kept)
        assert not second.files.exists(SWARM_STATE)
    assert total == 3


def test_a_survivor_whose_raft_the_new_leader_does_not_take_begins_anew(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    gone = ("server13", "server14", "server15")
    world = cluster(5, gone)
    first, second = world.machines["server11"], world.machines["server12"]
    run(first, asked(*gone))
    monkeypatch.setattr(second.consul, "leader", lambda: "")

    def apply(change: Change, host: Host) -> None:
        apply_change(change, host)
        if isinstance(change, MoveDataAway):
            monkeypatch.undo()

    run(second, asked(rejoin=True), apply)
    assert second.files.exists(COPIES / "raft" / "raft.db")
    assert world.voters >= {first.name, second.name}
    cycles(second)
    config = json.loads(second.files.texts[paths.CONSUL_CONFIG])
    assert "bootstrap_expect" not in config, "of several such servers none is to begin a cluster"


def test_an_engine_that_waits_for_a_leader_and_does_not_answer_has_lost_its_swarm(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """As it does for half a minute after the leader has gone (moby: swarmRequestTimeout, 20 s)."""
    world = cluster()
    survivor = world.machines["server11"]
    info = survivor.engine.info

    def slow() -> EngineInfo | None:
        answer = info()
        if (
            answer is not None
            and answer.swarm.error
            and not survivor.files.exists(COPIES / "swarm")
        ):
            raise HostError("ask for the state of", "the Docker Engine", "Read timed out")
        return answer

    monkeypatch.setattr(survivor.engine, "info", slow)
    lines = shown(survivor, asked())
    assert "Swarm: could not ask for the state of the Docker Engine: Read timed out" in lines
    run(survivor, asked(*BOTH))
    assert_recovered(world)


def test_another_swarm_is_not_taken_over() -> None:
    world = cluster()
    survivor = world.machines["server11"]
    keys = swarm_records.SwarmKeys.from_spec(survivor.spec)
    record = json.loads(world.kv[keys.state].value) | {"swarm_id": "another"}
    world.kv[keys.state] = replace(world.kv[keys.state], value=json.dumps(record))
    world.swarms[survivor.engine.swarm_id].services = 1
    with pytest.raises(
        RefusedError, match="no more is done: this Engine is not a manager of the cl"
    ):
        run(survivor, asked(*BOTH))
    assert the_swarm(world).managers == {"server11", *BOTH}


def test_a_classic_swarm_needs_its_consul_alone() -> None:
    world = World()
    survivor = world.machine(make_spec(), "10.10.0.11")
    lost = [world.machine(make_spec(), f"10.10.0.{number}") for number in (12, 13)]
    for machine in world.machines.values():
        machine.program.installed_version = "20.10.5"
    converge(world)
    for machine in lost:
        machine.lose_power()
    lines = run(survivor, asked(*BOTH))
    assert not any("Swarm" in line or "docker.service" in line for line in lines)
    assert survivor.files.exists(COPIES / "consul")
    assert not survivor.files.exists(COPIES / "swarm")
    assert world.voters == {"server11"}


def test_peers_are_written_as_consul_reads_them() -> None:
    machine = World().machine(make_spec(), "10.10.0.11")
    MakeOnlyVoter(RaftPeer("an-id", "server11", "10.10.0.11")).apply(machine.host)
    assert json.loads(machine.files.texts[paths.CONSUL_DATA / "raft" / "peers.json"]) == [
        {"id": "an-id", "address": "10.10.0.11:8300", "non_voter": False}
    ]


DAMAGE = (
    "2026-12-22T07:26:04.031Z [ERROR] agent: Error starting agent: "
    'error="Failed to start Consul server: Failed to start Raft: invalid database"'
)
IS_DAMAGED = "Consul cannot read its database here: agent: Error starting agent: "


def damage_database(machine: Machine) -> Callable[[Change, Host], None]:
    """Have Consul end at each start, until the changes that are returned move its raft away."""
    machine.systemd.stop(paths.CONSUL_UNIT)
    machine.systemd.failing_units[paths.CONSUL_UNIT] = (DAMAGE, "goroutine 1 [running]:")

    def apply(change: Change, host: Host) -> None:
        apply_change(change, host)
        if isinstance(change, MoveDataAway):
            del machine.systemd.failing_units[paths.CONSUL_UNIT]

    return apply


def test_a_server_with_a_damaged_database_gets_it_from_the_others() -> None:
    world = cluster(lost=())
    damaged = world.machines["server12"]
    apply = damage_database(damaged)
    for request in (asked(), asked("server13")):
        with pytest.raises(RefusedError, match="once another server leads: sudo nodeagent recover"):
            run(damaged, request)
    lines = shown(damaged, asked(rejoin=True))
    assert lines[0].startswith(IS_DAMAGED)
    assert lines[-1] == "Nothing is done yet: sudo nodeagent recover --yes --rejoin"
    run(damaged, asked(rejoin=True), apply)
    assert damaged.files.exists(COPIES / "raft" / "raft.db")
    config = json.loads(damaged.files.texts[paths.CONSUL_CONFIG])
    assert "bootstrap_expect" not in config
    converge(world)
    assert_one_swarm(world)


def test_the_only_server_with_a_damaged_database_begins_anew() -> None:
    world = cluster(1, lost=())
    swarm, survivor = the_swarm(world).id, world.machines["server11"]
    apply = damage_database(survivor)
    with pytest.raises(RefusedError, match=r"recover --yes$"):
        run(survivor, asked(rejoin=True))
    assert shown(survivor, asked())[-1] == "Nothing is done yet: sudo nodeagent recover --yes"
    lines = run(survivor, asked(), apply)
    assert lines[-1] == f"Next, on each worker that is not ready: sudo rm {paths.NODE_TOKEN}"
    assert survivor.files.exists(COPIES / "raft" / "raft.db")
    assert "bootstrap_expect" in survivor.files.texts[paths.CONSUL_CONFIG]
    assert the_swarm(world).id == swarm


def test_a_server_with_a_damaged_snapshot_does_not_continue_alone() -> None:
    survivor = cluster().machines["server11"]
    survivor.program.snapshot = SwarmSnapshot("damaged", 9000, "incomplete")
    before = dict(survivor.files.texts)
    with pytest.raises(RefusedError, match=r"nothing is done: .* is damaged"):
        run(survivor, asked(*BOTH))
    assert survivor.files.texts == before


def test_a_snapshot_that_the_engine_cannot_send_is_rewritten() -> None:
    world = cluster()
    program = world.machines["server11"].program
    program.installed_version = "29.1.3"
    program.snapshot = SwarmSnapshot("large", 6 << 20, "intact")
    run(world.machines["server11"], asked(*BOTH))
    assert program.snapshot is None
    assert_recovered(world)

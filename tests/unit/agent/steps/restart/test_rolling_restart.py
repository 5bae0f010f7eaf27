"""Engines are restarted for new options one at a time, without losing a quorum."""

from __future__ import annotations

import contextlib
from dataclasses import replace

import pytest

from nodeagent.agent.converge.changes import Change, Reboot, RestartUnit
from nodeagent.agent.converge.cycle import apply_change, run_cycle
from nodeagent.agent.step_order import STEPS
from nodeagent.agent.steps import restart
from nodeagent.agent.steps.engine_state import PendingAction
from nodeagent.agent.steps.restart import RestartState
from nodeagent.core import json_records, paths
from nodeagent.core.errors import HostError
from nodeagent.machine.model import Entry, Op
from nodeagent.machine.protocols import Host
from nodeagent.shared.disruption import Objection
from nodeagent.shared.maintenance_lock import MaintenanceLock
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.update_records import UpdateSlot
from nodeagent.shared.records.volume_records import (
    Grant,
    GrantedRestore,
    RestoreResult,
    VolumeReport,
    VolumeRestore,
    WantedVolume,
)
from tests.unit.branches import Killed, killer
from tests.unit.clusters.classic import CLASSIC_ENGINE, classic_cluster, converge_classic
from tests.unit.clusters.native import cluster, converge, cycle, ready_cluster, run_until_idle
from tests.unit.expect import plan_lines
from tests.unit.fakes import Machine, World, make_spec

SERVER, WORKER = make_spec("server"), make_spec("worker")
DUE = PendingAction("restart", 50.0)
OBJECTION = Objection("quorum-at-risk", "server13 is away")
POSTPONED = ["wait the restart of the Engine, which is postponed: server13 is away"]
KEYS = KvKeys(SERVER.key_prefix)


def held(value: str, session: str, updated: str = "") -> MaintenanceLock:
    slot = UpdateSlot(node=updated, phase="update")
    return MaintenanceLock(KEYS, Entry(value, 7, session), Entry(slot.dump(), 8))


FREE = RestartState("server11", DUE, 10.0, MaintenanceLock(KEYS))
MINE = replace(FREE, lock=held("server11", "session-1"))
NONE = ["done no restart of the Engine is due"]
TAKE = ["do take the maintenance lock, for the restart of the Engine"]
DO = ["do restart docker.service: /etc/docker/daemon.json changed"]


@pytest.mark.parametrize(
    ("state", "plan"),
    [
        pytest.param(replace(FREE, pending=None), NONE, id="nothing-due"),
        pytest.param(replace(FREE, pending=PendingAction("reload", 50.0)), NONE, id="a-reload"),
        pytest.param(FREE, TAKE, id="free"),
        pytest.param(
            replace(FREE, lock=held("server12", "")), TAKE, id="its-holder-let-go-or-died"
        ),
        pytest.param(
            replace(FREE, lock=held("server12", "session-2")),
            ["wait the maintenance lock: server12 is out of service for a restart"],
            id="another-holds-it",
        ),
        pytest.param(
            replace(FREE, lock=held("\033[2J" * 99_999, "session-2")),
            ["wait the maintenance lock: a node is out of service for a restart"],
            id="a-workers-root-holds-it",
        ),
        pytest.param(MINE, DO, id="mine"),
        pytest.param(
            replace(MINE, began_s=51.0),
            ["wait the Engine to be a healthy member again"],
            id="restarted-and-not-yet-proved",
        ),
        pytest.param(
            replace(MINE, pending=None),
            ["do release nodeagent/demo/engine-restart"],
            id="proved",
        ),
        pytest.param(
            replace(FREE, lock=held("", "", "worker21")),
            ["wait the maintenance lock: worker21 is out of service for an update"],
            id="another-is-updated",
        ),
        pytest.param(
            replace(MINE, lock=held("server11", "session-1", "worker21")),
            DO,
            id="its-update-waits-for-this-restart",
        ),
        pytest.param(
            replace(MINE, data_work="a move", has_stale_error=True),
            ["do restart docker.service: its Swarm state stays error although it has recovered"],
            id="a-repair-does-not-wait-for-a-move",
        ),
        pytest.param(
            replace(FREE, lock=held("server11 push ann", "s"), data_work="a move"),
            DO,
            id="the-command-has-waited-for-moves",
        ),
        pytest.param(replace(FREE, objection=OBJECTION), POSTPONED, id="a-server-is-away"),
        pytest.param(
            replace(MINE, objection=OBJECTION), POSTPONED, id="away-only-after-the-lock-was-taken"
        ),
        pytest.param(
            replace(FREE, pending=None, needs_reboot=True),
            ["do take the maintenance lock, for the reboot"],
            id="a-reboot",
        ),
        pytest.param(replace(FREE, lock=held("server11 push ann", "s")), DO, id="held-for-it"),
        pytest.param(
            replace(FREE, pending=None, lock=held("server11 push ann", "s")),
            NONE,
            id="only-the-command-releases-that",
        ),
        pytest.param(
            replace(FREE, lock=held("server12 reboot ann", "s")),
            [
"wait the maintenance lock: server12 is out of service for `reboot` (ann); if that "
"was interrupted, run `nodeagent reboot demo server12`"],
            id="a-command-holds-it-for-another",
        ),
        pytest.param(
            replace(MINE, pending=None, needs_reboot=True),
            ["do reboot this machine: for its new command line"],
            id="a-reboot-when-it-is-mine",
        ),
        pytest.param(
            replace(MINE, pending=None, needs_reboot=True, is_going_down=True),
            ["wait the reboot"],
            id="a-reboot-that-was-asked-for",
        ),
        pytest.param(
            replace(FREE, pending=None, store_missed=True),
            ["wait the Engine's restart, because it has started without its store"],
            id="it-has-started-without-its-store",
        ),
        pytest.param(
            replace(FREE, store_missed=True), TAKE, id="and-its-restart-is-due"
        ),
        pytest.param(
            replace(FREE, pending=PendingAction("reload", 50.0), store_missed=True),
            ["wait the Engine's restart, because it has started without its store"],
            id="which-no-reload-is",
        ),
    ],
)  # fmt: skip
def test_each_state_of_a_rolling_restart_has_its_plan(state: RestartState, plan: list[str]) -> None:
    assert plan_lines(restart.diff(SERVER, state)) == plan


@pytest.mark.parametrize(
    "change",
    [
        RestartUnit(paths.ENGINE_UNIT, "daemon.json changed", "session-of-before"),
        Reboot(paths.REBOOT_REQUESTED, "for its new command line", "session-of-before"),
    ],
    ids=["restart", "reboot"],
)
def test_a_lock_that_is_lost_before_the_change_forbids_it(change: Change) -> None:
    world = cluster(workers=0)
    converge(world)
    machine = world.machines["server11"]
    before = (machine.systemd.restarts, machine.systemd.reboots)
    with pytest.raises(HostError, match="another node may hold the lock"):
        change.apply(machine.host)
    assert (machine.systemd.restarts, machine.systemd.reboots) == before


def changed(world: World) -> list[Machine]:
    """All nodes, whose spec now asks for another log size."""
    for machine in world.machines.values():
        role = "server" if machine.spec.is_server else "worker"
        machine.spec = make_spec(role, engine="{log: {max_size: 20m}}")
    return list(world.machines.values())


def test_an_option_changed_on_all_nodes_restarts_one_engine_at_a_time() -> None:
    world = cluster(workers=2)
    converge(world)
    before = {name: machine.systemd.restarts for name, machine in world.machines.items()}
    order: list[str] = []

    def watch(machine: Machine) -> None:
        def apply(change: Change, host: Host) -> None:
            restarts = machine.systemd.restarts
            apply_change(change, host)
            if machine.systemd.restarts > restarts:
                order.append(machine.name)
                holders = {e.value for k, e in world.kv.items() if k.endswith("engine-restart")}
                assert holders == {machine.name}

        run_cycle(machine.spec, machine.host, STEPS, lambda _: None, apply)

    nodes = changed(world)
    for _ in range(30):
        for machine in nodes:
            watch(machine)
            waiting = [node for node in nodes if node.files.exists(paths.ENGINE_RESTART_PENDING)]
            new = [node for node in nodes if node.systemd.restarts > before[node.name]]
            half_way = [node for node in waiting if node in new]
            assert len(half_way) <= 1, "the next goes only when the last is proved"
    assert sorted(order) == sorted(world.machines), "each exactly once"
    converge(world)


def use_for_restore(machine: Machine, *, has_failed: bool = False) -> None:
    """Record a running restore where this node finds it: in Consul, or in its grant."""
    restore = VolumeRestore(
        "r1",
        0,
        (WantedVolume("db", {}),),
        (),
        node=machine.name,
        state="downloading",
        error="full" * has_failed,
    )
    if machine.spec.is_server:
        machine.host.consul.transact(
            Op("set", KEYS.volume_restore("r1"), json_records.dump(restore))
        )
        return
    granted = GrantedRestore("r1", restore.volumes, "", False, True, False)
    report = VolumeReport(restores={"r1": RestoreResult("failed" if has_failed else "pending")})
    machine.files.texts[paths.VOLUMES_GRANT] = json_records.dump(
        Grant("", "", {}, {}, restores=(granted,))
    )
    machine.files.texts[paths.VOLUMES_REPORT] = json_records.dump(report)


@pytest.mark.parametrize("name", ["server12", "worker21"])
def test_a_restart_gives_way_to_a_restore_unless_that_fails(name: str) -> None:
    machine = ready_cluster(workers=1).machines[name]
    machine.clock.t += 1
    pending = PendingAction("restart", machine.clock.monotonic())
    machine.files.texts[paths.ENGINE_RESTART_PENDING] = pending.dump()

    def apply_plan() -> list[str]:
        plan = restart.diff(machine.spec, restart.observe(machine.spec, machine.host))
        for change in plan.changes:
            apply_change(change, machine.host)
        return plan_lines(plan)

    assert apply_plan() == TAKE
    use_for_restore(machine)
    assert apply_plan() == ["do release nodeagent/demo/engine-restart"]
    assert apply_plan() == [
        f"wait the restart of the Engine, which is postponed: the restore of db is using {name}"
    ]
    use_for_restore(machine, has_failed=True)
    assert apply_plan() == TAKE


def test_a_servers_restart_waits_for_its_job() -> None:
    world = ready_cluster()
    machine, [swarm] = world.machines["server12"], world.swarms.values()
    [own] = [node.id for node in machine.engine.swarm_nodes() if node.name == "server12"]
    swarm.orchestrator.create("migrate", [own], Labels={"nodeagent.job": "true"})
    machine.clock.t += 1
    pending = PendingAction("restart", machine.clock.monotonic())
    machine.files.texts[paths.ENGINE_RESTART_PENDING] = pending.dump()
    [line] = plan_lines(restart.diff(machine.spec, restart.observe(machine.spec, machine.host)))
    assert line.endswith("which is postponed: the job migrate is running on server12")


def test_an_engine_with_a_stale_error_is_restarted_once() -> None:
    world = ready_cluster()
    server = world.machines["server12"]
    restarts = server.systemd.restarts
    server.engine.has_stale_error = True
    converge(world)
    assert (server.engine.has_stale_error, server.systemd.restarts) == (False, restarts + 1)


@pytest.mark.parametrize("after", range(1, 9))
def test_a_holder_killed_in_the_middle_holds_up_nobody_for_good(after: int) -> None:
    world = ready_cluster()
    nodes = changed(world)
    victim, *survivors = nodes
    with contextlib.suppress(Killed):
        for _ in range(4):
            run_cycle(victim.spec, victim.host, STEPS, lambda _: None, killer(after))
    world.end_sessions_of(victim.name)  # what Consul does for an agent that stays away
    run_until_idle(world, run=lambda machine: None if machine is victim else cycle(machine))
    done = [node.name for node in survivors if "20m" in (node.engine.runs_with or "")]
    if victim.engine_is_up:
        assert done == [node.name for node in survivors]
    converge(world)
    assert all("20m" in (node.engine.runs_with or "") for node in nodes)


def test_in_a_classic_swarm_consul_says_which_managers_answer() -> None:
    world = classic_cluster(workers=1)
    converge_classic(world)
    one, other = world.machines["server11"], world.machines["server13"]
    one.files.texts[paths.ENGINE_RESTART_PENDING] = PendingAction("restart", 1e9).dump()
    assert plan_lines(restart.diff(one.spec, restart.observe(one.spec, one.host))) == TAKE
    other.system_engine.remove_container("swarm-manager")
    plan = restart.diff(one.spec, restart.observe(one.spec, one.host))
    assert "Swarm manager 10.10.0.13:4000 does not answer" in plan.waits_for


@pytest.mark.parametrize(
    ("version", "missed"),
    [pytest.param(CLASSIC_ENGINE, True, id="classic"), pytest.param("26.1.5", False, id="native")],
)
def test_only_in_a_classic_swarm_a_store_is_missed(version: str, missed: bool) -> None:
    world = World()
    machine = world.machine(make_spec(servers=1, join="[]"), "10.10.0.11")
    machine.program.installed_version = version
    converge_classic(world)
    machine.files.texts[paths.CLUSTER_STORE_MISSED] = ""
    assert restart.observe(machine.spec, machine.host).store_missed == missed

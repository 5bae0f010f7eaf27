"""Clusters in memory, with Engines of 20.10: whatever dies, all are in the one classic Swarm."""

from __future__ import annotations

import itertools
import json
from collections.abc import Callable
from dataclasses import replace

import pytest

from nodeagent.agent.classic import classic_swarm
from nodeagent.agent.converge.changes import Change, ReloadUnit
from nodeagent.agent.converge.cycle import apply_change
from nodeagent.agent.steps import dns
from nodeagent.core import paths
from nodeagent.machine.protocols import Host
from nodeagent.spec import daemon_json
from tests.unit.branches import Apply, killed_at_each_change
from tests.unit.clusters.classic import (
    CLASSIC_ENGINE,
    MAX_ROUNDS,
    assert_one_classic_swarm,
    classic_cluster,
    converge_classic,
    engine_may_use_store,
    manager_infos,
    ready_classic_cluster,
)
from tests.unit.clusters.native import cluster, converge_after_a_kill, cycle
from tests.unit.fakes import Machine, World, make_spec


def test_a_fresh_cluster_becomes_one_classic_swarm() -> None:
    world = classic_cluster()
    converge_classic(world)
    assert_one_classic_swarm(world)
    tags = {
        machine.name: machine.consul.registered["nodeagent:swarm-manager"].tags
        for machine in world.machines.values()
        if machine.spec.is_server
    }
    roles = {name: (info.role,) for name, info in manager_infos(world).items()}
    assert tags == roles


def test_the_engines_end_with_the_options_and_the_port_of_a_classic_swarm() -> None:
    world = ready_classic_cluster(workers=1)
    for machine in world.machines.values():
        assert json.loads(machine.engine.runs_with or "") == {
            "dns": [dns.ADDRESS],
            "log-driver": "json-file",
            "log-opts": {"max-size": "10m", "max-file": "10", "compress": "true"},
            "live-restore": True,
            "tlsverify": True,
            "tlscacert": "/etc/nodeagent/engine-tls/ca.pem",
            "tlscert": "/etc/nodeagent/engine-tls/node.pem",
            "tlskey": "/etc/nodeagent/engine-tls/node.pem",
            "cluster-store": "consul://127.0.0.1:8500",
            "cluster-advertise": f"{machine.address}:2376",
        }
        port = machine.systemd.port
        assert port.address == f"{machine.address}:2376"
        assert not port.is_plain


def test_an_engine_is_restarted_once_and_gets_its_store_by_a_reload() -> None:
    """A worker has its certificate only when there is a quorum, and restarts with all of it."""
    world = classic_cluster()
    store_changes: list[tuple[str, str]] = []  # the machine, and by which kind of change

    def record_store_changes(machine: Machine) -> Callable[[Change, Host], None]:
        def apply(change: Change, host: Host) -> None:
            before = machine.engine.store
            apply_change(change, host)
            if machine.engine.store != before:
                store_changes.append((machine.name, type(change).__name__))
                assert engine_may_use_store(machine), "it would be refused, and not ask again"

        return apply

    for _ in range(MAX_ROUNDS):
        for machine in world.machines.values():
            cycle(machine, record_store_changes(machine))
    assert_one_classic_swarm(world)
    assert sorted(store_changes) == [
        *((f"server1{number}", ReloadUnit.__name__) for number in (1, 2, 3)),
        *((f"worker2{number}", "RestartUnit") for number in (1, 2)),
    ]
    assert [machine.systemd.restarts for machine in world.machines.values()] == [1] * 5


@pytest.mark.parametrize("name", ["server11", "worker21"])
@pytest.mark.parametrize("death", ["agent", "power"])
@pytest.mark.full
def test_killed_after_every_change_the_next_run_goes_on(name: str, death: str) -> None:
    def scenario(apply: Apply) -> None:
        world = classic_cluster(workers=1)
        converge_after_a_kill(world, world.machines[name], apply, death, MAX_ROUNDS)
        converge_classic(world)
        assert_one_classic_swarm(world)

    changes = killed_at_each_change(scenario)
    assert changes > 40, "the run has become so short that this test says nothing"


def test_all_nodes_lose_power_and_come_back() -> None:
    world = ready_classic_cluster()
    for machine in world.machines.values():
        machine.lose_power()
    assert not manager_infos(world)
    for machine in world.machines.values():
        machine.boot()
    # Those that came first have waited for a quorum in vain, and started without their store.
    without_store = [
        name
        for name, machine in world.machines.items()
        if machine.files.exists(paths.CLUSTER_STORE_MISSED)
    ]
    assert without_store == ["server11"]
    restarts = {name: machine.systemd.restarts for name, machine in world.machines.items()}
    converge_classic(world)
    assert_one_classic_swarm(world)
    restarted = [
        machine.name
        for machine in world.machines.values()
        if machine.systemd.restarts > restarts[machine.name]
    ]
    assert restarted == without_store, "only their containers need another start for their networks"
    for machine in world.machines.values():
        assert not machine.files.exists(paths.CLUSTER_STORE_MISSED)


def primary_of(world: World) -> Machine:
    """Return the machine whose Swarm manager is the primary."""
    [name] = [name for name, info in manager_infos(world).items() if info.role == "primary"]
    return world.machines[name]


def test_the_primarys_machine_dies_and_another_leads() -> None:
    world = ready_classic_cluster()
    first = primary_of(world)
    first.lose_power()
    other_machines = [machine for machine in world.machines.values() if machine is not first]
    converge_classic(world, *other_machines)
    roles = {name: info.role for name, info in manager_infos(world).items()}
    assert sorted(roles.values()) == ["primary", "replica"]
    for name, role in roles.items():
        registered = world.machines[name].consul.registered["nodeagent:swarm-manager"]
        assert registered.tags == (role,), "clients find the new one"
    first.boot()
    converge_classic(world)
    assert_one_classic_swarm(world)


def test_a_manager_that_died_finds_its_old_lock_in_its_way_and_gets_rid_of_it() -> None:
    world = ready_classic_cluster()
    machine = primary_of(world)
    lock = world.kv[classic_swarm.LEADER_KEY].session
    machine.system_engine.restart_container(classic_swarm.MANAGER_CONTAINER)
    assert manager_infos(world)[machine.name].role == "replica"
    assert world.kv[classic_swarm.LEADER_KEY].session == lock, "which nobody else can take"
    cycle(machine)
    assert world.kv[classic_swarm.LEADER_KEY].session == lock, (
        "not at once: it may be new in its role"
    )
    converge_classic(world)
    assert world.kv[classic_swarm.LEADER_KEY].session not in ("", lock)
    assert_one_classic_swarm(world)


def test_options_that_change_restart_one_engine_at_a_time_and_no_manager_is_missed() -> None:
    world = ready_classic_cluster(workers=1)
    for machine in world.machines.values():
        role = "server" if machine.spec.is_server else "worker"
        machine.spec = make_spec(role, engine="{log: {max_size: 20m}}")
    restarted: list[str] = []

    def apply(change: Change, host: Host) -> None:
        restarts = {name: machine.systemd.restarts for name, machine in world.machines.items()}
        apply_change(change, host)
        for name, machine in world.machines.items():
            if machine.systemd.restarts > restarts[name]:
                restarted.append(name)
                locks = [entry for key, entry in world.kv.items() if key.endswith("engine-restart")]
                assert {entry.value for entry in locks} == {name}
        assert len(manager_infos(world)) == 3

    for _ in range(MAX_ROUNDS):
        for machine in world.machines.values():
            cycle(machine, apply)
    assert sorted(restarted) == sorted(world.machines), "each exactly once"
    converge_classic(world)
    assert_one_classic_swarm(world)


@pytest.mark.parametrize(
    ("version", "has_consul"),
    [
        pytest.param("26.1.5", True, id="past-the-end-of-the-store"),
        pytest.param("20.10.24+dfsg1", False, id="a-build-without-consul"),
    ],
)
def test_an_engine_upgraded_beyond_classic_swarm_starts_all_the_same(
    version: str, has_consul: bool
) -> None:
    world = ready_classic_cluster(workers=1)
    for machine in world.machines.values():
        machine.program.installed_version = version
        machine.program.is_with_consul = has_consul
        machine.systemd.restart(paths.ENGINE_UNIT)  # as the package does
        assert machine.engine_is_up
        for _ in range(3):
            result = cycle(machine)
        assert result.message.startswith(
            "blocked at swarm: this node's Engine is running, but cannot join a classic Swarm: "
        )
        assert machine.engine_is_up
        options = json.loads(machine.engine.runs_with or "")
        assert not options.keys() & {
            *daemon_json.CLUSTER_STORE_OPTIONS,
            "tlsverify",
            "live-restore",
        }
        assert machine.systemd.port is None, "a port without TLS is no port"


def test_a_classic_cluster_becomes_a_native_one_when_all_its_specs_say_so() -> None:
    world = ready_classic_cluster(workers=1)
    for machine in world.machines.values():
        machine.spec = replace(machine.spec, swarm=replace(machine.spec.swarm, mode="native"))
        assert "consul kv delete nodeagent/demo/worker/swarm-mode" in cycle(machine).message
    del world.kv["nodeagent/demo/worker/swarm-mode"]
    converge_classic(world)
    [swarm] = world.swarms.values()
    assert len(swarm.managers | swarm.workers) == len(world.machines)
    for machine in world.machines.values():
        assert machine.systemd.port is None
        assert not {"swarm-join", "swarm-manager"} & machine.system_engine.containers.keys()


def test_a_worker_follows_servers_that_are_native() -> None:
    world = cluster(workers=1)
    late = world.machines["worker21"]
    late.program.installed_version = CLASSIC_ENGINE
    for _ in range(MAX_ROUNDS):
        cycles = [cycle(machine) for machine in world.machines.values()]
    assert all(result.is_ready for result in cycles), [result.message for result in cycles]
    assert late.files.read(paths.SWARM_MODE) == "native\n"
    assert late.systemd.port is None


@pytest.mark.parametrize("count", [1, 2])
def test_a_late_node_finds_its_way_though_others_are_away(count: int) -> None:
    world = ready_classic_cluster(workers=0)
    for name in itertools.islice(world.machines, 0, count - 1):
        world.machines[name].lose_power()
    late = world.machine(make_spec("worker"), "10.10.0.29")
    late.program.installed_version = CLASSIC_ENGINE
    converge_classic(world, *(machine for machine in world.machines.values() if not machine.is_off))
    assert any(f"{late.address}:2376" in info.nodes for info in manager_infos(world).values())

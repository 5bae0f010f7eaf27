"""Whoever asks, no task starts away from its data, and no quorum is lost."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import pytest

from nodeagent.agent import leave as agent_leave
from nodeagent.agent import status
from nodeagent.agent.converge.changes import Change, Reboot, RestartUnit
from nodeagent.agent.converge.cluster_changes import ChangeSwarmNode
from nodeagent.agent.converge.cycle import run_cycle
from nodeagent.agent.converge.plan import Step, change
from nodeagent.agent.steps.disruption import guarded, own_objection
from nodeagent.core import paths
from nodeagent.machine.model import Op
from nodeagent.machine.protocols import Host
from nodeagent.shared.records.kv_keys import keys_of
from nodeagent.shared.records.update_records import FORCED_SUFFIX
from nodeagent.shared.records.volume_records import location_constraint, location_label
from tests.unit.agent.features.updates import test_updates as updates
from tests.unit.clusters.native import converge, cycle, ready_cluster, run_until_idle
from tests.unit.clusters.shop import START_FIRST, Shop, template
from tests.unit.fakes import World, make_spec

KEYS = keys_of("demo")
MOUNTS = {"Mounts": [{"Type": "bind", "Source": "/srv/db"}]}
WITH_DATA = template(container=MOUNTS)


def create_db(world: World, node: str) -> None:
    [swarm] = [swarm for swarm in world.swarms.values() if swarm.managers]
    swarm.orchestrator.create("db", [world.machines[node].engine.node_id], TaskTemplate=WITH_DATA)
    cycle(world.machines["server11"])


def pin_db(world: World, node: str) -> None:
    engine = world.machines["server11"].engine
    [db] = [service for service in engine.swarm_services() if service.name == "db"]
    pinned = template(container=MOUNTS, Placement={"Constraints": [f"node.hostname=={node}"]})
    engine.swarm_update_service(db, {**db.spec, "TaskTemplate": pinned})


def test_a_drain_stops_before_its_first_change_until_the_service_is_pinned() -> None:
    shop = Shop()
    shop.create("web", "worker21", UpdateConfig=START_FIRST)
    create_db(shop.world, "worker21")
    answer = shop.drain("worker21")
    assert (answer.state, [each.service for each in answer.local_data]) == ("stopped", ["db"])
    assert shop.swarm.node_labels["worker21"] == {location_label("/srv/db"): "true"}  # no cordon
    assert not shop.orchestrator.updates
    pin_db(shop.world, "worker21")
    assert shop.drain("worker21").state == "done"
    assert "it is drained" in cycle(shop["worker21"]).message
    shop.undrain("worker21")
    shop.rounds(3)
    assert shop.task_nodes("db") == ["worker21"]
    assert "drained" not in cycle(shop["worker21"]).message


def test_a_forced_drain_goes_on() -> None:
    shop = Shop()
    create_db(shop.world, "worker21")
    drainer = shop.drainer("worker21")
    drainer.request_drain("asked", 300, is_forced=True)
    run_until_idle(shop.world)  # with the guard, unlike the rounds of `shop`
    assert shop.swarm.drained == {"worker21"}


def test_a_drain_stops_if_the_service_loses_its_constraint_meanwhile() -> None:
    shop = Shop()
    shop.create("web", "worker21", UpdateConfig=START_FIRST)
    create_db(shop.world, "worker21")
    pin_db(shop.world, "worker21")
    drainer = shop.drainer("worker21")
    request = drainer.request_drain("asked", 300, is_forced=False)
    shop.until(lambda: shop.swarm.paused)
    shop.update("db", {**shop.spec("db"), "TaskTemplate": WITH_DATA})
    assert drainer.wait_for_drain(request, lambda _: None).state == "stopped"
    assert shop.task_nodes("db") == ["worker21"]


def test_shared_storage_that_only_the_worker_knows_of_holds_no_drain_up() -> None:
    shop = Shop()
    create_db(shop.world, "worker21")
    shop["worker21"].files.texts[paths.MOUNT_TABLE] = "filer:/srv /srv nfs4 rw 0 0\n"
    shop.round()
    assert shop.drain("worker21").state == "done"


@pytest.mark.parametrize("how", ["asking", "without-quorum", "without-agent"])
@pytest.mark.parametrize("node", ["worker21", "server12"])
def test_a_node_with_data_leaves_only_by_force(node: str, how: str) -> None:
    shop = Shop()
    create_db(shop.world, node)
    machine = shop[node]
    machine.systemd.start(paths.AGENT_UNIT)
    if how == "without-agent":
        machine.systemd.stop(paths.AGENT_UNIT)

    def leave(*, is_forced: bool) -> str:
        step = agent_leave.leave_step(
            without_quorum=how == "without-quorum", is_forced=is_forced, attempt=f"1{is_forced:d}"
        )
        for _ in range(8):
            result = run_cycle(machine.spec, machine.host, [step], lambda _: None)
            cycle(shop["server11"])
            shop.orchestrator.tick(list(shop["server11"].engine.swarm_nodes()))
        return result.message

    assert f"{location_constraint('/srv/db')} --replicas-max-per-node=1 db" in leave(
        is_forced=False
    )
    assert shop.task_nodes("db") == [node]
    assert leave(is_forced=True) == "ready"


@pytest.mark.parametrize("node", ["worker21", "server12"])
def test_an_engine_is_restarted_only_once_its_service_is_pinned(node: str) -> None:
    world = ready_cluster()
    create_db(world, node)
    machine = world.machines[node]
    restarts = machine.systemd.restarts
    machine.spec = make_spec(machine.spec.role, engine="{log: {max_size: 20m}}")
    run_until_idle(world)
    waiting = cycle(machine).worst_result
    assert (waiting.name, waiting.code) == ("restart", "local-data")
    assert machine.systemd.restarts == restarts
    assert not any(entry.session for entry in world.kv.values()), "others can have the lock"
    pin_db(world, node)
    assert "drain" in set(availabilities(world, node))
    assert machine.systemd.restarts == restarts + 1


def availabilities(world: World, node: str) -> Iterator[str]:
    """Let the agents and the Swarm work; yield the node's availability, which ends as `active`."""
    [swarm] = [swarm for swarm in world.swarms.values() if swarm.managers]
    for _ in range(15):
        for machine in world.machines.values():
            cycle(machine)
        nodes = world.machines["server11"].engine.swarm_nodes()
        swarm.orchestrator.tick(list(nodes))
        [availability] = [each.availability for each in nodes if each.name == node]
        yield availability
    assert availability == "active"


def test_the_drain_for_a_restart_ends_although_the_engine_refuses_its_options() -> None:
    world = ready_cluster()
    create_db(world, "worker21")
    pin_db(world, "worker21")
    worker = world.machines["worker21"]
    worker.systemd.fatal_options = {"20m": "failed to start daemon"}
    worker.spec = make_spec("worker", engine="{log: {max_size: 20m}}")
    assert "drain" in set(availabilities(world, "worker21"))
    assert cycle(worker).is_blocked


def test_a_command_with_the_lock_holds_up_consuls_restarts_and_updates_of_other_nodes() -> None:
    world = updates.updated_cluster()
    first, second = world.machines["server11"], world.machines["server12"]
    session = first.consul.create_session("lock", 1800)
    first.consul.transact(Op("lock", KEYS.restart_lock, "server12 push ann", session=session))
    updates.make_due(world, updates.ENGINE)
    for server in (first, second):
        server.spec = replace(server.spec, join=(*server.spec.join, "provider=aws"))
    for _ in updates.rounds(world):
        assert not updates.slot(world).node
    assert "waits for the maintenance lock: server12 is out of service" in cycle(first).message
    assert "maintenance" not in cycle(second).message
    first.consul.destroy_session(session)
    updates.run_until_updated(world)
    assert "maintenance" not in cycle(first).message
    assert not world.kv[KEYS.restart_lock].session


def test_a_server_gives_no_slot_if_the_lock_was_taken_since_it_has_looked() -> None:
    world = updates.updated_cluster()
    updates.make_due(world, updates.ENGINE)
    consul = world.machines["server12"].consul

    def take_the_lock_first(planned: Change, host: Host) -> None:
        if str(planned).endswith("the update slot"):
            session = consul.create_session("lock", 1800)
            consul.transact(Op("lock", KEYS.restart_lock, "server12 push ann", session=session))
        planned.apply(host)

    run_until_idle(world, run=lambda machine: cycle(machine, take_the_lock_first))
    assert (bool(world.kv[KEYS.restart_lock].session), updates.slot(world).node) == (True, "")


def test_a_slot_ends_when_updates_are_turned_off() -> None:
    world = updates.updated_cluster()
    updates.make_due(world, updates.ENGINE)
    next(_ for _ in updates.rounds(world) if updates.slot(world).node)
    for machine in world.machines.values():
        machine.spec = make_spec(machine.spec.role)
    run_until_idle(world)
    assert not updates.slot(world).node


def test_consul_is_restarted_only_once_the_third_server_is_back() -> None:
    world = ready_cluster()
    server, third = world.machines["server11"], world.machines["server13"]
    third.lose_power()
    server.spec = replace(server.spec, join=(*server.spec.join, "provider=aws"))
    run_until_idle(world, run=lambda machine: None if machine is third else cycle(machine))
    result = cycle(server)
    assert result.is_ready, "so it still manages the members"
    assert "the restart of Consul is postponed: Consul server server13 does not" in result.message
    third.boot()
    converge(world)
    assert "postponed" not in cycle(server).message


def test_a_consul_that_serves_nobody_is_restarted_although_a_server_is_down(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = ready_cluster()
    server = world.machines["server11"]
    world.machines["server13"].lose_power()
    assert own_objection(server.spec, server.host, "restart-consul") is not None
    monkeypatch.setattr(server.consul, "knows_token", lambda: None)  # as in legacy ACL mode
    assert own_objection(server.spec, server.host, "restart-consul") is None


def test_a_new_join_is_written_without_a_restart_of_consul() -> None:
    server = ready_cluster().machines["server11"]
    invocation = server.systemd.unit(paths.CONSUL_UNIT).invocation
    server.spec = replace(server.spec, join=(*server.spec.join, "10.10.0.14"))
    assert cycle(server).is_ready
    assert "10.10.0.14" in server.files.texts[paths.CONSUL_CONFIG]
    assert server.systemd.unit(paths.CONSUL_UNIT).invocation == invocation


def test_updates_pass_over_a_node_with_data_until_they_are_forced() -> None:
    world = updates.updated_cluster()
    create_db(world, "worker21")
    updates.make_due(world, updates.ENGINE)
    worker = world.machines["worker21"]
    for _ in updates.rounds(world):
        assert "worker21" not in updates.drained(world)
    assert [each.name for each in world.machines.values() if not each.updater.installed] == [
        "worker21"
    ]
    result = cycle(worker)
    assert "its updates are postponed: db has data on worker21" in result.message
    steps = {each.name: each.as_json() for each in result.results}
    text = status.render({}, {"state": "ready", "ready_s": None, "steps": steps}, {})
    assert 'nodeagent_postponed{step="updates",reason="local-data"} 1' in text
    worker.files.write(paths.UPDATE_REQUESTED, f"1{FORCED_SUFFIX}", 0o600)
    [swarm] = [swarm for swarm in world.swarms.values() if swarm.managers]
    for _ in updates.rounds(world):
        swarm.orchestrator.tick(list(world.machines["server11"].engine.swarm_nodes()))
    assert worker.updater.installed


def test_a_node_that_gets_data_before_its_drain_gives_the_update_slot_back() -> None:
    world = updates.updated_cluster()
    updates.make_due(world, updates.ENGINE)
    assert any(updates.slot(world).node == "worker21" for _ in updates.rounds(world))
    create_db(world, "worker21")
    for _ in updates.rounds(world):
        assert "worker21" not in updates.drained(world)
    assert world.machines["worker22"].updater.installed


@pytest.mark.parametrize("kind", ["restart", "reboot", "drain"])
def test_a_new_step_is_held_back_without_asking_itself(kind: str) -> None:
    world = ready_cluster()
    create_db(world, "server12")
    server = world.machines["server12"]
    changes: dict[str, Change] = {
        "restart": RestartUnit(paths.ENGINE_UNIT, "for a new feature"),
        "reboot": Reboot(paths.REBOOT_REQUESTED, "for a new feature"),
        "drain": ChangeSwarmNode(server.engine.node_id, "drain it", availability="drain"),
    }
    plan = change(changes[kind])
    step = guarded(Step("new", (), lambda _spec, _host: None, lambda _spec, _state: plan))
    [result] = run_cycle(server.spec, server.host, [step], lambda _: None).results
    assert (result.state, result.code, result.changes) == ("waiting", "local-data", 0)


def test_a_drain_does_not_start_a_second_task_of_a_service_with_data() -> None:
    shop = Shop()
    shop.create("db", "worker21", UpdateConfig=START_FIRST, TaskTemplate=WITH_DATA)
    warning = "two tasks of service db can write to mount /srv/db in an update"
    assert warning in cycle(shop["server11"]).message
    assert shop.drain("worker21", is_forced=True).state == "done"
    assert not shop.orchestrator.updates

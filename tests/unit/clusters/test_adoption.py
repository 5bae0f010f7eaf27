"""A Swarm that its owner has made becomes the cluster's, and none of its Engines notices."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from nodeagent.agent.converge.cycle import Cycle
from nodeagent.agent.features.drain.request import DrainClient
from nodeagent.agent.operations import adopt as operations_adopt
from nodeagent.agent.operations import reset
from nodeagent.agent.steps import dns
from nodeagent.core import paths
from nodeagent.core.errors import RefusedError
from nodeagent.machine.model import Op
from nodeagent.shared.maintenance_lock import MaintenanceLock
from nodeagent.shared.records.kv_keys import keys_of
from nodeagent.shared.records.swarm_records import Adoption
from nodeagent.spec.address import interface_with_address
from tests.unit.branches import Apply, killed_at_each_change
from tests.unit.clusters.native import cluster, converge, converge_after_a_kill, cycle
from tests.unit.fakes import Machine, World
from tests.unit.variants import full


def by_hand() -> World:
    """Return three managers and a worker, on which the agent has yet to make its first round."""
    world = cluster()
    first, *others = world.machines.values()
    for machine in world.machines.values():
        machine.systemd.start(paths.ENGINE_UNIT)
    first.engine.swarm_init(first.address, {})
    worker_token, manager_token = first.engine.swarm_tokens()
    for machine in others:
        token = manager_token if machine.spec.is_server else worker_token
        machine.engine.swarm_join(machine.address, f"{first.address}:2377", token)
    for machine in world.machines.values():
        adopt(machine)
    return world


def adopt(machine: Machine) -> None:
    machine.files.write(
        paths.ADOPTED, operations_adopt.adoption_record(machine.spec, machine.host).dump(), 0o600
    )


def owners(world: World) -> object:
    """Return all that an adoption must not change."""
    machines = []
    for machine in world.machines.values():
        files = [machine.files.read(path) for path in (paths.DAEMON_JSON, dns.RESOLV_CONF)]
        started = machine.systemd.unit(paths.ENGINE_UNIT).invocation
        machines.append((files, started, machine.engine.node_id, machine.host.network.rules()))
    first = world.machines["server11"].engine
    return machines, first.swarm_nodes(), first.swarm_tokens(), list(world.swarms)


@pytest.mark.parametrize("name", [full("server11"), "worker21"])
def test_whenever_an_agent_is_killed_the_swarm_stays_as_it_is(name: str) -> None:
    def scenario(apply: Apply) -> None:
        world = by_hand()
        before = owners(world)
        converge_after_a_kill(world, world.machines[name], apply, "agent")
        converge(world)
        assert owners(world) == before

    assert killed_at_each_change(scenario) > 8


def test_an_adopted_swarm_is_recorded_again_when_consul_has_lost_its_data() -> None:
    world = by_hand()
    converge(world)
    before = owners(world)
    world.kv.clear()
    assert "a server to record" in cycle(world.machines["worker21"]).message
    converge(world)
    assert owners(world) == before


@pytest.mark.parametrize("record", ["", "{", '{"node_id": 1}'])
def test_a_damaged_record_restarts_nothing(record: str) -> None:
    world = by_hand()
    converge(world)
    before = owners(world)
    world.machines["worker21"].files.write(paths.ADOPTED, record, 0o600)
    converge(world)
    assert owners(world) == before


def test_a_node_that_advertises_another_address_does_not_leave() -> None:
    world = by_hand()
    worker = world.machines["worker21"]
    worker.engine.advertised_address = "198.51.100.21"
    converge(world)
    assert worker.engine.joins == 1


def test_what_an_old_entry_had_is_not_given_to_the_adopted_one() -> None:
    world = by_hand()
    first, worker = world.machines["server11"], world.machines["worker21"]
    first.engine.swarm_update_node(
        worker.engine.node_id, availability="drain", labels={"old": "yes"}
    )
    worker.engine.swarm_leave()
    worker.engine.swarm_join(worker.address, "10.10.0.11:2377", first.engine.swarm_tokens()[0])
    worker.files.remove(paths.ADOPTED)
    adopt(worker)
    converge(world)
    converge(world)
    [entry] = [node for node in first.engine.swarm_nodes() if node.name == "worker21"]
    assert (entry.availability, entry.labels) == ("active", {})


def switch(world: World, name: str, *, is_as_found: bool) -> list[str]:
    """Return the node's availability whenever its steps were run."""
    machine = world.machines[name]
    seen = []

    def let_others_work() -> None:
        for each in world.machines.values():
            cycle(each)

    def run_steps() -> Cycle:
        seen.append(next(iter(world.swarms.values())).availability(name))
        converge(world)
        return cycle(machine)

    machine.clock.on_wait = let_others_work
    drainer = DrainClient(machine.spec, machine.host, name)
    operations_adopt.switch_options(drainer, run_steps, lambda _: None, is_as_found=is_as_found)
    return seen


@pytest.mark.parametrize("name", ["server12", "worker21"])
def test_an_adopted_nodes_options_come_and_go_while_it_is_drained(name: str) -> None:
    world = by_hand()
    converge(world)
    machine = world.machines[name]
    messages = {result.name: result.message for result in cycle(machine).results}
    assert messages["engine"].endswith("as found; later: dns, log-driver, log-opts")
    nodes = world.machines["server11"].engine.swarm_nodes()
    assert switch(world, name, is_as_found=False) == ["drain"]
    assert dns.ADDRESS in (machine.engine.runs_with or "")
    assert switch(world, name, is_as_found=False) == ["active"], "there is nothing left to do"
    assert switch(world, name, is_as_found=True) == ["drain"]
    assert machine.engine.runs_with is None
    assert not machine.systemd.unit(paths.METADATA_BLOCK_UNIT).is_active
    assert world.machines["server11"].engine.swarm_nodes() == nodes


def test_a_node_is_drained_for_its_options_only_while_it_holds_the_lock() -> None:
    world = by_hand()
    converge(world)
    worker, consul = world.machines["worker21"], world.machines["server11"].host.consul
    keys = keys_of("demo")
    session = consul.create_session("reboot", 1800)
    consul.transact(Op("lock", keys.restart_lock, "server13 reboot ann", session=session))
    holders_while_drained = set()

    def let_others_work() -> None:
        if keys.drain_request("worker21") in world.kv:
            holders_while_drained.update(MaintenanceLock.among(keys, world.kv).holders)
        consul.destroy_session(session)
        for each in world.machines.values():
            cycle(each)

    def run_steps() -> Cycle:
        converge(world)
        return cycle(worker)

    worker.clock.on_wait = let_others_work
    drainer = DrainClient(worker.spec, worker.host, "worker21")
    operations_adopt.switch_options(drainer, run_steps, print, is_as_found=False)
    assert [holder.node for holder in holders_while_drained] == ["worker21"]
    assert MaintenanceLock.among(keys, world.kv).holders == []


def test_a_narrow_network_is_among_the_options_of_the_one_restart() -> None:
    world = by_hand()
    worker = world.machines["worker21"]
    card = interface_with_address(worker.address, worker.host.network.interfaces())
    worker.files.write(Path("/sys/class/net", card, "mtu"), "1450\n", None)
    before = owners(world)
    converge(world)
    converge(world)
    assert owners(world) == before
    switch(world, "server12", is_as_found=False)
    assert "1450" in (world.machines["server12"].engine.runs_with or "")


@pytest.mark.parametrize("name", ["server13", "worker21"])
def test_a_node_that_is_reset_stays_in_the_swarm_and_is_forgotten(name: str) -> None:
    world = by_hand()
    converge(world)
    first, machine = world.machines["server11"], world.machines[name]
    nodes = first.engine.swarm_nodes()
    assert "--force" not in reset.losses(machine.host).values()
    assert reset.engine_cleanup_changes(machine.host) == []
    operations_adopt.release(machine.spec, machine.host)
    machine.systemd.stop(paths.CONSUL_UNIT)
    for _ in range(3):
        cycle(first)
    assert first.engine.swarm_nodes() == nodes
    assert not [key for key in world.kv if name in key]


def test_a_machine_that_cannot_be_that_node_is_refused() -> None:
    world = by_hand()
    worker = world.machines["worker21"]
    with pytest.raises(RefusedError, match="`role: worker`"):
        operations_adopt.adoption_record(replace(worker.spec, role="server"), worker.host)
    worker.engine.swarm_leave()
    with pytest.raises(RefusedError, match="is not in a Swarm"):
        operations_adopt.adoption_record(worker.spec, worker.host)
    assert Adoption.read(cluster().machines["worker21"].files) is None

"""Clusters in memory with a classic Swarm, and rounds of their nodes until all are ready."""

from __future__ import annotations

from nodeagent.agent.classic import port
from nodeagent.core import paths
from nodeagent.machine.model import ManagerInfo
from tests.unit.clusters.native import cluster, cycle
from tests.unit.fakes import Machine, World, made_once

#: An Engine that can be in a classic Swarm: Debian 11 has it.
CLASSIC_ENGINE = "20.10.5+dfsg1"

#: More than a native Swarm takes: after Consul come the workers' tokens and certificates, then the
#: Engines' cluster store, then classic Swarm's containers.
MAX_ROUNDS = 20


def classic_cluster(workers: int = 2) -> World:
    """Return new machines as `cluster` does, with Engines that can be in a classic Swarm."""
    world = cluster(workers)
    for machine in world.machines.values():
        machine.program.installed_version = CLASSIC_ENGINE
    return world


@made_once
def ready_classic_cluster(workers: int = 2) -> World:
    """Return the machines of `classic_cluster` when all of them are ready."""
    world = classic_cluster(workers)
    converge_classic(world)
    return world


def converge_classic(world: World, *machines: Machine) -> None:
    """Run rounds of these machines, or of all, every 10 s until every one of them is ready."""
    nodes = machines or tuple(world.machines.values())
    for _ in range(MAX_ROUNDS):
        cycles = [cycle(machine) for machine in nodes]
        if all(result.is_ready for result in cycles):
            return
        for machine in nodes:
            machine.clock.t += 10
    raise AssertionError([result.message for result in cycles])


def manager_infos(world: World) -> dict[str, ManagerInfo]:
    """Return what each server's Swarm manager says of itself, by the server's name."""
    infos = {}
    for machine in world.machines.values():
        if machine.spec.is_server:
            info = machine.manager.info(machine.address)
            if info is not None:
                infos[machine.name] = info
    return infos


def engine_may_use_store(machine: Machine) -> bool:
    """Whether Consul accepts the token that the Engine has read at its start."""
    engine_port = machine.systemd.port
    token = port.read_engine_token(machine.host)
    return (
        engine_port is not None
        and token is not None
        and token.reveal() == engine_port.token
        and machine.consul.may_write(token, "key:docker/network/v1.0/")
    )


def assert_one_classic_swarm(world: World) -> None:
    """Fail unless all machines are in one classic Swarm, and none in a native one.

    One manager is the primary, for all of them, and each of them calls every Engine healthy. The
    Engines know one another.
    """
    engines = {f"{machine.address}:2376" for machine in world.machines.values()}
    servers = [machine for machine in world.machines.values() if machine.spec.is_server]
    for machine in world.machines.values():
        assert machine.engine.neighbours == set(world.machines)
    infos = manager_infos(world)
    assert set(infos) == {server.name for server in servers}
    assert sorted(info.role for info in infos.values()) == ["primary", "replica", "replica"]
    [primary] = {info.primary for info in infos.values()}
    assert primary in {f"{server.address}:4000" for server in servers}
    for info in infos.values():
        assert dict(info.nodes) == dict.fromkeys(engines, "Healthy")
    for machine in world.machines.values():
        assert machine.engine.store == {
            "cluster-store": "consul://127.0.0.1:8500",
            "cluster-advertise": f"{machine.address}:2376",
        }
        assert engine_may_use_store(machine)
        assert machine.files.read(paths.SWARM_MODE) == "classic\n"
    assert not world.swarms, "nor is anybody in a native one"

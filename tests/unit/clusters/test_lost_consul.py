"""The only server's Consul has lost its database, on clusters in memory; the Swarm is still there.

Three servers that lose it together go on in the same way; one alone gets it from the others.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from nodeagent.core import paths
from tests.unit.clusters.native import converge, cycle
from tests.unit.fakes import Machine, World, make_spec

TOKEN_CACHE_S = 40  # longer than a worker's Consul caches that a token was unknown


def small_cluster(servers: int, workers: int = 1) -> World:
    """Return ready machines whose Swarm has a service of its owner's."""
    world = World()
    join = [f"10.10.0.{11 + number}" for number in range(servers)]
    about: dict[str, Any] = {"servers": servers, "join": f"[{', '.join(join)}]"}
    for address in join:
        world.machine(make_spec(**about), address)
    for number in range(workers):
        world.machine(make_spec("worker", **about), f"10.10.0.{21 + number}")
    converge(world)
    [swarm] = world.swarms.values()
    swarm.services = 1
    return world


def lose_consuls_data(world: World) -> list[Machine]:
    """Remove all that Consul has, on every server, and start it again; return the workers."""
    servers = [machine for machine in world.machines.values() if machine.spec.is_server]
    for server in servers:
        server.systemd.stop(paths.CONSUL_UNIT)
        server.files.remove_tree(paths.CONSUL_DATA)
    world.forget_consuls_data()
    for _ in range(6):
        for server in servers:
            cycle(server)
    return [machine for machine in world.machines.values() if not machine.spec.is_server]


def test_a_demoted_server_has_not_lost_a_token() -> None:
    *others, demoted = small_cluster(servers=3, workers=0).machines.values()
    [entry] = [node for node in demoted.engine.swarm_nodes() if node.address == demoted.address]
    demoted.engine.swarm_demote_self(entry.id)
    demoted.consul.deregister("nodeagent:swarm-manager")  # or the others would promote it
    assert ["Consul has lost" in cycle(server).message for server in others] == [False, False]


@pytest.mark.parametrize("servers", [1, 3])
def test_the_command_that_the_servers_name_brings_workers_back(servers: int) -> None:
    world = small_cluster(servers, workers=2)
    before = world.copy().swarms
    workers = lose_consuls_data(world)
    way_back = ""
    for server in world.machines.values():
        if not server.spec.is_server:
            continue
        message = cycle(server).message
        assert message.startswith("ready: manager in Swarm ")
        workers_named, _, way_back = message.partition("; restore its snapshot, or ")
        assert workers_named.endswith("these workers' tokens: worker21, worker22")
    assert way_back.endswith("on each of them: rm /var/lib/nodeagent/node-token.json")
    for worker in workers:
        worker.clock.t += TOKEN_CACHE_S
        worker.files.remove(Path(way_back.rpartition(" ")[2]))
    converge(world)
    for machine in world.machines.values():
        assert "Consul has lost" not in cycle(machine).message
    [(id_, swarm)] = world.swarms.items()
    assert (swarm.managers, swarm.workers) == (before[id_].managers, before[id_].workers)
    assert swarm.services == 1


def test_a_node_that_is_only_in_the_swarm_is_not_missed_in_consul() -> None:
    """Its owner may have machines in it that are no nodes of this cluster."""
    world = small_cluster(1)
    [swarm] = world.swarms.values()
    swarm.workers.add("somebody")
    assert "Consul has lost" not in cycle(world.machines["server11"]).message

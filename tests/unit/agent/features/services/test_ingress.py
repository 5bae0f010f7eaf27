"""What the Swarm publishes on every node, from a manager to the other nodes' Consul."""

from __future__ import annotations

import json
from dataclasses import replace
from functools import partial

import pytest

from nodeagent.agent.converge.cycle import Cycle
from nodeagent.agent.features.services.ingress import (
    INTERVAL_S,
    MIN_NODES_INTERVAL_S,
    IngressPublisher,
    dump,
    parse_ingress_list,
)
from nodeagent.agent.features.services.registration import GRACE_S
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.machine.docker.containers import PublishedPort, RunningContainer, ingress_service
from nodeagent.machine.model import INGRESS_ID_PREFIX, JsonObject, Op
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.records import drain_records
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.update_records import UpdateSlot
from tests.unit.agent.features.services.test_registration import (
    FakeContainers,
    make,
)
from tests.unit.clusters.native import ready_cluster
from tests.unit.fakes import Machine, World

ID = f"{INGRESS_ID_PREFIX}shop_web:80"

#: An entry of `GET /services` of Docker 26.1, without what nobody reads.
ENTRY: JsonObject = {
    "ID": "x4k1",
    "Spec": {
        "Name": "shop_web",
        "Labels": {"SERVICE_TEAM": "shop", "com.docker.stack.namespace": "shop"},
        "TaskTemplate": {
            "ContainerSpec": {
                "Image": "nginx:1.27@sha256:4f5a",
                "Env": ["SERVICE_TAGS=blue", "SERVICE_PASSWORD=secret"],
            }
        },
    },
    "Endpoint": {
        "Ports": [
            {"Protocol": "tcp", "TargetPort": 80, "PublishedPort": 8080, "PublishMode": "ingress"},
            {"Protocol": "tcp", "TargetPort": 81, "PublishedPort": 8081, "PublishMode": "host"},
        ]
    },
}


def web() -> RunningContainer:
    service = ingress_service(SwarmService(ENTRY))
    assert service is not None
    return service


@pytest.fixture
def world() -> World:
    """A cluster whose Swarm publishes a service on every node."""
    world = ready_cluster(workers=2)
    [swarm] = [swarm for swarm in world.swarms.values() if swarm.managers]
    swarm.published = (web(),)
    return world


def publisher(machine: Machine) -> IngressPublisher:
    made = IngressPublisher(machine.host, FakeContainers())
    made.after_round(machine.spec, Cycle(()))
    return made


def published(world: World) -> str:
    entry = world.kv.get(KvKeys("nodeagent/demo/").ingress_services)
    return entry.value if entry else ""


def endpoints(machine: Machine) -> dict[str, str]:
    return {
        id_: f"{definition['Address']}:{definition['Port']}"
        for id_, definition in machine.consul.containers.items()
    }


def test_only_ports_that_every_node_passes_on_count() -> None:
    assert web().ports == (PublishedPort(80, "tcp", "", 8080),)
    only_host = {**ENTRY, "Endpoint": {"Ports": ENTRY["Endpoint"]["Ports"][1:]}}
    assert ingress_service(SwarmService(only_host)) is None
    assert ingress_service(SwarmService({**ENTRY, "Endpoint": {}})) is None


def test_the_record_is_read_as_it_was_written_and_has_no_secrets() -> None:
    text = dump([web()])
    assert "secret" not in text
    [service] = parse_ingress_list(text)
    assert service == replace(
        web(),
        id="",
        variables=(("SERVICE_TAGS", "blue"),),
        labels=(("SERVICE_TEAM", "shop"),),
    )
    for wrong in ("x", "[1]", "{}x", '[{"name": 1}]'):
        with pytest.raises(HostError, match="Swarm's services"):
            parse_ingress_list(wrong)


def test_each_node_that_answers_is_there_once(world: World) -> None:
    publisher(world.machines["server12"]).publish_services()
    for name in ("server11", "worker21", "worker22"):
        machine = world.machines[name]
        if name != "worker22":  # to which the Swarm does not pass it on
            machine.network.open_endpoints.add(f"{machine.address}:8080")
        registrar = make(machine)
        registrar.set_containers(())
        for _ in range(2):
            registrar.reconcile()
            machine.clock.t += GRACE_S
    assert endpoints(world.machines["server11"]) == {ID: "10.10.0.11:8080"}
    assert endpoints(world.machines["worker21"]) == {ID: "10.10.0.21:8080"}
    assert endpoints(world.machines["worker22"]) == {}
    [definition] = world.machines["worker21"].consul.containers.values()
    assert (definition["Name"], definition["Tags"]) == ("shop-web", ["blue"])
    assert definition["Meta"]["team"] == "shop"


def test_a_service_that_is_gone_leaves_the_list(world: World) -> None:
    worker = world.machines["worker21"]
    worker.network.open_endpoints.add(f"{worker.address}:8080")
    manager = publisher(world.machines["server11"])
    manager.publish_services()
    registrar = make(worker)
    registrar.set_containers(())
    registrar.reconcile()
    assert endpoints(worker)
    for swarm in world.swarms.values():
        swarm.published = ()
    manager.publish_services()
    registrar.request_resync()
    registrar.reconcile()
    assert endpoints(worker) == {}


def test_nothing_is_written_without_need(world: World) -> None:
    for name in ("server11", "server12"):
        publisher(world.machines[name]).publish_services()
    index = world.kv[KvKeys("nodeagent/demo/").ingress_services].index
    publisher(world.machines["server13"]).publish_services()
    assert world.kv[KvKeys("nodeagent/demo/").ingress_services].index == index
    assert json.loads(published(world))[0]["name"] == "shop_web"


def test_a_cluster_without_ingress_ports_gets_no_record() -> None:
    world = ready_cluster()
    publisher(world.machines["server11"]).publish_services()
    assert published(world) == ""


def test_workers_and_nodes_with_services_off_write_nothing(world: World) -> None:
    worker = world.machines["worker21"]
    publisher(worker).publish_services()
    server = world.machines["server11"]
    off = IngressPublisher(server.host, FakeContainers())
    off.publish_services()
    off.after_round(replace(server.spec, services="off"), Cycle(()))
    off.publish_services()
    assert published(world) == ""


def test_an_older_view_of_the_swarm_does_not_win(world: World) -> None:
    """Another manager writes while this one waits for its Engine."""
    slow = world.machines["server11"]
    fast = publisher(world.machines["server12"])
    ask = slow.engine.swarm_ingress_services

    def ask_slowly() -> tuple[RunningContainer, ...]:
        seen = ask()
        for swarm in world.swarms.values():
            swarm.published = (replace(web(), name="newer"),)
        fast.publish_services()
        return seen

    slow.engine.swarm_ingress_services = ask_slowly
    publisher(slow).publish_services()
    assert json.loads(published(world))[0]["name"] == "newer"


KEYS = KvKeys("nodeagent/demo/")


def drain(world: World, availability: str = "drain") -> tuple[Machine, str]:
    """Do so to a worker; return a manager, and that worker's name."""
    server = next(machine for machine in world.machines.values() if machine.spec.is_server)
    worker = next(node for node in server.host.engine.swarm_nodes() if node.role == "worker")
    server.host.engine.swarm_update_node(worker.id, availability=availability)
    return server, worker.name


def recorded_drains(server: Machine) -> drain_records.DrainedNodes:
    drain_records.publish(server.host, KEYS)
    entry = server.host.consul.get(KEYS.drained_nodes).get(KEYS.drained_nodes)
    return drain_records.parse(entry.value if entry else "")


def test_a_drained_node_is_recorded_with_the_time_at_which_it_was_first_seen(world: World) -> None:
    server, name = drain(world)
    record = {name: ("drain", server.host.clock.now())}
    assert recorded_drains(server) == record
    server.host.clock.wait(5)
    assert recorded_drains(server) == record
    drain(world, "active")
    assert recorded_drains(server) == {}


@pytest.mark.parametrize("reason", ["updated", "leaves"])
def test_a_node_that_the_servers_have_drained_is_not_recorded(world: World, reason: str) -> None:
    server, name = drain(world)
    update_slot = UpdateSlot(node=name, phase="drain", availability="active").dump()
    operations = {
        "updated": Op("set", KEYS.update_slot, update_slot),
        "leaves": Op("set", KEYS.leaving(name)),
    }
    server.host.consul.transact(operations[reason])
    assert recorded_drains(server) == {}


def test_an_engine_that_is_stopped_is_not_asked(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its socket would start it."""
    server, _ = drain(world)
    asked: list[str] = []

    def ask(call: str) -> tuple[()]:
        asked.append(call)
        return ()

    for call in ("swarm_ingress_services", "swarm_nodes"):
        monkeypatch.setattr(server.host.engine, call, partial(ask, call))
    made = publisher(server)
    assert made.reconcile() == INTERVAL_S
    made.on_swarm_event()
    assert made.reconcile() == MIN_NODES_INTERVAL_S, "the nodes are not asked again at once"
    assert asked == ["swarm_ingress_services", "swarm_nodes", "swarm_ingress_services"]
    server.host.systemd.stop(paths.ENGINE_UNIT)
    made.on_swarm_event()
    made.reconcile()
    assert len(asked) == 3

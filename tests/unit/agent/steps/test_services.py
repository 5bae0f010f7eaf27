"""Consul's catalogue says what is true of this node: facts in, plan out."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import replace

import pytest

from nodeagent.agent.steps import services
from nodeagent.agent.steps.services import ServicesState, desired_services
from nodeagent.core import paths
from nodeagent.machine.model import EngineInfo, ManagerInfo, Service, SwarmInfo
from nodeagent.spec.spec import NodeSpec
from tests.unit.expect import plan_lines
from tests.unit.fakes import World, make_spec

SERVER, WORKER = make_spec("server"), make_spec("worker")
ENGINE = EngineInfo(
    "26.1.5", {"log-driver": "json-file"}, SwarmInfo("active", "node-1", True, "swarm-1")
)


def registered(spec: NodeSpec, engine: EngineInfo = ENGINE) -> dict[str, Service]:
    return {service.id: service for service in desired_services(spec, "10.10.0.11", engine)}


RIGHT = ServicesState("10.10.0.11", ENGINE, registered(SERVER))
OLD = EngineInfo("20.10.5", {"log-driver": "json-file"}, SwarmInfo())
PRIMARY = ManagerInfo("primary", "10.10.0.11:4000", {})
REPLICA = ManagerInfo("replica", "10.10.0.12:4000", {})


def classic(manager: ManagerInfo | None, spec: NodeSpec = SERVER) -> ServicesState:
    """A node of a classic Swarm, registered as it was when its manager said this."""
    services = {
        service.id: service for service in desired_services(spec, "10.10.0.11", OLD, manager)
    }
    return ServicesState("10.10.0.11", OLD, services, is_classic=True, manager=manager)


MANAGER = "do register service swarm-manager in Consul"
NODE = "do register service nodeagent in Consul"
DOCKER = "do register service docker-engine in Consul"


@pytest.mark.parametrize(
    ("spec", "state", "plan"),
    [
        pytest.param(
            SERVER, RIGHT, ["done registered: swarm-manager, nodeagent, docker-engine"],
            id="server-registered",
        ),
        pytest.param(
            WORKER, replace(RIGHT, registered=registered(WORKER)),
            ["done registered: nodeagent, docker-engine"], id="worker-registered",
        ),
        pytest.param(
            SERVER, replace(RIGHT, registered={}), [MANAGER, NODE, DOCKER], id="server-first-boot"
        ),
        pytest.param(
            WORKER, replace(RIGHT, registered={}), [NODE, DOCKER], id="worker-first-boot"
        ),
        pytest.param(
            SERVER, replace(RIGHT, engine=replace(ENGINE, version="27.0.1")), [DOCKER],
            id="engine-upgraded",
        ),
        pytest.param(
            SERVER,
            replace(RIGHT, engine=replace(ENGINE, swarm=replace(ENGINE.swarm, node_id="node-2"))),
            [MANAGER, NODE], id="joined-afresh-with-another-node-id",
        ),
        pytest.param(
            SERVER, replace(RIGHT, address="10.10.0.99"), [MANAGER], id="address-changed"
        ),
        pytest.param(
            SERVER, replace(RIGHT, token_digest="1a2b3c4d"), [MANAGER, NODE, DOCKER],
            id="another-token",
        ),
        pytest.param(
            WORKER, RIGHT, [NODE, "do deregister service nodeagent:swarm-manager from Consul"],
            id="a-server-became-a-worker",
        ),
        pytest.param(
            SERVER,
            replace(RIGHT, registered={**RIGHT.registered, "nodeagent:old": Service(
                "old", 0, (), {})}),
            ["do deregister service nodeagent:old from Consul"], id="left-by-an-earlier-version",
        ),
        pytest.param(
            SERVER, replace(RIGHT, engine=None), ["wait docker.service to answer on its socket"],
            id="engine-silent",
        ),
        pytest.param(
            SERVER, classic(PRIMARY), ["done registered: swarm-manager, nodeagent, docker-engine"],
            id="primary-of-a-classic-swarm",
        ),
        pytest.param(
            SERVER, replace(classic(PRIMARY), manager=REPLICA), [MANAGER], id="it-leads-no-more"
        ),
        pytest.param(
            SERVER, replace(classic(REPLICA), manager=PRIMARY), [MANAGER], id="it-leads-now"
        ),
        pytest.param(
            SERVER, replace(classic(REPLICA), manager=replace(REPLICA, primary="10.10.0.13:4000")),
            ["done registered: swarm-manager, nodeagent, docker-engine"], id="another-one-leads",
        ),
        pytest.param(
            SERVER, replace(classic(PRIMARY), manager=None), ["wait the Swarm manager to answer"],
            id="its-role-is-not-known-now",
        ),
        pytest.param(
            WORKER, classic(None, WORKER), ["done registered: nodeagent, docker-engine"],
            id="worker-of-a-classic-swarm",
        ),
        pytest.param(
            SERVER, replace(RIGHT, engine=OLD, is_classic=True, manager=REPLICA),
            [MANAGER, NODE, DOCKER], id="a-native-swarm-became-a-classic-one",
        ),
    ],
)  # fmt: skip
def test_each_state_of_the_nodes_services_has_its_plan(
    spec: NodeSpec, state: ServicesState, plan: list[str]
) -> None:
    assert plan_lines(services.diff(spec, state)) == plan


def test_every_service_has_a_check_that_can_fail() -> None:
    for spec, manager in ((SERVER, None), (WORKER, None), (SERVER, PRIMARY)):
        for service in desired_services(spec, "10.10.0.11", ENGINE, manager):
            assert bool(service.tcp) != bool(service.ttl_s), service


@pytest.mark.parametrize(
    ("registered", "port", "tags"),
    [
        pytest.param(registered(SERVER), 2377, (), id="native"),
        pytest.param(classic(PRIMARY).registered, 4000, ("primary",), id="classic-primary"),
        pytest.param(classic(REPLICA).registered, 4000, ("replica",), id="classic-replica"),
    ],
)
def test_the_manager_is_checked_where_it_listens(
    registered: Mapping[str, Service], port: int, tags: tuple[str, ...]
) -> None:
    manager = registered["nodeagent:swarm-manager"]
    assert (manager.port, manager.tcp, manager.tags) == (port, f"10.10.0.11:{port}", tags)


def test_the_loop_updates_the_ttl_checks_of_what_has_no_port() -> None:
    by_ttl = {
        service.name for service in desired_services(SERVER, "10.10.0.11", ENGINE) if service.ttl_s
    }
    assert by_ttl == set(services.TTL_CHECKED_SERVICES)


def test_the_catalogue_has_only_a_short_digest_of_a_token() -> None:
    """Another token is another text, and 32 of its bits lead to none."""
    machine = World().machine(make_spec("worker"), "10.10.0.21")
    digests = set()
    for token in ("5e1f9a3c-0000-4000-8000-000000000001", "5e1f9a3c-0000-4000-8000-000000000002"):
        machine.files.write(paths.CONSUL_TOKENS, json.dumps({"serial": 0, "token": token}), 0o600)
        digests.add(services.node_token_digest(machine.files))
    assert len(digests) == 2
    assert all(re.fullmatch("[0-9a-f]{8}", digest) for digest in digests)
    assert not any(digest in token for digest in digests)

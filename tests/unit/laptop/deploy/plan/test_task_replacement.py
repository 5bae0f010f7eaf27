"""The settings with which new tasks take over: their first checks, and the order of an update."""

from __future__ import annotations

from dataclasses import replace

import pytest

from nodeagent.machine.docker.data_on_node import ImageContents
from nodeagent.machine.swarm.nodes import NodeDescription
from nodeagent.shared.service_state import stable_s
from tests.unit.laptop.deploy.simulated_swarm import SimulatedSwarm

SECOND = 10**9
CHECK = "healthcheck: {test: 'true'}"


def web(tag, *keys, image="server"):
    return f"services: {{web: {{{', '.join([f'image: {image}:{tag}', *keys])}}}}}"


def service(swarm):
    return swarm.listing.by_name["shop_web"]


def first_checks(swarm):
    check = service(swarm).template.health_check
    return check.start_period_s, check.start_interval_s


@pytest.mark.parametrize(
    ("in_file", "in_image", "expected"),
    [
        ("{test: 'true'}", {}, (90, 1)),
        ("{test: 'true', interval: 10s, retries: 5}", {}, (50, 1)),
        ("{test: 'true', interval: 1s}", {}, (0, 0)),
        ("{test: 'true', start_period: 7s}", {}, (7, 1)),
        ("{test: 'true', start_interval: 4s}", {}, (90, 4)),
        ("{}", {"Test": ["CMD", "true"], "Interval": 5 * SECOND}, (15, 1)),
        ("{test: 'true'}", {"Test": ["CMD", "true"], "StartPeriod": 600 * SECOND}, (690, 1)),
        ("{disable: true}", {"Test": ["CMD", "true"]}, (0, 0)),
        ("{}", {"Test": ["NONE"]}, (0, 0)),
        ("{}", {}, (0, 0)),
    ],
)
def test_a_new_task_is_checked_each_second_for_as_long_as_compose_would_wait(
    in_file, in_image, expected
):
    swarm = SimulatedSwarm()
    swarm.contents["server:1"] = ImageContents(health_check=in_image)
    swarm.deploy(web(1, f"healthcheck: {in_file}"))
    assert first_checks(swarm) == expected
    assert swarm.deploy(web(1, f"healthcheck: {in_file}")) == []


def test_a_database_is_not_killed_while_it_creates_its_files():
    swarm = SimulatedSwarm()
    swarm.contents["server:1"] = ImageContents(volumes=("/data",))
    swarm.deploy(web(1, "healthcheck: {test: 'true', interval: 5s}", "volumes: ['db:/data']"))
    assert first_checks(swarm) == (300, 1)


def test_a_running_service_gets_the_checks_only_when_it_restarts_anyway():
    swarm = SimulatedSwarm()
    swarm.deploy(web(0, CHECK))
    swarm.put_with_dockers_client(web(1, CHECK))
    runs = len(swarm.runs)
    swarm.deploy(web(1, CHECK))
    swarm.deploy(web(1, CHECK, "deploy: {labels: [a=b]}"))
    assert (len(swarm.runs), first_checks(swarm)) == (runs, (0, 0))
    swarm.deploy(web(1, CHECK, "environment: [A=b]"))
    assert first_checks(swarm) == (90, 1)


def test_a_setting_that_the_file_adds_or_removes_is_a_change():
    swarm, own = SimulatedSwarm(), "healthcheck: {test: 'true', start_period: 7s}"
    for check, expected in ((CHECK, 90), (own, 7), (CHECK, 90)):
        swarm.deploy(web(1, check))
        assert first_checks(swarm) == (expected, 1)


@pytest.mark.parametrize(
    ("keys", "in_image", "expected_s"),
    [
        ([CHECK], {}, 5),
        ([], {"Test": ["CMD", "true"], "Interval": SECOND}, 5),
        ([], {}, 10),
        (["healthcheck: {disable: true}"], {"Test": ["CMD", "true"]}, 10),
        ([CHECK, "deploy: {update_config: {monitor: 40s}}"], {}, 40),
        ([CHECK, "deploy: {update_config: {monitor: 1s}}"], {}, 5),
    ],
)
def test_the_time_until_a_service_is_up(keys, in_image, expected_s):
    swarm = SimulatedSwarm()
    swarm.contents["server:1"] = ImageContents(health_check=in_image)
    swarm.deploy(web(1, *keys))
    assert stable_s(service(swarm)) == expected_s


HOST_PORT = "ports: [{published: 80, target: 80, mode: host}]"
CONCURRENT = "labels: [nodeagent.concurrent=true]"
STOP_FIRST = "deploy: {update_config: {order: stop-first}}"


@pytest.mark.parametrize(
    ("keys", "order", "outage"),
    [
        ([CHECK], "start-first", ""),
        ([CHECK, "ports: ['80:80']", "restart: on-failure"], "start-first", ""),
        ([CHECK, "volumes: ['files:/files:ro', '/var/run/docker.sock:/s']"], "start-first", ""),
        ([CHECK, "volumes: ['files:/files']", CONCURRENT], "start-first", ""),
        ([CHECK, "deploy: {update_config: {delay: 1s}}"], "start-first", ""),
        ([], "start-first", "a health check would avoid"),
        ([CHECK, "volumes: ['files:/files']"], "stop-first", "it writes to /files"),
        ([CHECK, "volumes: ['/var/log/shop:/log']"], "stop-first", "it writes to /log"),
        ([CHECK, HOST_PORT], "stop-first", "a port of its node"),
        ([CHECK, "network_mode: host"], "stop-first", "a port of its node"),
        ([CHECK, STOP_FIRST], "stop-first", "`order: stop-first`"),
        ([CHECK, "deploy: {placement: {max_replicas_per_node: 1}}"], "stop-first", "no node has"),
    ],
)
def test_a_server_starts_first_or_the_plan_says_why_not(keys, order, outage):
    swarm = SimulatedSwarm()
    swarm.deploy(web(1, *keys))
    [change] = swarm.plan(web(2, *keys)).services
    assert change.service.update_order == order
    assert outage in change.outage
    assert bool(outage) == bool(change.outage)
    swarm.deploy(web(2, *keys))
    assert swarm.deploy(web(2, *keys)) == []


def test_a_worker_stops_first_and_has_no_clients_to_warn_of():
    swarm = SimulatedSwarm()
    swarm.deploy(web(1, CHECK, image="worker"))
    [change] = swarm.plan(web(2, CHECK, image="worker")).services
    assert (change.service.update_order, change.outage) == ("stop-first", "")


def test_a_service_on_a_silent_node_stops_first():
    swarm = SimulatedSwarm()
    swarm.digests = {"server:1": "sha256:1"}
    swarm.deploy(web(1, CHECK))
    swarm.silent.add("alder")
    [change] = swarm.plan(web(1, CHECK, "environment: [A=b]")).services
    assert change.service.update_order == "stop-first"
    assert "could not be asked" in change.outage


@pytest.mark.parametrize("key", [STOP_FIRST, "volumes: ['files:/files']"])
def test_a_server_stops_first_again_when_its_file_needs_that(key):
    swarm = SimulatedSwarm()
    for text in (web(1), web(2), web(2, "deploy: {replicas: 2}"), web(2)):
        swarm.deploy(text)
    assert service(swarm).update_order == "start-first"
    swarm.deploy(web(2, key))
    assert service(swarm).update_order == "stop-first"


def test_servers_do_not_count_on_the_same_free_memory():
    swarm = SimulatedSwarm()
    description = NodeDescription({"Resources": {"MemoryBytes": 350 << 20}})
    swarm.nodes["alder"] = replace(swarm.nodes["alder"], description=description)
    each = "{image: 'server:TAG', mem_reservation: 100m}"
    text = f"services: {{a: {each}, b: {each}}}"
    swarm.deploy(text.replace("TAG", "1"))
    plan = swarm.plan(text.replace("TAG", "2"))
    assert [it.service.update_order for it in plan.services] == ["start-first", "stop-first"]

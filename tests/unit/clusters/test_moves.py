"""A drain updates a service only to avoid a gap, and no command of its owner ends worse for it."""

from __future__ import annotations

import copy
import json
from typing import Any

import pytest

from nodeagent.agent.converge.changes import Change
from nodeagent.agent.converge.cycle import apply_change
from nodeagent.agent.features import room
from nodeagent.agent.features.drain import service_updates
from nodeagent.agent.features.drain.service_updates import MOVE_LABEL
from nodeagent.machine.protocols import Host
from nodeagent.shared.records import drain_records
from nodeagent.shared.records.kv_keys import KvKeys
from tests.unit.branches import Apply, killed_at_each_change
from tests.unit.clusters.shop import START_FIRST, Shop, template
from tests.unit.simulation.orchestrator import endpoint_settings
from tests.unit.variants import full

KEYS = KvKeys("nodeagent/demo/")
ROLLS_BACK = {**START_FIRST, "FailureAction": "rollback"}


def shop_with_web(*nodes: str, apply: Apply | None = None, **fields: Any) -> Shop:
    shop = Shop(apply)
    shop.create("web", *nodes or ["worker21"], **{"UpdateConfig": START_FIRST, **fields})
    return shop


def edit(shop: Shop, **fields: Any) -> dict[str, Any]:
    """Update `web` as the CLI does, which keeps `ForceUpdate`; return what the owner wrote."""
    spec = copy.deepcopy(shop.spec("web"))
    spec["TaskTemplate"] |= fields.pop("TaskTemplate", {})
    shop.update("web", spec | fields)
    return shop.written("web")


def deploy(shop: Shop, image: str, **container: Any) -> dict[str, Any]:
    written = edit(shop, TaskTemplate=template(image, container=container))
    shop.rounds(4)
    return written


def roll_back(shop: Shop) -> dict[str, Any]:
    assert not shop.orchestrator.roll_back("web", list(shop.nodes.values()))
    shop.rounds(5)
    return shop.written("web")


def move(shop: Shop) -> None:
    [node] = shop.task_nodes("web")
    assert shop.drain(node).state == "done"
    shop.undrain(node)


def begin_drain(shop: Shop, *, is_forced: bool = False) -> drain_records.DrainRequest:
    updates = shop.orchestrator.updates["web"]
    request = shop.drainer("worker21").request_drain(drain_records.MANUAL, 300, is_forced=is_forced)
    shop.until(lambda: shop.orchestrator.updates["web"] > updates)
    return request


def ports(number: int, mode: str = "ingress") -> dict[str, Any]:
    port = {"Protocol": "tcp", "TargetPort": 80, "PublishedPort": number, "PublishMode": mode}
    return {"Ports": [port]}


def has_its_ports(shop: Shop) -> bool:
    endpoints = [task.endpoint for task in shop.orchestrator.wanted("web")]
    return endpoints == [endpoint_settings(shop.spec("web"))]


@pytest.mark.parametrize(
    ("fields", "is_moved"),
    [
        pytest.param({}, False, id="its-owner-has-said-nothing"),
        pytest.param({"UpdateConfig": {"Order": "stop-first"}}, False, id="stop-first"),
        pytest.param({"UpdateConfig": START_FIRST}, True, id="start-first"),
        pytest.param(
            {
                "UpdateConfig": START_FIRST,
                "TaskTemplate": template(RestartPolicy={"Condition": "none"}),
            },
            False,
            id="a-job",
        ),
    ],
)
def test_a_task_runs_twice_only_if_its_owner_has_allowed_it(
    fields: dict[str, Any], is_moved: bool
) -> None:
    shop = Shop()
    shop.create("web", "worker21", **fields)
    before = shop.written("web")
    assert shop.drain("worker21").state == "done"
    shop.rounds(3)
    assert shop.nodes["worker21"].availability == "drain"
    assert shop.task_nodes("web") not in ([], ["worker21"])
    extremes = (shop.orchestrator.fewest["web"], shop.orchestrator.most["web"])
    assert extremes == ((1, 2) if is_moved else (0, 1))
    assert shop.orchestrator.updates["web"] == is_moved
    assert shop.written("web") == before


def test_a_service_that_also_runs_elsewhere_is_not_updated() -> None:
    shop = shop_with_web("worker21", "worker21", "worker22")
    assert shop.drain("worker21").state == "done"
    shop.rounds(3)
    assert len(shop.task_nodes("web")) == 3
    assert not shop.orchestrator.updates


def test_a_second_drain_waits_for_the_tasks_of_the_first() -> None:
    shop = shop_with_web("worker21", "worker22")
    shop.orchestrator.hanging.add("web")
    assert shop.drain("worker21").state == "done"
    assert shop.drain("worker22", within_s=10).state == "stopped"
    assert shop.task_nodes("web") == ["worker22"]


@pytest.mark.parametrize(
    ("fault", "action"),
    [
        full("", "pause"),
        full("hanging", "pause"),
        full("failing", "pause"),
        ("failing", "rollback"),
    ],
)
def test_whenever_the_server_is_killed_no_task_is_missing(fault: str, action: str) -> None:
    def scenario(apply: Apply) -> None:
        config = {**START_FIRST, "FailureAction": action}
        shop = shop_with_web("worker21", "worker21", apply=apply, UpdateConfig=config)
        first, second = shop.written("web"), edit(shop, Labels={"team": "red"})
        if fault:
            getattr(shop.orchestrator, fault).add("web")
        assert shop.drain("worker21", within_s=12).state == ("stopped" if fault else "done")
        shop.undrain("worker21")
        shop.rounds(2)
        assert shop.orchestrator.fewest["web"] == len(shop.orchestrator.wanted("web")) == 2
        assert shop.task_nodes("web").count("worker21") == (2 if fault else 0)
        assert shop.written("web") == second
        assert (shop.nodes["worker21"].availability, shop.nodes["worker21"].labels) == (
            "active",
            {},
        )
        assert roll_back(shop) == first

    assert killed_at_each_change(scenario) > 7


@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ("failing", "web cannot move: its new task fails (on a server: docker service ps"),
        ("hanging", "web cannot move: its new task is not running after 20 s"),
    ],
)
def test_a_drain_stops_and_says_why_unless_it_is_forced(fault: str, message: str) -> None:
    shop = shop_with_web()
    getattr(shop.orchestrator, fault).add("web")
    assert shop.drain("worker21", within_s=20).message.startswith(message)
    shop.rounds(3)  # nobody cancels the request
    assert (shop.nodes["worker21"].availability, shop.nodes["worker21"].labels) == ("active", {})
    assert shop.drain("worker21", within_s=20, is_forced=True).state == "done"
    assert shop.nodes["worker21"].availability == "drain"
    getattr(shop.orchestrator, fault).clear()
    shop.rounds(4)
    assert len(shop.task_nodes("web")) == len(shop.orchestrator.wanted("web")) == 1


def test_a_slow_task_is_not_started_again_when_time_is_up_for_a_forced_drain() -> None:
    shop = shop_with_web()
    shop.orchestrator.hanging.add("web")
    shop.drain("worker21", within_s=5, is_forced=True)
    assert shop.orchestrator.tasks[1].is_wanted


def test_a_new_task_that_runs_at_the_second_try_replaces_the_old_one() -> None:
    shop = shop_with_web()
    shop.orchestrator.failing.add("web")
    request = begin_drain(shop)
    nodes = list(shop.nodes.values())
    shop.orchestrator.tick(nodes)
    assert shop.orchestrator.services["web"].is_paused
    shop.orchestrator.failing.clear()
    for _ in range(2):
        shop.orchestrator.tick(nodes)
    assert shop.drainer("worker21").wait_for_drain(request, lambda _: None).state == "done"
    shop.rounds(3)
    assert (len(shop.orchestrator.wanted("web")), shop.orchestrator.fewest["web"]) == (1, 1)


@pytest.mark.parametrize(("is_constraint", "updates"), [(True, 0), (False, 2)])
def test_a_service_that_suits_no_other_node_does_not_hold_a_drain_up(
    is_constraint: bool, updates: int
) -> None:
    def make_and_let_the_swarm_act(change: Change, host: Host) -> None:
        apply_change(change, host)
        for _ in range(2):
            shop.orchestrator.tick(list(shop.nodes.values()))

    shop = Shop(make_and_let_the_swarm_act)
    only_there = shop.only_on("worker21", is_constraint=is_constraint)
    shop.create("web", "worker21", TaskTemplate=only_there, UpdateConfig=START_FIRST)
    answer = shop.drain("worker21")
    assert answer.message == (
        "worker21 is drained; web was not moved first: no other node suits it"
    )
    shop.undrain("worker21")
    shop.until(lambda: shop.task_nodes("web") == ["worker21"])
    assert shop.orchestrator.updates["web"] == updates


def test_a_service_with_a_task_that_finds_no_node_is_not_updated() -> None:
    shop = shop_with_web("worker21", "worker22")
    for name in ("server11", "server12", "server13", "worker21"):
        shop["server11"].engine.swarm_update_node(shop.nodes[name].id, availability="pause")
    shop["server11"].engine.swarm_update_node(shop.nodes["worker22"].id, availability="drain")
    shop.rounds(3)
    assert shop.drain("worker21").message.endswith("no other node suits it")
    assert not shop.orchestrator.updates


def test_a_deployment_that_the_swarm_has_paused_is_not_resumed() -> None:
    shop = shop_with_web()
    shop.orchestrator.failing.add("web:bad")
    deploy(shop, "web:bad")
    assert shop.drain("worker21").message == "web cannot move: its deployment has not ended"
    assert shop.orchestrator.updates["web"] == 1


# -- the owner's commands during and after a move


def test_new_ports_reach_a_task_that_has_moved() -> None:
    shop = shop_with_web(EndpointSpec=ports(8080))
    move(shop)
    edit(shop, EndpointSpec=ports(9090))
    shop.rounds(4)
    assert has_its_ports(shop)


def test_a_bad_update_during_a_move_is_rolled_back_by_the_swarm() -> None:
    shop = shop_with_web(*["worker21"] * 6, UpdateConfig=ROLLS_BACK)
    good = shop.written("web")
    shop.orchestrator.failing.add("web:bad")
    begin_drain(shop)
    edit(shop, TaskTemplate=template("web:bad"))
    shop.rounds(30)
    assert (shop.written("web"), len(shop.task_nodes("web"))) == (good, 6)
    assert shop.orchestrator.updates["web"] == 2, "the move, and the owner's"
    assert shop.nodes["worker21"].availability == "drain"


def test_a_bad_update_between_two_replicas_of_a_move_stops_the_drain() -> None:
    shop = shop_with_web("worker21", "worker21", UpdateConfig={**START_FIRST, "Parallelism": 1})
    shop.orchestrator.failing.add("web:bad")
    begin_drain(shop)
    edit(shop, TaskTemplate=template("web:bad"))
    shop.rounds(8)
    assert shop.nodes["worker21"].availability == "active"
    assert shop.task_nodes("web").count("worker21") == 2


def test_what_the_owner_changes_during_a_move_stays_and_the_drain_waits_for_the_task() -> None:
    shop = shop_with_web()
    before = shop.written("web")
    shop.orchestrator.hanging.add("web")
    request = begin_drain(shop)
    labelled = edit(shop, Labels={"team": "red"})
    shop.rounds(4)
    assert shop.messages["drain"] == "waiting for the new tasks of web"
    shop.orchestrator.hanging.clear()
    assert shop.drainer("worker21").wait_for_drain(request, lambda _: None).state == "done"
    assert (shop.written("web"), len(shop.task_nodes("web"))) == (labelled, 1)
    assert roll_back(shop) == before


def test_a_rollback_after_any_number_of_moves_brings_the_version_before() -> None:
    def scenario(apply: Apply) -> None:
        shop = shop_with_web(apply=apply)
        second, third = shop.written("web"), deploy(shop, "web:3")
        for _ in range(2):
            move(shop)
        services = shop.orchestrator.services.values()
        recorded = service_updates.collect(
            services, (), KEYS, shop["server11"].host.consul.get(KEYS.moves)
        )
        assert room.hash_reference("web:2") in room.hash_service_images(recorded), (
            "its image is kept"
        )
        assert roll_back(shop) == second
        assert roll_back(shop) == third, "as Docker's own, a second one undoes the first"
        assert not [key for key in shop.world.kv if key.startswith(KEYS.moves)]

    assert killed_at_each_change(scenario, every=3) > 16


def test_a_rollback_during_a_move_brings_the_version_before() -> None:
    shop = shop_with_web()
    second = edit(shop, Labels={"team": "red"})
    edit(shop, Labels={"team": "blue"})
    begin_drain(shop)
    assert roll_back(shop) == second


def test_a_version_from_before_the_last_deployment_does_not_come_back() -> None:
    shop = shop_with_web()
    third = deploy(shop, "web:3")
    move(shop)
    deploy(shop, "web:3")  # `docker stack deploy` of the same file
    assert roll_back(shop) == third


def test_an_update_that_the_swarm_refuses_is_tried_once_and_holds_no_drain_up() -> None:
    shop = shop_with_web()
    shop.create("zoo", "worker22", UpdateConfig=START_FIRST)
    deploy(shop, "web:2", Secrets=[{"SecretName": "old"}])
    deploy(shop, "web:2", Secrets=[{"SecretName": "new"}])
    shop.orchestrator.removed_secrets.add("old")
    move(shop)
    roll_back(shop)
    assert shop.messages["drain"] == "the Swarm refuses to update web: secret not found: old"
    updates = shop.orchestrator.updates["web"]
    shop.rounds(3)
    assert shop.orchestrator.updates["web"] == updates
    [node] = shop.task_nodes("zoo")
    assert shop.drain(node).state == "done"
    assert shop.orchestrator.fewest["zoo"] == 1


def test_tasks_are_not_listed_at_rest(monkeypatch: pytest.MonkeyPatch) -> None:
    shop = shop_with_web()
    move(shop)
    shop.round(drain_records.MAX_MOVE_TIMEOUT_S)
    monkeypatch.setattr(type(shop["server11"].engine), "swarm_service_tasks", lambda _: 1 / 0)
    shop.round()
    assert shop.messages["drain"] == "this node is not moving any tasks"


# -- what release 0.2.0 has left


def begin_move_of_0_2(shop: Shop, previous: dict[str, Any] | None = None) -> dict[str, Any]:
    """Write what 0.2.0 wrote to move `web` off worker21; return the spec that it wrote next."""
    owners = copy.deepcopy(shop.spec("web"))
    constraint = f"node.id != {shop.nodes['worker21'].id}"
    since = shop["server11"].clock.now()
    label = {"phase": "moving", "since": since, "constraints": [constraint], "previous": previous}
    edit(
        shop,
        Labels={MOVE_LABEL: json.dumps(label)},
        TaskTemplate={"Placement": {"Constraints": [constraint]}},
        UpdateConfig=START_FIRST,
    )
    return {**owners, "Labels": {MOVE_LABEL: json.dumps({"phase": "ending", "previous": previous})}}


def moved_by_0_2(shop: Shop, previous: dict[str, Any] | None = None) -> None:
    ending = begin_move_of_0_2(shop, previous)
    for _ in range(3):
        shop.orchestrator.tick(list(shop.nodes.values()))
    shop.update("web", ending)
    shop.update("web", {**ending, "Labels": {}})


@pytest.mark.parametrize("is_over", [False, True])
def test_after_a_move_of_0_2_the_service_is_the_owners_and_can_be_rolled_back(
    is_over: bool,
) -> None:
    shop = Shop()
    shop.create("web", "worker21")
    before = shop.written("web")
    previous = {**before, "TaskTemplate": template("web:1", ForceUpdate=0)}
    (moved_by_0_2 if is_over else begin_move_of_0_2)(shop, previous)
    shop.orchestrator.tick(list(shop.nodes.values()))
    shop.rounds(5)
    assert (shop.written("web"), shop.orchestrator.fewest["web"]) == (before, 1)
    assert shop.orchestrator.starts["web"] == 1
    assert roll_back(shop) == previous

"""Nodes are drained and get their availability back; test_moves.py has what happens to services."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from nodeagent.agent import leave
from nodeagent.agent.converge.cycle import Cycle, run_cycle
from nodeagent.agent.features.drain import moves
from nodeagent.agent.features.drain.request import DrainClient
from nodeagent.agent.features.drain.shutdown import (
    SHUTDOWN_UNIT,
    ShutdownDrain,
    request_shutdown_drain,
)
from nodeagent.core import json_records, paths
from nodeagent.machine.model import Op, Service, TerminationNotice, Unit
from nodeagent.machine.swarm.services import JOB_LABEL, STACK_LABEL
from nodeagent.shared.records import drain_records
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.volume_records import Grant, GrantedSave, VolumeRestore, WantedVolume
from tests.unit.clusters.shop import START_FIRST, STEPS, Shop, template

KEYS = KvKeys("nodeagent/demo/")


def mounted(**mount: Any) -> dict[str, Any]:
    return {"TaskTemplate": template(container={"Mounts": [{"Source": "/srv", **mount}]})}


def assert_untouched(shop: Shop, name: str) -> None:
    node = shop.nodes[name]
    assert (node.availability, node.labels) == ("active", {})


@pytest.mark.parametrize("had", ["active", "pause", "drain"])
def test_a_node_gets_the_availability_that_it_had(had: str) -> None:
    shop = Shop()
    shop["server11"].engine.swarm_update_node(shop.nodes["worker21"].id, availability=had)
    assert shop.drain("worker21").state == "done"
    shop.undrain("worker21")
    assert shop.nodes["worker21"].availability == had


def test_a_node_that_somebody_makes_active_by_hand_stays_so() -> None:
    shop = Shop()
    shop.drain("worker21")
    shop["server11"].engine.swarm_update_node(shop.nodes["worker21"].id, availability="active")
    shop.rounds(3)
    assert_untouched(shop, "worker21")


def test_nodes_that_go_together_do_not_get_each_others_tasks() -> None:
    shop = Shop()
    shop.create("web", "worker21", "worker22", UpdateConfig=START_FIRST)
    for name in ("worker21", "worker22"):
        shop.drainer(name).request_drain(drain_records.MANUAL, 300, is_forced=False)
    shop.rounds()
    assert not {"worker21", "worker22"} & {*shop.task_nodes("web")}
    assert (shop.orchestrator.starts["web"], shop.orchestrator.fewest["web"]) == (2, 2)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "[]",
        '{"id": "1"}',
        '{"id": "1", "why": "balance", "machine": "", "within_s": 1, "is_forced": true}',
        '{"id": ["1"], "why": "asked", "machine": "", "within_s": 1, "is_forced": true}',
        '{"id": "1", "why": "asked", "machine": "earlier", "within_s": 1, "is_forced": true}',
    ],
)
def test_a_key_that_is_no_request_of_this_machine_drains_nothing(text: str) -> None:
    shop = Shop()
    shop["worker21"].host.consul.transact(Op("set", KEYS.drain_request("worker21"), text))
    shop.rounds(2)
    assert_untouched(shop, "worker21")


# -- machines that go down


def go_down(shop: Shop, name: str, why: str) -> None:
    drainer = shop.drainer(name)
    request = request_shutdown_drain(drainer, why)
    if request is not None:
        assert drainer.wait_for_drain(request, lambda _: None).state == "done"
    shop[name].lose_power()


@pytest.mark.parametrize(
    ("why", "other", "stays"),
    [
        pytest.param("reboot", {}, False, id="a-reboot"),
        pytest.param("reboot", mounted(Type="volume"), True, id="a-reboot-with-a-volume"),
        pytest.param("reboot", mounted(Type="bind", ReadOnly=True), False, id="it-only-reads"),
        pytest.param("reboot", mounted(Type="tmpfs"), False, id="it-writes-to-memory"),
        pytest.param(
            "reboot",
            {**mounted(Type="volume"), "UpdateConfig": START_FIRST},
            True,
            id="start-first-with-a-volume",
        ),
        pytest.param("shutdown", mounted(Type="volume"), False, id="a-shutdown"),
    ],
)
def test_a_machine_that_goes_down_is_drained_unless_it_comes_back_to_its_data(
    why: str, other: dict[str, Any], stays: bool
) -> None:
    shop = Shop()
    shop.create("web", "worker21", UpdateConfig=START_FIRST)
    shop.create("db", "worker21", **other)
    go_down(shop, "worker21", why)
    assert shop.nodes["worker21"].availability == ("active" if stays else "drain")
    shop["worker21"].boot()
    shop["worker21"].files.write(paths.BOOT_ID, "another", None)
    shop.rounds(4)
    assert shop.task_nodes("web") != ["worker21"]
    assert (shop.task_nodes("db") == ["worker21"]) == stays
    assert shop.orchestrator.fewest["web"] == 1
    assert_untouched(shop, "worker21")
    assert not shop["worker21"].files.exists(paths.DRAINED_AT_SHUTDOWN)


def test_the_only_usable_node_is_not_drained_for_a_reboot() -> None:
    shop = Shop()
    shop.create("web", "worker21", UpdateConfig=START_FIRST)
    for name in shop.nodes.keys() - {"worker21"}:
        shop["server11"].engine.swarm_update_node(shop.nodes[name].id, availability="drain")
    go_down(shop, "worker21", "reboot")
    assert (shop.nodes["worker21"].availability, shop.task_nodes("web")) == ("active", ["worker21"])
    assert not shop.orchestrator.updates


def test_a_node_with_a_standalone_container_on_an_overlay_network_is_active_at_its_reboot() -> None:
    shop = Shop()
    shop.create("web", "worker21", UpdateConfig=START_FIRST)
    shop.orchestrator.attached_nodes.add(shop.nodes["worker21"].id)
    go_down(shop, "worker21", "reboot")
    assert shop.nodes["worker21"].availability == "active"
    assert shop.task_nodes("web") != ["worker21"]


def test_a_machine_that_is_down_has_its_availability_back() -> None:
    shop = Shop()
    shop.create("web", "worker21", UpdateConfig=START_FIRST)
    go_down(shop, "worker21", "shutdown")
    shop.rounds(3)
    assert_untouched(shop, "worker21")


def test_a_drain_that_the_owner_asked_for_survives_a_reboot() -> None:
    shop = Shop()
    shop.create("web", "worker21", UpdateConfig=START_FIRST)
    shop.drainer("worker21").request_drain(drain_records.MANUAL, 300, is_forced=False)
    go_down(shop, "worker21", "reboot")
    shop.rounds(3)
    shop["worker21"].boot()
    shop.rounds(3)
    assert shop.nodes["worker21"].availability == "drain"


@pytest.mark.parametrize("state", ["without tasks", "paused"])
def test_a_shutdown_that_needs_no_drain_requests_none(state: str) -> None:
    shop = Shop()
    if state == "paused":
        shop.create("web", "worker21", UpdateConfig=START_FIRST)
        shop["worker21"].files.write(paths.PAUSED, "", None)
    assert request_shutdown_drain(shop.drainer("worker21"), "shutdown") is None
    assert KEYS.drain_request("worker21") not in shop.world.kv


def test_without_a_server_that_answers_nobody_waits_for_long() -> None:
    shop = Shop()
    drainer = DrainClient(shop["worker21"].spec, shop["worker21"].host, "worker21")
    began = shop["worker21"].clock.t
    answer = drainer.wait_for_drain(
        drainer.request_drain("shutdown", 60, is_forced=True), lambda _: None
    )
    assert answer.state == "silent"
    assert shop["worker21"].clock.t - began < drain_records.NO_RESPONSE_TIMEOUT_S + 1


@pytest.mark.parametrize(
    ("machine", "why", "after_s"),
    [
        ("disposable", "shutdown", 0),
        ("disposable", "reboot", 120),
        ("disposable", "", 120),
        ("permanent", "shutdown", None),
    ],
)
def test_a_disposable_machine_is_removed_from_the_cluster(
    machine: str, why: str, after_s: int | None
) -> None:
    shop = Shop()
    shop.configure(machine=machine)
    shop.round()
    if why:
        request_shutdown_drain(shop.drainer("worker21"), why)
    shop["worker21"].lose_power()
    listed_s = 0
    while "worker21" in shop.nodes and listed_s < 300:
        shop.round(10)
        listed_s += 10
    assert listed_s == (300 if after_s is None else after_s + 10)
    assert after_s is None or not [key for key in shop.world.kv if "worker21" in key]


@pytest.mark.parametrize("has_services", [False, True])
def test_a_removed_machine_that_reappears_through_gossip_is_removed_again(
    *, has_services: bool
) -> None:
    """With services it would be an agent of the owner's, which Consul keeps for three days."""
    shop = Shop()
    shop.configure(machine="disposable")
    shop.round()
    go_down(shop, "worker21", "shutdown")
    shop.rounds(3)
    shop.world.left_consul.remove("worker21")
    shop["server11"].consul.unmet.clear()
    if has_services:
        shop["worker21"].consul.registered["db"] = Service("db", 5432, (), {})
    shop.round()
    assert ("worker21" in shop["server11"].consul.nodes()) == has_services


def test_a_new_agent_replaces_the_unit_for_shutdowns_once() -> None:
    """systemd restarts that unit with the agent, so it keeps the script of the former release."""
    machine = Shop()["worker21"]
    shutdown_drain = ShutdownDrain(machine.host, lambda: None)
    machine.systemd.executed.clear()
    for _ in range(3):
        machine.systemd.units[SHUTDOWN_UNIT.unit] = Unit("loaded", "active")
        shutdown_drain.ensure_unit()
    [command, _start] = machine.systemd.executed
    assert f"--unit={SHUTDOWN_UNIT.unit}" in command
    assert "$" not in str(command), "a daemon-reload would double it"


def test_a_shutdown_drains_the_node_before_consul_is_stopped_wherever_that_runs() -> None:
    lines = [line for line in SHUTDOWN_UNIT.properties if line.startswith("After=")]
    stopped_later = {unit for line in lines for unit in line.removeprefix("After=").split()}
    assert {paths.CONSUL_UNIT, paths.SYSTEM_ENGINE_UNIT} <= stopped_later


def test_a_termination_notice_drains_the_node_until_it_is_withdrawn() -> None:
    shop = Shop()
    shop.configure(machine="disposable")
    shop.create("web", "worker21", UpdateConfig=START_FIRST)
    notices = map(TerminationNotice, ["", "terminate", "terminate", ""])
    shutdown_drain = ShutdownDrain(shop["worker21"].host, notices.__next__)
    for _ in range(2):  # the second time, the unit is not there: somebody has stopped it
        shutdown_drain.after_round(shop["worker21"].spec, Cycle((), paused="paused"))
        assert f"--unit={SHUTDOWN_UNIT.unit}" in shop["worker21"].systemd.executed.pop(-2)
    availabilities = []
    for _ in range(4):
        assert shutdown_drain.poll_provider()
        shop.rounds(6)
        availabilities.append(shop.nodes["worker21"].availability)
    assert availabilities == ["active", "drain", "drain", "active"]


@pytest.mark.parametrize("is_failing", [False, True])
def test_a_node_leaves_when_its_tasks_run_elsewhere(is_failing: bool) -> None:
    shop = Shop()
    worker = shop["worker21"]
    worker.systemd.units[paths.AGENT_UNIT] = Unit("loaded", "active", enabled="enabled")
    shop.create("web", "worker21", UpdateConfig=START_FIRST)
    if is_failing:
        shop.orchestrator.failing.add("web")
    step = leave.leave_step(without_quorum=False)
    for _ in range(20):
        cycle = run_cycle(worker.spec, worker.host, [step], lambda _: None)
        if cycle.is_ready or cycle.is_blocked:
            break
        shop.round()
    assert cycle.is_blocked if is_failing else cycle.is_ready
    assert worker.systemd.unit(paths.AGENT_UNIT).is_active == is_failing
    assert shop.orchestrator.fewest["web"] == 1


@pytest.mark.parametrize("name", ["server12", "worker21"])
@pytest.mark.parametrize("command", ["drain", "leave"])
def test_a_node_that_a_restore_is_using_stays_until_that_has_ended(command: str, name: str) -> None:
    shop = Shop()
    node, consul = shop[name], shop["server11"].host.consul
    node.systemd.units[paths.AGENT_UNIT] = Unit("loaded", "active", enabled="enabled")
    restore = VolumeRestore("r", 0, (WantedVolume("db", {}),), (), source=name, state="copying")
    consul.transact(Op("set", KEYS.volume_restore("r"), json_records.dump(restore)))
    if name == "worker21":
        grant = Grant("", "", {}, {}, saves=(GrantedSave("r", ("db",), "copy"),))
        consul.transact(Op("set", KEYS.volume_grant(name), json_records.dump(grant)))
    if command == "drain":
        shop.drainer(name).request_drain(drain_records.MANUAL, 300, is_forced=False)
    steps = [leave.leave_step(without_quorum=False)] if command == "leave" else []
    for _ in range(4):
        run_cycle(node.spec, node.host, steps, lambda _: None)
        shop.round()
    assert_untouched(shop, name)
    assert f"the restore of db is using {name}" in shop.messages["drain"]
    consul.transact(Op("delete", KEYS.volume_restore("r")))
    shop.until(lambda: shop.nodes[name].availability == "drain")


def test_a_node_that_a_command_has_drained_names_the_command_that_ends_that() -> None:
    shop = Shop()
    worker = shop["worker21"]
    worker.files.write(paths.PUSH_DRAINED, "reboot\n", 0o600)
    shop.drain("worker21")
    results = run_cycle(worker.spec, worker.host, STEPS, lambda _: None).results
    assert results[-1].notice.endswith("interrupted: nodeagent reboot demo worker21)")
    assert results[-1].is_pending, "nothing would wake it when the drain ends"


def test_a_forced_drain_does_not_wait_for_a_restore() -> None:
    shop = Shop()
    restore = VolumeRestore("r", 0, (), (), node="worker21", state="downloading")
    shop["server11"].host.consul.transact(
        Op("set", KEYS.volume_restore("r"), json_records.dump(restore))
    )
    assert "nodeagent drain --force worker21" in shop.drain("worker21", within_s=0).message
    assert shop.drain("worker21", is_forced=True).state == "done"


# -- balance


def crowded() -> Shop:
    shop = Shop()
    shop.create("web", *["server11"] * 5, UpdateConfig=START_FIRST)
    for name in ("a", "b", "c", "d"):
        shop.create(name, "server11", UpdateConfig=START_FIRST)
    shop.create("db", "server11", **mounted(Type="volume"), UpdateConfig=START_FIRST)
    shop.create("cron", "server11")
    return shop


def test_tasks_are_spread_one_service_at_a_time_and_only_if_the_spec_wants_it() -> None:
    shop = crowded()
    shop.rounds(3, seconds=100)
    assert not shop.orchestrator.starts
    shop.configure(balance=True)
    shop.rounds(5, seconds=10)
    assert not shop.orchestrator.starts, "more nodes may be about to come"

    def is_spread() -> bool:
        assert len(shop.orchestrator.updaters) <= 1
        return shop.messages["drain"] == "tasks are spread"

    shop.until(is_spread, seconds=5)
    loads = [len(shop.orchestrator.on_node(node.id)) for node in shop.nodes.values()]
    assert sorted(loads) == [2, 2, 2, 2, 3]
    assert len(set(shop.task_nodes("web"))) >= 4
    assert shop.orchestrator.fewest == {"web": 5, **dict.fromkeys([*"abcd", "db", "cron"], 1)}
    assert not {"db", "cron"} & set(shop.orchestrator.updates)
    assert_untouched(shop, "server11")


@pytest.mark.parametrize(("is_constraint", "updates"), [(True, 0), (False, 1)])
def test_a_service_that_cannot_be_spread_is_tried_once_at_most(
    is_constraint: bool, updates: int
) -> None:
    shop = Shop()
    shop.configure(balance=True)
    only_there = shop.only_on("worker21", is_constraint=is_constraint)
    shop.create("web", *["worker21"] * 3, TaskTemplate=only_there, UpdateConfig=START_FIRST)
    shop.rounds(18, seconds=moves.NODE_CHANGE_DELAY_S)
    assert shop.orchestrator.updates["web"] == updates
    assert shop.orchestrator.fewest["web"] == 3


@pytest.mark.parametrize("fault", ["failing", "hanging"])
def test_a_service_whose_new_task_does_not_run_is_not_spread(fault: str) -> None:
    shop = Shop()
    shop.configure(balance=True)
    shop.create("web", *["worker21"] * 3, UpdateConfig=START_FIRST)
    getattr(shop.orchestrator, fault).add("web")
    shop.rounds(18, seconds=moves.NODE_CHANGE_DELAY_S)
    assert [task.id for task in shop.orchestrator.wanted("web")] == [0, 1, 2]
    assert shop.orchestrator.updates["web"] == 2


def test_nothing_is_spread_during_a_deployment() -> None:
    shop = crowded()
    shop.configure(balance=True)
    shop.orchestrator.hanging.add("db")
    shop.update("db", {**shop.spec("db"), "TaskTemplate": template("db:3")})
    shop.rounds(6, seconds=moves.NODE_CHANGE_DELAY_S)
    assert shop.messages["drain"] == "tasks will be spread after the deployment of db"
    assert set(shop.orchestrator.starts) == {"db"}


def start_migration(shop: Shop, node: str) -> None:
    """The stack's database is on server12, and its web server, without data, on server13."""
    stack = {STACK_LABEL: "shop"}
    database = {**shop.only_on("server12"), **mounted(Type="volume", Source="db")["TaskTemplate"]}
    shop.create("db", "server12", Labels=stack, TaskTemplate=database)
    shop.create("web", "server13", Labels=stack)
    shop.create("migrate", node, Labels={**stack, JOB_LABEL: "true"})


@pytest.mark.parametrize(
    ("node", "reason", "is_forced", "cause"),
    [
        ("worker21", drain_records.MANUAL, False, "is running on worker21"),
        ("worker21", drain_records.LEAVE, False, "is running on worker21"),
        ("worker21", drain_records.OPTIONS, True, "is running on worker21"),
        ("server12", drain_records.MANUAL, False, "may be using db on server12"),
    ],
)
def test_a_drain_waits_for_a_job(node: str, reason: str, is_forced: bool, cause: str) -> None:
    shop = Shop()
    start_migration(shop, "worker21")
    shop.drainer(node).request_drain(reason, 300, is_forced=is_forced)
    shop.rounds(seconds=60)
    assert shop.nodes[node].availability == "pause"
    assert (shop.task_nodes("migrate"), shop.task_nodes("db")) == (["worker21"], ["server12"])
    assert f"because the job migrate {cause}; to interrupt it" in shop.messages["drain"]
    [task] = shop.orchestrator.wanted("migrate")
    shop.orchestrator.tasks[task.id] = replace(task, state="complete", is_wanted=False)
    shop.until(lambda: shop.nodes[node].availability == "drain")


@pytest.mark.parametrize(
    ("node", "reason", "is_forced", "is_interrupted"),
    [
        ("worker21", drain_records.MANUAL, True, True),
        ("worker21", drain_records.SHUTDOWN, False, True),
        ("server13", drain_records.MANUAL, False, False),
    ],
)
def test_a_drain_that_does_not_wait_names_the_job_that_it_interrupts(
    node: str, reason: str, is_forced: bool, is_interrupted: bool
) -> None:
    shop = Shop()
    start_migration(shop, "worker21")
    drainer = shop.drainer(node)
    request = drainer.request_drain(reason, 300, is_forced=is_forced)
    status = drainer.wait_for_drain(request, lambda _: None)
    assert (status.state, "migrate" in status.message) == ("done", is_interrupted)

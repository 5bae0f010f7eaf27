"""When a service counts as up, and when the wait for it ends."""

from __future__ import annotations

from datetime import datetime, timezone
from typing import Any

import pytest

from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService, SwarmTask
from nodeagent.shared import service_state
from nodeagent.shared.service_state import states_of
from nodeagent.shared.swarm_listing import SwarmListing
from tests.unit.fakes import FakeClock

NOW = 100_000.0
TEMPLATE = {"ContainerSpec": {"Image": "web:2"}}
OLD_TEMPLATE = {"ContainerSpec": {"Image": "web:1"}}
PINNED = {**TEMPLATE, "Placement": {"Constraints": ["node.id==gone"]}}
ALDER, BIRCH = (SwarmNode(name, name, "worker", "ready") for name in ("alder", "birch"))


def ago(seconds: float) -> str:
    return datetime.fromtimestamp(NOW - seconds, timezone.utc).isoformat()


def service(
    update: str = "",
    template: Any = TEMPLATE,
    *,
    is_global: bool = False,
    replicas: int = 1,
    has_port: bool = False,
) -> SwarmService:
    mode: Any = {"Global": {}} if is_global else {"Replicated": {"Replicas": replicas}}
    spec = {"Name": "web", "Mode": mode, "TaskTemplate": template}
    spec["EndpointSpec"] = {"Ports": [{"TargetPort": 80}] * has_port}
    return SwarmService({"ID": "web", "Spec": spec, "UpdateStatus": {"State": update}})


def task(
    state: str = "running",
    since: int = 600,
    *,
    lived: int = 1,
    template: Any = TEMPLATE,
    **keys: Any,
) -> SwarmTask:
    has_ended = state in ("failed", "complete")
    return SwarmTask(
        {"ServiceID": "web", "NodeID": "alder", "Slot": 1, "Spec": template}
        | {"CreatedAt": ago(since + lived), "UpdatedAt": ago(since)}
        | {"DesiredState": "shutdown" if has_ended else "running"}
        | {"Status": {"State": state, "Message": "started", "Err": "exit 1" * (state == "failed")}}
        | keys
    )


def with_tasks(
    template: Any, *tasks: SwarmTask, **options: Any
) -> tuple[SwarmService, list[SwarmTask]]:
    """Return a service and these tasks, all with this template."""
    own = [SwarmTask(each.data | {"Spec": template}) for each in tasks]
    return service(template=template, **options), own


def restarting(condition: str = "any", delay_s: int = 5, check: str = "", **policy: int) -> Any:
    container = {"Image": "web:2", "Healthcheck": {"Test": [check]} if check else None}
    restarts = {"Condition": condition, "Delay": delay_s * 10**9, **policy}
    return {"ContainerSpec": container, "RestartPolicy": restarts}


def only_on(constraint: str) -> Any:
    return {**TEMPLATE, "Placement": {"Constraints": [constraint]}}


ONE_SHOT = {**TEMPLATE, "RestartPolicy": {"Condition": "none"}}
PERIODIC = {**TEMPLATE, "RestartPolicy": {"Delay": 3600 * 10**9}}
RAN = task("complete", template=PERIODIC)
DONE, NEXT = task("complete"), task("ready", 599, DesiredState="ready")
UNPLACED = task("pending", 500, NodeID="", Status={"State": "pending", "Err": "no suitable node"})
FUTURE = -3600
CASES = {
    "has run for long": (service(), [task()], "up"),
    "has just started": (service(), [task(since=3)], "settling"),
    "waits for its health check": (service(), [task("starting")], "starting"),
    "is being updated": (service("updating"), [task()], "starting"),
    "its update is yet to begin": (service(), [task(template=OLD_TEMPLATE)], "starting"),
    "its update is paused": (service("paused"), [task(template=OLD_TEMPLATE)], "failing"),
    "was rolled back": (service("rollback_completed"), [task()], "up"),
    "only its placement is new": (service(), [task(template=PINNED)], "up"),
    "has crashed": (service(), [task("failed", 2), task("ready", 2)], "failing"),
    "may crash again": (service(), [task("failed", 20, lived=30), task(since=15)], "starting"),
    "has outlived its crash": (service(), [task("failed", 50, lived=30), task(since=45)], "up"),
    "is pinned to a lost node": (service(template=PINNED), [], "failing"),
    "has done its work": (service(template=ONE_SHOT), [task("complete", template=ONE_SHOT)], "up"),
    "waits for its next run": (service(template=PERIODIC), [RAN], "up"),
    "has failed in its last run": (
        service(template=PERIODIC),
        [RAN, task("failed", 2, template=PERIODIC)],
        "failing",
    ),
    "keeps exiting with 0": (service(), [task("complete", 2), task("ready", 2)], "failing"),
    "works in batches": (service(), [task("complete", 20, lived=25), task(since=15)], "up"),
    "is global, and lacks a node": (service(is_global=True), [task()], "starting"),
    "has no replicas": (service(replicas=0), [], "idle"),
    "is global, and matches no node": (*with_tasks(PINNED, is_global=True), "failing"),
    "is global, and for Windows": (
        *with_tasks(only_on("node.platform.os==windows"), is_global=True),
        "idle",
    ),
    "is global, and misspells Linux": (
        *with_tasks(only_on("node.platform.os==linx"), is_global=True),
        "failing",
    ),
    "has a port, and has exited": (
        *with_tasks(restarting("on-failure"), DONE, has_port=True),
        "failing",
    ),
    "has a health check, and has exited": (
        *with_tasks(restarting("on-failure", check="CMD"), DONE),
        "failing",
    ),
    "has a port, and is never restarted": (*with_tasks(ONE_SHOT, DONE, has_port=True), "failing"),
    "has turned its health check off": (
        *with_tasks(restarting(delay_s=30, check="NONE"), DONE, NEXT),
        "up",
    ),
    "has a port, and backs off": (
        *with_tasks(restarting(delay_s=120), DONE, NEXT, has_port=True),
        "failing",
    ),
    "opens a port once an hour": (*with_tasks(PERIODIC, DONE, NEXT, has_port=True), "up"),
    "has used up its runs": (*with_tasks(restarting(delay_s=30, MaxAttempts=1), DONE), "failing"),
    "has no node for its next run": (*with_tasks(PERIODIC, DONE, UNPLACED), "failing"),
    "was started again, and has no node": (*with_tasks(ONE_SHOT, DONE, UNPLACED), "failing"),
    "has succeeded only in a replica that was scaled away": (
        *with_tasks(PERIODIC, task("failed", 700), NEXT, task("complete", Slot=2)),
        "failing",
    ),
    "has succeeded in each replica, in one after a failure": (
        *with_tasks(
            restarting("on-failure"),
            task("complete", Slot=2),
            task("failed", 500),
            task("complete", 400),
            replicas=2,
        ),
        "up",
    ),
    "crashes every five minutes": (
        service(),
        [*(task("failed", at, lived=300) for at in (700, 400, 100)), task(since=95)],
        "starting",
    ),
    "crashed at its start, and once much later": (
        service(),
        [task("failed", 607), task("failed", 600), task("failed", 20, lived=580), task(since=15)],
        "up",
    ),
    "was started before the clock was set back": (service(), [task(since=FUTURE)], "up"),
    "has just started, by its node's clock": (
        service(),
        [task(since=FUTURE, Status={"State": "running", "Timestamp": ago(3)})],
        "settling",
    ),
    "has failed since the clock was set back": (
        *with_tasks(ONE_SHOT, task("complete", FUTURE), task("failed", 2)),
        "failing",
    ),
    "has succeeded since the clock was set back": (
        *with_tasks(
            ONE_SHOT,
            task("failed", FUTURE, Version={"Index": 1}),
            task("complete", Version={"Index": 2}),
        ),
        "up",
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_the_state_of_a_service_that(case: str) -> None:
    judged, tasks, expected = CASES[case]
    assert states_of(SwarmListing([judged], tasks, [ALDER, BIRCH]), NOW)["web"].state == expected


@pytest.mark.parametrize(
    ("node", "expected"),
    [
        (SwarmNode("alder", "alder", "worker", "unknown"), "starting"),
        (SwarmNode("alder", "alder", "worker", "ready", updated_at=NOW - 1), "settling"),
    ],
)
def test_the_task_of_a_node_that_was_away_proves_nothing_yet(
    node: SwarmNode, expected: str
) -> None:
    listing = SwarmListing([service()], [task()], [node, BIRCH])
    assert states_of(listing, NOW, {"alder": NOW})["web"].state == expected


@pytest.mark.parametrize("returned_by", [{}, {"alder": NOW - 11}])
def test_a_node_that_changes_without_having_been_away_keeps_its_services_up(returned_by) -> None:
    changed = SwarmNode("alder", "alder", "worker", "ready", updated_at=NOW - 1)
    listing = SwarmListing([service()], [task()], [changed])
    assert states_of(listing, NOW, returned_by)["web"].state == "up"


@pytest.mark.parametrize(("away_at_s", "up_after_s"), [(None, 10), (4, 15)])
def test_a_crashing_neighbour_does_not_prolong_the_wait(away_at_s, up_after_s: int) -> None:
    """Each of its restarts changes the node's `UpdatedAt`."""
    clock = FakeClock()
    began = clock.monotonic()

    def read() -> tuple[SwarmListing, float]:
        waited_s = clock.monotonic() - began
        state = "unknown" if waited_s == away_at_s else "ready"
        node = SwarmNode("alder", "alder", "worker", state, updated_at=NOW + waited_s)
        return SwarmListing([service()], [task()], [node]), NOW + waited_s

    left = service_state.wait_until_up(
        read, None, clock, lambda _: None, timeout_s=600, patience_s=45
    )
    assert (left, round(clock.monotonic() - began)) == ([], up_after_s)


@pytest.mark.parametrize(
    ("state", "availability", "expected"),
    [
        ("ready", "drain", "idle"),
        ("ready", "pause", "idle"),
        ("unknown", "active", "starting"),
        ("down", "active", "failing"),
    ],
)
def test_a_global_service_without_a_task_on_its_only_node(
    state: str, availability: str, expected: str
) -> None:
    node = SwarmNode("alder", "alder", "worker", state, availability)
    judged = service(template=only_on("node.id==alder"), is_global=True)
    assert states_of(SwarmListing([judged], [], [node, BIRCH]), NOW)["web"].state == expected


def test_a_task_that_has_ended_with_its_engine_has_not_crashed() -> None:
    returned = SwarmNode("alder", "alder", "worker", "ready", updated_at=NOW - 21)
    tasks = [task("failed", 20, lived=90), task(since=15)]
    assert states_of(SwarmListing([service()], tasks, [returned]), NOW)["web"].state == "up"


def wait(tasks: list[SwarmTask], now: float) -> tuple[list[str], float]:
    clock = FakeClock()
    listing, began = SwarmListing([service()], tasks, [ALDER]), clock.monotonic()
    left = service_state.wait_until_up(
        lambda: (listing, now), None, clock, lambda _: None, timeout_s=600, patience_s=45
    )
    return [str(each) for each in left], clock.monotonic() - began


def test_a_leader_whose_clock_is_ahead_does_not_prolong_the_wait() -> None:
    assert wait([task(since=0)], NOW - 3600) == ([], service_state.STABLE_S)


def test_the_wait_ends_when_the_task_is_old_enough_and_not_at_the_next_interval() -> None:
    left, waited_s = wait([task(since=0)], NOW + 0.75)
    assert (left, round(waited_s, 2)) == ([], service_state.STABLE_S - 0.75)


def test_another_timestamp_in_the_future_does_not_shorten_the_wait() -> None:
    other = task(since=FUTURE, ServiceID="other")
    assert wait([task(since=0), other], NOW) == ([], service_state.STABLE_S)


@pytest.mark.parametrize("leader_ahead_s", [3600, -3600])
def test_a_task_that_keeps_being_replaced_is_not_up_by_any_clock(leader_ahead_s: int) -> None:
    clock = FakeClock()
    began = clock.monotonic()

    def read() -> tuple[SwarmListing, float]:
        second = int(clock.monotonic() - began)
        current = task(
            "running" if second else "starting", -leader_ahead_s - second // 5 * 5 - bool(second)
        )
        return SwarmListing([service()], [current], [ALDER]), NOW + second

    states = {states["web"].state for _, states, _ in service_state.watch(read, clock, 30)}
    assert states == {"starting", "settling"}


def test_the_wait_for_a_service_that_keeps_failing_ends_early() -> None:
    assert wait([task("failed", 2)], NOW) == (["web: exit 1"], 45)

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


def service(update: str = "", template: Any = TEMPLATE, *, is_global: bool = False) -> SwarmService:
    mode: Any = {"Global": {}} if is_global else {"Replicated": {"Replicas": 1}}
    spec = {"Name": "web", "Mode": mode, "TaskTemplate": template}
    return SwarmService({"ID": "web", "Spec": spec, "UpdateStatus": {"State": update}})


def task(
    state: str = "running", since: int = 600, *, lived: int = 1, template: Any = TEMPLATE
) -> SwarmTask:
    has_ended = state in ("failed", "complete")
    return SwarmTask(
        {"ServiceID": "web", "NodeID": "alder", "Slot": 1, "Spec": template}
        | {"CreatedAt": ago(since + lived), "UpdatedAt": ago(since)}
        | {"DesiredState": "shutdown" if has_ended else "running"}
        | {"Status": {"State": state, "Message": "started", "Err": "exit 1" * (state == "failed")}}
    )


ONE_SHOT = {**TEMPLATE, "RestartPolicy": {"Condition": "none"}}
PERIODIC = {**TEMPLATE, "RestartPolicy": {"Delay": 3600 * 10**9}}
RAN = task("complete", template=PERIODIC)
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
    assert (
        states_of(SwarmListing([service()], [task()], [node, BIRCH]), NOW)["web"].state == expected
    )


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


def test_the_wait_for_a_service_that_keeps_failing_ends_early() -> None:
    assert wait([task("failed", 2)], NOW) == (["web: exit 1"], 45)

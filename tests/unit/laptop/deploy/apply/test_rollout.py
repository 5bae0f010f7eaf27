"""When a deployment has succeeded, and when it has failed."""

from __future__ import annotations

import pytest

from nodeagent.laptop.deploy.apply.rollout import StackRollout
from nodeagent.machine.swarm.services import SwarmService, SwarmTask
from nodeagent.shared.service_state import states_of
from nodeagent.shared.swarm_listing import SwarmListing
from tests.unit.shared.test_service_state import (
    ALDER,
    NOW,
    ONE_SHOT,
    PINNED,
    TEMPLATE,
    service,
    task,
)


def numbered(state, number=0, **more):
    ended = {"DesiredState": "shutdown"} if state == "rejected" else {}
    return SwarmTask(task(state).data | {"ID": f"task{number}"} | ended | more)


def job(template=TEMPLATE):
    spec = {"Name": "web", "Mode": {"ReplicatedJob": {}}, "TaskTemplate": template}
    return SwarmService({"ID": "web", "Spec": spec, "JobStatus": {"JobIteration": {"Index": 2}}})


def run_of_job(state, iteration=2):
    return numbered(state, JobIteration={"Index": iteration})


def play(judged, tasks_at, *, database_starts_for=0):
    """Return the result, and the second at which it is known."""
    database = SwarmService(service().data | {"ID": "db", "Spec": service().spec | {"Name": "db"}})
    rollout = StackRollout(["db", "web"], ["task-earlier"], lambda _line: None)
    for second in range(100):
        own = numbered("starting" if second < database_starts_for else "running", ServiceID="db")
        listing = SwarmListing([database, judged], [own, *tasks_at(second)], [ALDER])
        rollout.update(listing, states_of(listing, NOW), second)
        if rollout.failed or not rollout.unfinished:
            return "failed" if rollout.failed else "done", second
    return "waiting", None


UNPLACED = numbered("pending", Status={"State": "pending", "Err": "no suitable node"})
CASES = {
    "runs": (service(), lambda _: [task()], ("done", 0)),
    "runs after a rollback": (service("rollback_completed"), lambda _: [task()], ("failed", 0)),
    "still stops an old task": (
        service(),
        lambda s: [task(), *[numbered("running", DesiredState="remove")] * (s < 7)],
        ("done", 7),
    ),
    "has a surplus task that the Swarm has not chosen yet": (
        service(),
        lambda s: [task(), *[numbered("running")] * (s < 2)],
        ("done", 2),
    ),
    "is paused": (service("paused"), lambda _: [task()], ("failed", 0)),
    "starts slowly": (service(), lambda _: [task("starting")], ("waiting", None)),
    "has no image": (service(), lambda s: [numbered("rejected", s // 5)], ("failed", 10)),
    "finds no node in its update": (service("updating"), lambda _: [UNPLACED], ("failed", 10)),
    "needs the port of a task that stops slowly": (
        service("updating"),
        lambda _: [UNPLACED, numbered("running", 1, DesiredState="shutdown")],
        ("waiting", None),
    ),
    "keeps exiting": (service(), lambda s: [numbered("failed", s // 5)], ("failed", 30)),
    "replaces a release that keeps exiting": (
        service("updating"),
        lambda s: [task("starting"), numbered("failed", s // 5, Spec={"ContainerSpec": {}})],
        ("waiting", None),
    ),
    "has failed once": (
        service(),
        lambda s: [numbered("failed"), numbered("starting" if s < 60 else "running", 1)],
        ("done", 60),
    ),
    "is global, and matches no node": (
        service(template=PINNED, is_global=True),
        lambda _: [],
        ("failed", 10),
    ),
    "has no replicas": (service(replicas=0), lambda _: [], ("done", 0)),
    "is a server that exits with 0": (
        service(template=ONE_SHOT, has_port=True),
        lambda _: [numbered("complete", Spec=ONE_SHOT)],
        ("failed", 30),
    ),
    "is a job that succeeds": (job(), lambda _: [run_of_job("complete")], ("done", 0)),
    "is a job that fails": (job(ONE_SHOT), lambda _: [run_of_job("failed")], ("failed", 0)),
    "is a job of last time": (job(), lambda _: [run_of_job("complete", 1)], ("waiting", None)),
}


@pytest.mark.parametrize("case", CASES)
def test_the_result_for_a_service_that(case):
    judged, tasks_at, expected = CASES[case]
    assert play(judged, tasks_at) == expected


def test_a_task_may_exit_while_another_service_starts_but_a_missing_image_does_not_wait():
    def exits(second):
        return [numbered("failed", second // 5)] if second < 70 else [task()]

    assert play(service(), exits, database_starts_for=60) == ("done", 70)
    assert play(*CASES["has no image"][:2], database_starts_for=60) == ("failed", 10)

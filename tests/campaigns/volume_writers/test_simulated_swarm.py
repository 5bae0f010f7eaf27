"""The longer comparisons of the histories' simulation with a real Engine.

The gate has the main one: tests/contract/test_simulated_swarm.py.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from nodeagent.machine.swarm.services import with_constraints, with_force_update
from tests.contract.swarms import AnySwarm, service, started
from tests.unit.histories.swarm import CHECK_THAT_PASSES_ONCE

LONG_S = 9999


@pytest.fixture(params=["simulated", "real"])
def swarm(request, tmp_path) -> Iterator[AnySwarm]:
    with started(request.param, tmp_path) as made:
        yield made


def test_restart_policies_and_health_checks_end_tasks(swarm):
    swarm.put(
        service("retried", 1, restart="on-failure", attempts=2),
        service("retried_job", 1, is_job=True, restart="on-failure", attempts=2),
        service("succeeded", restart="on-failure"),
        service("unhealthy", seconds=LONG_S, check=CHECK_THAT_PASSES_ONCE),
        service("unhealthy_job", is_job=True, seconds=LONG_S, check=CHECK_THAT_PASSES_ONCE),
        service("unchecked", seconds=LONG_S, check=["NONE"]),
    )
    swarm.expect(
        {
            "retried": (3, "failed failed failed"),
            "retried_job": (3, "failed failed failed"),
            "succeeded": (1, "complete"),
            "unhealthy": (1, "complete"),
            "unhealthy_job": (1, "complete"),
            "unchecked": (1, "running"),
        }
    )


def test_a_job_keeps_all_its_tasks_and_a_service_without_replicas_none(swarm):
    swarm.put(service("job", is_job=True), service("once"))
    for runs in range(1, 8):
        job = (runs, " ".join(["complete"] * runs))
        swarm.expect({"job": job, "once": (runs, "complete")})
        spec = swarm.service("once").spec
        for _ in range(2):  # the Swarm misses a task whose node reports, until the next update
            swarm.put(spec | {"Mode": {"Replicated": {"Replicas": 0}}})
        swarm.expect({"job": job, "once": (runs, "")})
        swarm.put(with_force_update(spec, runs), with_force_update(swarm.service("job").spec, runs))


def test_what_has_ended_stays_so_until_a_leader_finds_it_outdated(swarm):
    swarm.set_labels("data", "other")
    swarm.put(
        service("interrupted", seconds=LONG_S, label="data"),
        service("rejected_job", is_job=True, label="data"),
        service("exhausted", 1, restart="on-failure", attempts=1),
        service("pinned_later"),
        service("pinned_elsewhere"),
    )
    outcomes = {
        "interrupted": (1, "running"),
        "rejected_job": (1, "complete"),
        "exhausted": (2, "failed failed"),
        "pinned_later": (1, "complete"),
        "pinned_elsewhere": (1, "complete"),
    }
    swarm.expect(outcomes)

    for name, label in (("pinned_later", "data"), ("pinned_elsewhere", "missing")):
        swarm.put(with_constraints(swarm.service(name), [f"node.labels.{label}==true"]))
    outcomes["pinned_elsewhere"] = (1, "complete pending")
    swarm.expect(outcomes)

    swarm.set_labels("other")
    outcomes |= {"interrupted": (1, "rejected"), "rejected_job": (1, "rejected")}
    swarm.expect(outcomes)

    swarm.elect()
    outcomes |= {"rejected_job": (1, "rejected pending"), "pinned_later": (1, "complete pending")}
    swarm.expect(outcomes)

    swarm.set_labels("data")
    outcomes |= {"rejected_job": (2, "rejected complete"), "pinned_later": (2, "complete complete")}
    swarm.expect(outcomes)

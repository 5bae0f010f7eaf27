"""When a Swarm runs a program again, asked of the histories' simulation and of a real Engine.

Each step also changes the outcome of some service, which shows that the Swarm has acted on it. The
campaign `volume_writers` compares restart policies, health checks and the history of tasks.
"""

from __future__ import annotations

import pytest

from nodeagent.machine.swarm.services import with_constraints
from tests.contract.surroundings import needs_root
from tests.contract.swarms import service, started

REAL = pytest.param("real", marks=[pytest.mark.lab, pytest.mark.full, needs_root])


@pytest.mark.parametrize("kind", ["simulated", REAL])
def test_only_an_update_runs_an_ended_service_again_but_not_so_a_job(kind, tmp_path):
    with started(kind, tmp_path) as swarm:
        swarm.set_labels("data")
        swarm.put(
            service("failed_job", 1, is_job=True),
            service("finished_job", is_job=True, restart="on-failure", label="data"),
            service("failed", 1, label="data"),
            service("finished", label="data"),
        )
        outcomes = {
            "failed_job": (1, "failed"),
            "finished_job": (1, "complete"),
            "failed": (1, "failed"),
            "finished": (1, "complete"),
        }
        swarm.expect(outcomes)

        swarm.elect()
        outcomes["failed_job"] = (2, "failed failed")
        swarm.expect(outcomes)

        swarm.set_labels()
        if swarm.rejects_finished_tasks:
            outcomes["finished_job"] = (1, "rejected pending")
        swarm.expect(outcomes)
        swarm.set_labels("data")
        if swarm.rejects_finished_tasks:
            outcomes["finished_job"] = (2, "rejected complete")
        swarm.expect(outcomes)

        # As a move does, this first blocks the services, and then lets them start.
        for name in ("failed", "finished"):
            swarm.put(with_constraints(swarm.service(name), ["node.labels.moved==true"]))
        outcomes |= {"failed": (1, "failed pending"), "finished": (1, "complete pending")}
        swarm.expect(outcomes)
        swarm.set_labels("data", "moved")
        outcomes |= {"failed": (2, "failed failed"), "finished": (2, "complete complete")}
        swarm.expect(outcomes)

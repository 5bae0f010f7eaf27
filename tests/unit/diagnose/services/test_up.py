"""`diagnose`, the heartbeat and `deploy` agree on whether a service is up."""

from __future__ import annotations

import pytest

from nodeagent.agent.features.service_failures.publish import looks_healthy
from nodeagent.agent.features.service_failures.records import SwarmSnapshot
from nodeagent.core import json_records
from nodeagent.diagnose import diagnose
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.services.failing import explain_services
from nodeagent.diagnose.services.tasks import SERVICES
from nodeagent.laptop.deploy.apply.rollout import StackRollout
from nodeagent.shared.reports.diagnose_report import ServiceList, ServiceVerdict, judge_service
from nodeagent.shared.service_state import states_of
from tests.unit.diagnose.services import test_failing
from tests.unit.diagnose.services.test_connections import Node
from tests.unit.diagnose.services.test_tasks import facts_with
from tests.unit.shared import test_service_state

STORIES = {
    **{story: row[0] for story, row in test_failing.FAULTS.items()},
    **test_failing.HARMLESS,
    **test_failing.AS_SPECIFIED,
    "a global service on a drained node": (
        test_failing.service(test_failing.PINNED, mode=test_failing.GLOBAL),
        test_failing.node("worker", Availability="drain"),
    ),
}
SWARMS = {story: test_failing.state_of(*objects) for story, objects in STORIES.items()}
for _story, (_service, _tasks, _) in test_service_state.CASES.items():
    SWARMS[f"it {_story}"] = SwarmSnapshot(
        now=test_service_state.NOW,
        services=[_service.data],
        tasks=[task.data | {"ID": f"t{number}"} for number, task in enumerate(_tasks)],
        nodes=[test_failing.node("alder"), test_failing.node("birch")],
    )
WITHOUT_JOBS = [story for story, each in SWARMS.items() if not each.swarm.by_name["web"].is_job]


def diagnose_web(state: SwarmSnapshot, monkeypatch: pytest.MonkeyPatch) -> ServiceVerdict:
    """Return the verdict of `diagnose web` on a manager of this Swarm."""
    node = Node()
    clock = {**node.clock(), "now": state.now}
    monkeypatch.setattr(node, "clock", lambda: clock)
    monkeypatch.setattr(Context, "is_active", lambda *_: True)
    node.api |= {"/tasks": state.tasks, "/nodes": state.nodes, "/networks": [*state.networks]}
    for service in state.swarm.services:
        tasks = state.swarm.tasks_of(service)
        wanted = sum(task.is_wanted for task in tasks) if service.is_global else service.replicas
        counts = {"RunningTasks": sum(t.state == "running" for t in tasks), "DesiredTasks": wanted}
        node.api["/services"].append(service.data | {"ServiceStatus": counts})
    found = SERVICES.read(Context(node))
    verdict = diagnose.diagnose(facts_with({SERVICES.name: found}))
    return judge_service(verdict, json_records.from_json(ServiceList, found), "web")


@pytest.mark.parametrize("story", WITHOUT_JOBS)
def test_diagnose_agrees_with_deploy(story: str, monkeypatch: pytest.MonkeyPatch) -> None:
    state = SWARMS[story]
    service, states = state.swarm.by_name["web"], states_of(state.swarm, state.now)
    rollout = StackRollout(["web"], [], lambda _line: None)
    rollout.update(state.swarm, states, 0)
    outcome = diagnose_web(state, monkeypatch).outcome
    if states["web"].is_awaited:
        assert rollout.unfinished
        assert outcome in ("converging", "warn", "fail")
    elif service.is_paused or service.is_rolled_back:  # to `deploy`, that update is its own
        assert outcome in ("ok", "warn")
    else:
        is_doubtful = service.replicas > 1 and service.template.restart_condition == "on-failure"
        assert (rollout.unfinished, outcome) == ([], "warn" if is_doubtful else "ok")


@pytest.mark.parametrize("story", WITHOUT_JOBS)
def test_the_heartbeat_hears_of_a_failing_service_and_never_stops_for_one_that_is_up(
    story: str,
) -> None:
    state = SWARMS[story]
    judged = states_of(state.swarm, state.now)["web"]
    severities = {failure.severity for failure in explain_services(state, {"web"})}
    if judged.state == "failing":
        assert not looks_healthy(state, state.swarm.by_name["web"])
        assert severities - {"info"}
    assert judged.is_awaited or "fail" not in severities

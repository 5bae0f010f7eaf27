"""Which rollback `diagnose` recommends for a service of a stack."""

from __future__ import annotations

from typing import Any

import pytest

from nodeagent.agent.features.service_failures.records import FailureRecord
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.services import failing, releases, tasks
from nodeagent.diagnose.services.failures import rollback_command
from nodeagent.laptop.deploy.releases.releases import FAILED, UNFINISHED, UP, Content, History
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.services import STACK_LABEL, SwarmService
from tests.unit.diagnose.probes import FakeProbes
from tests.unit.diagnose.services.test_failing import LOOP, OLD, ago, judge, service, state_of, task
from tests.unit.fakes import make_spec

OF_STACK = "nodeagent rollback demo shop  # on your computer"
OF_SERVICE = str(rollback_command("web"))


def release(result: str, began_ago_s: float, *, rollback_to: int = 0) -> JsonObject:
    """Return the config of a release whose `deploy` has taken 20 s."""
    [request] = History("shop", ()).additions([(Content({}, rollback_to=rollback_to), result)])
    ended_ago_s = began_ago_s if result == UNFINISHED else began_ago_s - 20
    return {"Spec": request.body, "CreatedAt": ago(began_ago_s), "UpdatedAt": ago(ended_ago_s)}


def bad_update(stack: str) -> list[JsonObject]:
    """Return a service whose update began 600 s ago and is paused, and its tasks."""
    paused = service(update="paused", previous=OLD)
    paused["Spec"]["Labels"] = {STACK_LABEL: stack} if stack else {}
    return [paused, task("shutdown", 900, Spec=OLD), *LOOP, task("ready", 2)]


GOOD = release(UP, 1000)
CASES = {
    "failed-deploy": ([release(FAILED, 605), GOOD], OF_STACK),
    "killed-deploy": ([GOOD, release(UNFINISHED, 605)], OF_STACK),
    "was-up-at-first": ([GOOD, release(UP, 605)], OF_STACK),
    "two-failed-deploys": ([GOOD, release(FAILED, 605), release(FAILED, 100)], OF_STACK),
    "dockers-client-after-deploy": ([GOOD, release(UP, 800)], OF_SERVICE),
    "update-of-an-earlier-release": ([GOOD, release(UP, 605), release(UP, 100)], OF_SERVICE),
    "no-earlier-release-was-up": ([release(FAILED, 1000), release(FAILED, 605)], OF_SERVICE),
    "failed-rollback": ([GOOD, release(FAILED, 605, rollback_to=1)], OF_SERVICE),
    "docker-stack-deploy": ([], OF_SERVICE),
    "configs-not-readable": (None, OF_SERVICE),
}


@pytest.mark.parametrize(("configs", "fix"), CASES.values(), ids=CASES)
def test_the_rollback_is_the_one_that_undoes_the_last_update(
    configs: list[JsonObject] | None, fix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def list_configs(_context: Context, path: str, label: list[str]) -> Any:
        assert (path, label) == ("/configs", [f"{STACK_LABEL}=shop", "nodeagent.release"])
        return configs

    state = state_of(*bad_update("shop"))
    monkeypatch.setattr(releases, "try_engine_query", list_configs)
    monkeypatch.setattr(tasks, "read_snapshot", lambda _context: state)
    context = Context(FakeProbes())
    context.__dict__["spec"] = make_spec()
    [failure] = tasks._explain(context, state.swarm.services, FailureRecord())
    assert [str(each) for each in failure.explanation.fix] == [fix]


@pytest.mark.parametrize(("stack", "is_offered"), [("", True), ("shop", False)])
def test_workers_offer_no_rollback_for_a_stack(stack: str, is_offered: bool) -> None:
    objects = bad_update(stack)
    [failure] = judge(*objects)
    assert failing._listed(failure, SwarmService(objects[0])).is_mended_by_rollback == is_offered

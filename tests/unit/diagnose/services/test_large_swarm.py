"""A large Swarm is listed once, with enough time, and the work on it grows linearly."""

from __future__ import annotations

import cProfile
from typing import Any

import pytest

from nodeagent.core.errors import HostError
from nodeagent.diagnose import diagnose
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.engine.facts import CALL_TIMEOUT_S, SOCKET, try_engine_query
from nodeagent.diagnose.services.connections import TROUBLE
from nodeagent.diagnose.services.spread import UNSPREAD
from nodeagent.diagnose.services.tasks import SERVICES
from nodeagent.diagnose.use.containers import LINGERING
from nodeagent.laptop import diagnose as cluster_diagnose
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.status import ClusterStatus
from nodeagent.machine.probes.protocol import HttpResponse
from tests.unit.diagnose.services import test_failing
from tests.unit.diagnose.services.test_connections import Node
from tests.unit.diagnose.services.test_tasks import facts_with


class Manager(Node):
    """It has `count` services that run, and as many whose task is pending."""

    def __init__(self, count: int) -> None:
        super().__init__()
        self.requests: list[tuple[str, float]] = []
        self.times["now"] = test_failing.NOW
        objects = []
        for number in range(2 * count):
            name, runs = f"s{number}", number < count
            constraints = () if runs else ("node.labels.absent==true",)
            counts = {"RunningTasks": int(runs), "DesiredTasks": 1}
            objects.append(
                test_failing.service(*constraints, name=name) | {"ServiceStatus": counts}
            )
            objects.append(test_failing.task("running" if runs else "pending", ServiceID=name))
        state = test_failing.state_of(*objects)
        self.api |= {"/services": state.services, "/tasks": state.tasks, "/nodes": state.nodes}

    def get(self, url: str, *_: Any, timeout_s: float = 0, **__: Any) -> HttpResponse:
        path = url.removeprefix(SOCKET)
        self.requests.append((path, timeout_s))
        if path == "/nodes" and path not in self.api:
            raise HostError("ask", url, "timeout")
        return super().get(url)


@pytest.fixture(autouse=True)
def _running_engine(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Context, "is_active", lambda *_: True)


def test_all_sources_share_one_list_of_tasks() -> None:
    manager = Manager(2)
    context = Context(manager)
    for source in (LINGERING, SERVICES, TROUBLE, UNSPREAD):
        source.read(context)
    [timeout_s] = [timeout_s for path, timeout_s in manager.requests if path.startswith("/tasks")]
    assert timeout_s > CALL_TIMEOUT_S


def test_a_swarm_without_a_leader_is_not_waited_for() -> None:
    manager = Manager(1)
    del manager.api["/nodes"]
    context = Context(manager)
    for path in ("/tasks", "/services", "/nodes"):
        try_engine_query(context, path)
    assert manager.requests == [
        (path, CALL_TIMEOUT_S) for path in ("/nodes", "/tasks", "/services")
    ]


def count_calls(count: int) -> int:
    """Return the function calls from the manager's answers to the verdict on the cluster."""
    manager, server = Manager(count), Target("server", "root@192.0.2.1", "192.0.2.1", "server")
    with cProfile.Profile() as profile:
        verdict = diagnose.diagnose(facts_with({SERVICES.name: SERVICES.read(Context(manager))}))
        reports = {server: cluster_diagnose.NodeReport(verdict, 0, {})}
        combined = cluster_diagnose.judge_cluster(
            cluster_diagnose.ClusterReports(dict(reports), ClusterStatus("")), with_notes=False
        )
    assert sum(bool(each.finding.service) for each in combined.findings) == count
    return sum(entry.callcount for entry in profile.getstats())


def test_the_work_grows_linearly() -> None:
    count_calls(1)  # for the imports
    few, more, most = map(count_calls, (10, 20, 110))
    assert most - few < 11 * (more - few)

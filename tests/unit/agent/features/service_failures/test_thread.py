"""When the agent publishes failing services, and when it leaves the Engine alone."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from nodeagent.agent.converge.cycle import Cycle
from nodeagent.agent.features.service_failures.thread import (
    INTERVAL_S,
    MIN_PUBLISH_INTERVAL_S,
    RETRY_FOR_S,
    RETRY_S,
    FailuresThread,
)
from nodeagent.agent.features.services.ingress import IngressPublisher
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from tests.unit.clusters.native import ready_cluster


def start_on(node: str, monkeypatch: pytest.MonkeyPatch) -> tuple[FailuresThread, Mock]:
    """Return the thread after its first run in a Swarm without services, and the Engine's API."""
    machine = ready_cluster(workers=1).machines[node]
    query = Mock(return_value=[])
    monkeypatch.setattr(machine.engine, "query", query)
    thread = FailuresThread(machine.host)
    thread.after_round(machine.spec, Cycle(()))
    assert thread.reconcile() == INTERVAL_S
    return thread, query


def test_a_swarm_event_has_the_services_listed_but_not_twice_at_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    thread, query = start_on("server11", monkeypatch)
    IngressPublisher(thread.host, Mock(), wake_failures=thread.on_swarm_event).on_swarm_event()
    assert (thread.reconcile(), query.call_count) == (MIN_PUBLISH_INTERVAL_S, 1)
    thread.host.clock.wait(MIN_PUBLISH_INTERVAL_S)
    assert (thread.reconcile(), query.call_count) == (INTERVAL_S, 2)


def test_a_worker_does_not_list_services(monkeypatch: pytest.MonkeyPatch) -> None:
    _, query = start_on("worker21", monkeypatch)
    query.assert_not_called()


def test_a_stopped_engine_is_not_started_by_a_request(monkeypatch: pytest.MonkeyPatch) -> None:
    thread, query = start_on("server11", monkeypatch)
    thread.host.systemd.stop(paths.ENGINE_UNIT)
    thread.host.clock.wait(INTERVAL_S)
    thread.on_swarm_event()
    assert (thread.reconcile(), query.call_count) == (INTERVAL_S, 1)


def test_publishing_is_retried_after_an_error_but_not_for_ever(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    thread, query = start_on("server11", monkeypatch)
    query.side_effect = HostError("list", "the services", "this node is not a swarm manager")
    thread.host.clock.wait(INTERVAL_S)
    thread.on_swarm_event()
    assert thread.reconcile() == RETRY_S
    thread.host.clock.wait(RETRY_FOR_S)
    assert thread.reconcile() == INTERVAL_S

"""What a manager concludes from the published ports of a task on another node."""

from __future__ import annotations

from typing import Any

import pytest

from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.use import ports_on_other_nodes
from nodeagent.machine.swarm.services import SwarmService
from tests.unit.diagnose.probes import FakeProbes

WORKER = {"Status": {"State": "ready", "Addr": "10.0.0.2"}}
LEADER = {
    "Status": {"State": "ready", "Addr": "0.0.0.0"},
    "ManagerStatus": {"Addr": "10.0.0.2:2377"},
}
DOWN = {"Status": {"State": "down", "Addr": "10.0.0.2"}}
HOST_PORT = {"Protocol": "tcp", "PublishMode": "host", "PublishedPort": 80, "TargetPort": 8080}
INGRESS_PORT = {**HOST_PORT, "PublishMode": "ingress", "PublishedPort": 443}


@pytest.mark.parametrize(
    ("node", "answers", "is_reported"),
    [
        (WORKER, {}, True),
        (WORKER, {("10.0.0.2", 443): "connected"}, False),
        (WORKER, {("10.0.0.2", 80): "timeout"}, False),
        (LEADER, {("10.0.0.2", 80): "connected"}, False),
        (DOWN, {}, False),
    ],
    ids=["all-refused", "one-answers", "filtered", "leader-without-address", "node-down"],
)
def test_a_remote_task_is_reported_only_if_all_its_ports_refuse(
    node: dict[str, Any],
    answers: dict[tuple[str, int], str],
    monkeypatch: pytest.MonkeyPatch,
    *,
    is_reported: bool,
) -> None:
    service = {"ID": "s", "Spec": {"Name": "web"}, "Endpoint": {"Ports": [HOST_PORT, INGRESS_PORT]}}
    status = {
        "State": "running",
        "Timestamp": "2023-11-14T22:00:00Z",
        "PortStatus": {"Ports": [HOST_PORT]},
    }
    objects = {
        "/tasks": [{"ServiceID": "s", "NodeID": "n", "Status": status}],
        "/nodes": [{"ID": "n", **node}],
    }
    monkeypatch.setattr(ports_on_other_nodes, "read_containers", lambda _: [])
    monkeypatch.setattr(ports_on_other_nodes, "list_services", lambda _: [SwarmService(service)])
    monkeypatch.setattr(
        ports_on_other_nodes, "query_engine", lambda _, path: objects[path.split("?")[0]]
    )
    found = ports_on_other_nodes.REFUSING_SERVICES.read(Context(FakeProbes(connections=answers)))
    assert [(each["published"], each["target"]) for each in found] == [(80, 8080)] * is_reported

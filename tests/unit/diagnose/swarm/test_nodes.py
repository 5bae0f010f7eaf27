"""What a manager sees of the Swarm's nodes, on machines made of recorded answers."""

from __future__ import annotations

import json
from pathlib import Path

from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.engine.facts import SOCKET
from nodeagent.diagnose.swarm.membership import SWARM_ENGINE
from nodeagent.diagnose.swarm.nodes import SWARM_NODES
from nodeagent.machine.probes.protocol import HttpResponse
from tests.unit.diagnose.probes import FakeProbes

FACTS = Path(__file__).parents[3] / "golden" / "facts.server.json"
INFO = {
    "LocalNodeState": "active",
    "Error": "",
    "NodeID": "x",
    "ControlAvailable": True,
    "RemoteManagers": None,
}
NODE = {
    "ID": "oc1a2cqyouv0ju0o32dg4rd23",
    "Description": {"Hostname": "worker-d1"},
    "Spec": {"Role": "worker", "Availability": "active"},
    "Status": {"State": "ready", "Addr": "10.10.6.21"},
}


def manager_with(**info: str) -> FakeProbes:
    probes = FakeProbes(
        commands={("systemctl", "show", "-p"): "Id=docker.service\nActiveState=active"}
    )
    probes.answers[f"{SOCKET}/info"] = HttpResponse(200, {}, {"Swarm": INFO | info})
    return probes


def test_a_manager_with_a_stale_error_is_active_as_for_the_agent() -> None:
    probes = manager_with(LocalNodeState="error")
    assert SWARM_ENGINE.read(Context(probes))["state"] == "active"


def test_a_manager_reports_the_node_fields_that_the_checks_are_tested_with() -> None:
    """A check once needed a field that only the recorded facts had, and crashed on machines."""
    probes = manager_with()
    probes.answers[f"{SOCKET}/nodes"] = HttpResponse(200, {}, [NODE])
    recorded = json.loads(FACTS.read_text("utf-8"))["sources"]["swarm.nodes"]
    [worker] = [node for node in recorded if node["role"] == "worker"]
    # Release 0.1.0, whose facts these are, has not the last two: checks do without them.
    assert SWARM_NODES.read(Context(probes)) == [{**worker, "zone": "", "held_for": ""}]

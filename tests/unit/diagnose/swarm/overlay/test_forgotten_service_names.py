"""Which tasks count as forgotten."""

from __future__ import annotations

import time
from typing import Any

import pytest

from nodeagent.core import paths
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.engine.facts import SOCKET
from nodeagent.diagnose.swarm.overlay import _DESIRED_RUNNING, UNKNOWN_TASKS
from nodeagent.machine.probes.protocol import HttpResponse
from tests.unit.diagnose.probes import FakeProbes
from tests.unit.diagnose.swarm.test_nodes import INFO, NODE

NETWORK = "x9tw0d0bpa7kq2"
LOST = [{"service": "db", "node": "worker-d1", "network": "inner"}]


def unknown(
    version: str = "29.7.2",
    listed: str = "10.0.1.9",
    age_s: float = 600,
    node_state: str = "ready",
    namespace: str = f"1-{NETWORK[:10]}",
    is_manager: bool = True,
) -> Any:
    probes = FakeProbes(
        files={str(paths.SWARM_MODE): "native\n", f"/run/docker/netns/{namespace}": ""},
        commands={("systemctl", "show", "-p"): "Id=docker.service\nActiveState=active"},
    )
    began = time.strftime("%Y-%m-%dT%H:%M:%S.1Z", time.gmtime(probes.clock()["now"] - age_s))
    network = {"ID": NETWORK, "Spec": {"Name": "inner"}}
    task = {
        "ServiceID": "s",
        "NodeID": NODE["ID"],
        "Status": {"State": "running", "Timestamp": began},
        "NetworksAttachments": [{"Network": network, "Addresses": ["10.0.1.2/24"]}],
    }
    bodies = {
        "/version": {"Version": version},
        "/info": {"Swarm": {**INFO, "ControlAvailable": is_manager}},
        "/nodes": [{**NODE, "Status": {"State": node_state}}],
        "/services": [{"ID": "s", "Spec": {"Name": "db"}}],
        f"/tasks?filters={_DESIRED_RUNNING}": [task],
        f"/networks/{NETWORK}?verbose=true": {
            "Services": {"any": {"Tasks": [{"EndpointIP": listed}]}}
        },
    }
    for path, body in bodies.items():
        probes.answers[f"{SOCKET}{path}"] = HttpResponse(200, {}, body)
    return UNKNOWN_TASKS.read(Context(probes))


def test_a_running_task_that_the_network_does_not_list_is_reported() -> None:
    assert unknown() == LOST


@pytest.mark.parametrize(
    "other",
    [
        {"listed": "10.0.1.2"},
        {"version": "29.8.0"},
        {"version": "28.5.2"},
        {"age_s": 5},
        {"node_state": "down"},
        {"namespace": "1-another000"},
        {"is_manager": False},
    ],
    ids=str,
)
def test_no_task_is_reported_where_its_name_is_known_or_need_not_be(other: dict[str, Any]) -> None:
    assert unknown(**other) == []

"""The Swarm's state, as it is read from the Engine's `GET /info`."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from nodeagent.machine.docker.responses import parse_json, parse_swarm_info


@pytest.mark.parametrize(
    ("state", "node_id", "error", "expected"),
    [
        ("error", "node-1", "", ("active", True)),
        ("error", "node-1", "manager stopped: can't initialize raft node", ("error", False)),
        ("error", "", "", ("error", False)),
        ("active", "node-1", "", ("active", False)),
    ],
)
def test_the_state_error_is_stale_if_the_node_runs_and_has_no_message(
    tmp_path: Path, state: str, node_id: str, error: str, expected: tuple[str, bool]
) -> None:
    info = {"Swarm": {"LocalNodeState": state, "NodeID": node_id, "Error": error}}
    swarm = parse_swarm_info(info, tmp_path)
    assert (swarm.state, swarm.has_stale_error) == expected


def test_equal_specs_and_networks_of_tasks_are_kept_once() -> None:
    attachments = [{"Network": {"ID": "n1"}, "Addresses": ["10.0.1.2/24"]}]
    tasks = [
        {"ServiceID": "web", "Spec": {"ForceUpdate": n % 2}, "NetworksAttachments": attachments}
        for n in range(10)
    ]
    parsed = parse_json(json.dumps(tasks).encode())
    assert parsed == tasks
    assert len({id(task["Spec"]) for task in parsed}) == 2
    assert len({id(task["NetworksAttachments"][0]["Network"]) for task in parsed}) == 1

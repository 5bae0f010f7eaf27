"""The Swarm's state, as it is read from the Engine's `GET /info`."""

from __future__ import annotations

from pathlib import Path

import pytest

from nodeagent.machine.docker.responses import parse_swarm_info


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

"""The function that reads a node's state, with a shell script as a stand-in for nodeagent."""

import pytest

from nodeagent.core import paths
from nodeagent.laptop.ssh import state_on_node


@pytest.mark.parametrize(
    ("status", "with_version", "expected"),
    [
        ('{"agent_version": "0.5.0"}', False, "nodeagent 0.5.0"),
        ('{"agent_version": "0.5.0"}', True, "nodeagent 0.5.0 (build 1f)"),
        ("null", False, "nodeagent 0.5.0 (build 1f)"),
    ],
)
def test_the_version_is_always_reported(tmp_path, monkeypatch, status, with_version, expected):
    launcher = tmp_path / "nodeagent"
    version = "echo 'nodeagent 0.5.0 (build 1f)'"
    launcher.write_text(f"#!/bin/sh\n[ $1 = status ] && echo '{status}' || {version}\n")
    launcher.chmod(0o755)
    monkeypatch.setattr(paths, "LAUNCHER", launcher)
    monkeypatch.setattr(state_on_node, "ask_running_engine", lambda _path: None)
    assert state_on_node.node_state(with_version=with_version).version_line.strip() == expected

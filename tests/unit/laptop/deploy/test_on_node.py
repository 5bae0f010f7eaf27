"""What `deploy` makes of the answers of a manager's sshd."""

from __future__ import annotations

import pytest

from nodeagent.laptop.deploy import on_node


@pytest.mark.parametrize("key", ["listenaddress", "ListenAddress"], ids=["10.4", "10.5"])
def test_the_ssh_ports_are_read_from_each_version_of_openssh(monkeypatch, key):
    monkeypatch.setattr(on_node, "output_of", lambda *_: f"{key} [::]:22\n{key} 0.0.0.0:2222\n")
    monkeypatch.setattr(on_node, "read_text", lambda _path: "")
    monkeypatch.setattr(on_node, "ask_engine", lambda path: {"ID": "a"} if path == "/swarm" else [])
    assert on_node.engine_facts([])["ssh_ports"] == [22, 2222]

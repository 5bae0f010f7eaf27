"""What `deploy` makes of the answers of a manager's sshd and Engine."""

from __future__ import annotations

import http.client
import socket

import pytest

from nodeagent.core import json_records
from nodeagent.laptop.deploy import on_node


@pytest.mark.parametrize("key", ["listenaddress", "ListenAddress"], ids=["10.4", "10.5"])
def test_the_ssh_ports_are_read_from_each_version_of_openssh(monkeypatch, key):
    monkeypatch.setattr(on_node, "output_of", lambda *_: f"{key} [::]:22\n{key} 0.0.0.0:2222\n")
    monkeypatch.setattr(on_node, "read_text", lambda _path: "")
    monkeypatch.setattr(on_node, "ask_engine", lambda path: {"ID": "a"} if path == "/swarm" else [])
    assert on_node.engine_facts([]).ssh_ports == (22, 2222)


def test_only_names_and_labels_of_the_stacks_are_sent_to_the_laptop(monkeypatch):
    spec = {"Name": "a", "Labels": {"b": "c"}, "Data": "hush", "TaskTemplate": {"Env": "hush"}}
    monkeypatch.setattr(on_node, "ask_engine", lambda _path: [{"Spec": spec}])
    sent = json_records.load(on_node.StackLabels, json_records.dump(on_node.stack_labels()))
    assert sent == on_node.StackLabels(({"b": "c"},), ({"Name": "a", "Labels": {"b": "c"}},))


def test_the_lines_of_a_log_that_arrive_are_kept_if_the_rest_never_does(monkeypatch):
    connection = http.client.HTTPConnection("docker")
    connection.sock, engine = socket.socketpair()
    connection.sock.settimeout(0.01)
    monkeypatch.setattr(on_node, "connect_to_engine", lambda _timeout_s: connection)
    with engine, connection.sock:
        engine.sendall(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nline\r\n")
        assert on_node.task_log("t", 5) == b"line"
        assert b"GET /tasks/t/logs?stdout=1&stderr=1&timestamps=1&tail=5 " in engine.recv(999)

"""The kernel lists all listeners before the first connection, where `TaskSockets` stops reading."""

from __future__ import annotations

import contextlib
import os
import socket

from nodeagent.machine.docker.task_sockets import LocalTask, TaskSockets


def test_all_listeners_are_found_among_connections():
    with contextlib.ExitStack() as stack:
        ports = set()
        for _ in range(20):
            address = stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()
            stack.enter_context(socket.create_connection(address))
            ports.add(address[1])
        task = LocalTask("t1", "s1", "", os.getpid(), 0.0, configured_ports=frozenset(ports))
        assert ports <= {each.port for each in TaskSockets().listeners(task) or ()}
        assert TaskSockets().listeners(task._replace(container_id="4f" * 32)) is None

"""The socket of the agent's answers, with both of its ends in one process."""

from __future__ import annotations

import socket
import stat
import threading
from pathlib import Path

import pytest

from nodeagent.core.errors import HostError
from nodeagent.machine.model import JsonObject
from nodeagent.machine.process import threads
from nodeagent.machine.process.threads import StepCallback

STEP_STATES = [{"name": "kernel", "sentence": "größer"}, {"name": "dns", "sentence": "two\nlines"}]


def look(tell: StepCallback) -> None:
    for state in STEP_STATES:
        tell(state)


def test_the_socket_reports_all_steps_to_each_client_and_to_root_alone(tmp_path: Path) -> None:
    path = tmp_path / "steps.sock"
    path.write_text("left by an agent that was killed")
    threads.serve_socket(path, look)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    for _ in range(3):
        told: list[JsonObject] = []
        assert threads.query_socket(path, told.append)
        assert told == STEP_STATES


def test_after_an_error_on_the_socket_the_client_observes_the_steps_itself(tmp_path: Path) -> None:
    errors = [HostError("ask", "Consul", "timeout")]

    def fail_once(tell: StepCallback) -> None:
        tell(STEP_STATES[0])
        if errors:
            raise errors.pop()
        tell(STEP_STATES[1])

    path = tmp_path / "steps.sock"
    threads.serve_socket(path, fail_once)
    told: list[JsonObject] = []
    assert not threads.query_socket(path, told.append)
    assert told == STEP_STATES[:1]
    assert threads.query_socket(path, told.append), "the next one is answered"


def test_an_agent_that_is_gone_stopped_or_busy_is_not_waited_for(tmp_path: Path) -> None:
    path = tmp_path / "steps.sock"
    told: list[JsonObject] = []
    assert not threads.query_socket(path, told.append)
    with socket.socket(socket.AF_UNIX) as silent:
        silent.bind(str(path))
        silent.listen()
        assert not threads.query_socket(path, told.append)
    assert not threads.query_socket(path, told.append), "nobody listens there any more"

    end = threading.Event()
    begun = threading.Event()

    def hang(_tell: StepCallback) -> None:
        begun.set()
        end.wait(30)

    threads.serve_socket(path, hang)
    first = threading.Thread(target=threads.query_socket, args=(path, told.append))
    first.start()
    begun.wait(30)
    try:
        assert not threads.query_socket(path, told.append)
    finally:
        end.set()
        first.join()
    assert told == []


def test_without_a_directory_for_the_socket_there_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(HostError, match="listen at"):
        threads.serve_socket(tmp_path / "gone/steps.sock", look)

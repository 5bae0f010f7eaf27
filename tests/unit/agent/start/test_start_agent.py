"""The agent's background work does not get in the way of a node becoming ready."""

from __future__ import annotations

import threading

import pytest

from nodeagent.agent import start
from nodeagent.agent.converge.cycle import Cycle, State, StepResult

LONG_S = 30.0  # for what takes a moment


@pytest.mark.parametrize("state", ["done", "blocked"])
def test_background_threads_start_once_the_node_gets_no_further(
    state: State, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(start, "HEAD_START_S", 2 * LONG_S)
    begun = threading.Event()
    until = start._start_when_ready(begun.set)
    assert not until(Cycle((StepResult("quorum", "waiting", "a leader"),)))
    assert not begun.wait(0.1)
    assert not until(Cycle((StepResult("quorum", state, ""),))), "the agent never ends"
    assert begun.wait(LONG_S)


def test_background_threads_start_on_a_node_that_never_gets_ready(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(start, "HEAD_START_S", 0.01)
    begun = threading.Event()
    start._start_when_ready(begun.set)
    assert begun.wait(LONG_S)

"""Calls for several machines at the same time."""

from __future__ import annotations

import pytest

from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh.parallel import in_parallel
from nodeagent.machine.clock import SystemClock

ONE, TWO = Target("one", "1", "127.0.0.2", "server"), Target("two", "2", "127.0.0.3", "worker")


def test_ctrl_c_ends_a_call_that_waits() -> None:
    outcomes = []

    def action(target: Target) -> None:
        if target is ONE:
            raise KeyboardInterrupt  # `result` raises it in the main thread, as Ctrl-C would
        try:
            SystemClock().wait(30)
            outcomes.append("waited")
        except KeyboardInterrupt:
            outcomes.append("interrupted")

    with pytest.raises(KeyboardInterrupt):
        in_parallel(action, [ONE, TWO])
    assert outcomes == ["interrupted"]


def test_an_error_lets_the_other_calls_wait() -> None:
    outcomes = []

    def action(target: Target) -> None:
        if target is ONE:
            raise LookupError
        outcomes.append(SystemClock().wait(0.2))

    with pytest.raises(LookupError):
        in_parallel(action, [ONE, TWO])
    assert outcomes == [False]

"""Calls for several machines at the same time."""

from __future__ import annotations

import contextlib
import threading

import pytest

from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh.parallel import in_parallel, shared_property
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


def test_parallel_calls_share_one_value_of_a_property() -> None:
    """Otherwise each would check its machine against the keys that only it has seen."""
    both_inside = threading.Barrier(2)

    class Cluster:
        @shared_property
        def shell(self) -> object:
            with contextlib.suppress(threading.BrokenBarrierError):  # the lock keeps the other out
                both_inside.wait(timeout=0.2)
            return object()

    cluster = Cluster()
    first, second = in_parallel(lambda _: cluster.shell, [ONE, TWO])
    assert first is second

"""How the agent handles termination notices; the servers' part is in clusters/test_drains.py."""

from __future__ import annotations

import math
import threading
from dataclasses import replace

import pytest

from nodeagent.agent.converge.cycle import Cycle
from nodeagent.agent.features.drain.request import DrainClient
from nodeagent.agent.features.drain.shutdown import ShutdownDrain
from nodeagent.core import paths
from nodeagent.machine.model import TerminationNotice
from tests.unit.clusters.native import ready_cluster


class Worker:
    """A disposable worker whose provider announces `notice`."""

    def __init__(self) -> None:
        self.machine = ready_cluster().machines["worker21"]
        self.spec = replace(self.machine.spec, machine="disposable")
        self.drainer = DrainClient(self.spec, self.machine.host, "worker21")
        self.notice: TerminationNotice | None = TerminationNotice("it goes")

    def start_agent(self) -> ShutdownDrain:
        shutdown_drain = ShutdownDrain(self.machine.host, lambda: self.notice)
        shutdown_drain.after_round(self.spec, Cycle(()))
        return shutdown_drain


@pytest.mark.parametrize(("left_s", "within_s"), [(math.inf, 60), (120, 60), (30, 10), (-5, 0)])
def test_new_tasks_get_the_time_that_the_deadline_leaves(left_s: float, within_s: int) -> None:
    worker = Worker()
    worker.notice = TerminationNotice("it goes", worker.machine.clock.now() + left_s + 0.5)
    worker.start_agent().poll_provider()
    request = worker.drainer.current_request()
    assert (request.reason, request.timeout_s, request.is_forced) == ("notice", within_s, True)


def test_a_notice_from_before_the_node_has_joined_is_passed_on_once() -> None:
    worker = Worker()
    worker.machine.files.remove(paths.SWARM_MODE)
    shutdown_drain = worker.start_agent()
    shutdown_drain.poll_provider()
    assert worker.drainer.current_request() is None
    worker.machine.files.write(paths.SWARM_MODE, "native", None)
    shutdown_drain.poll_provider()
    request = worker.drainer.current_request()
    assert request is not None
    worker.machine.clock.wait(2)
    shutdown_drain.poll_provider()
    assert worker.drainer.current_request() == request


def test_a_notice_that_ends_while_the_agent_is_down_cancels_the_drain() -> None:
    worker = Worker()
    worker.start_agent().poll_provider()
    assert worker.drainer.current_request() is not None
    worker.notice = TerminationNotice()
    worker.start_agent().poll_provider()
    assert worker.drainer.current_request() is None


def test_a_provider_that_does_not_answer_at_first_is_asked_again_soon() -> None:
    worker = Worker()
    worker.notice = None
    pauses_s: list[float | None] = []

    class Stop(threading.Event):
        def wait(self, timeout: float | None = None) -> bool:
            pauses_s.append(timeout)
            if len(pauses_s) == 9:
                worker.notice = TerminationNotice()
            if len(pauses_s) == 10:
                self.set()
            return self.is_set()

    worker.start_agent().run(Stop())
    assert pauses_s == [2, 2, 2, 3, 4.5, 6.75, 10.125, 15.1875, 22.78125, 2]

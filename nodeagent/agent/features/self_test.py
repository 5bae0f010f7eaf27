"""Starts the node's self-test when it is due, and shows its result as the step `containers`.

The test is due on a new node, after a change of the Engine or the kernel, when the first other node
has joined, and for as long as it fails. diagnose/self_test.py runs it in a transient unit. The step
is always done, so a failure keeps nothing waiting, and never stops, drains or restarts a node.
"""

from __future__ import annotations

from dataclasses import replace

from nodeagent.agent.converge.changes import BackgroundJob, StartTransientUnit
from nodeagent.agent.converge.cycle import Cycle
from nodeagent.agent.converge.plan import Plan, Step, done
from nodeagent.core import paths
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.protocols import Host
from nodeagent.shared.fixes import Fix
from nodeagent.shared.records.self_test_records import FAILED, Conditions, SelfTest
from nodeagent.spec.spec import NodeSpec

JOB = StartTransientUnit(
    paths.SELF_TEST_UNIT,
    "test whether containers work on this node",
    (str(paths.LAUNCHER), "self-test"),
    ("RuntimeMaxSec=180", "LogLevelMax=notice"),
)
# The interval doubles while the test does not pass, because each failure runs `diagnose`.
MIN_INTERVAL_S = 15.0
MAX_INTERVAL_S = 300.0


@frozen_dataclass
class SelfTestState:
    conditions: Conditions
    recorded: SelfTest | None


class SelfTestTimer:
    """Starts the job on a ready node whose step has no result, or a failure."""

    def __init__(self, host: Host) -> None:
        self._job = BackgroundJob(host, JOB)

    def after_round(self, _spec: NodeSpec, cycle: Cycle) -> None:
        if not cycle.is_ready:
            return
        codes = {result.code for result in cycle.results}
        if codes.isdisjoint(("self-test-due", "self-test-failed")):
            self._job.min_interval_s = 0.0
        elif self._job.start():
            doubled_s = 2 * self._job.min_interval_s
            self._job.min_interval_s = min(max(doubled_s, MIN_INTERVAL_S), MAX_INTERVAL_S)


def observe(spec: NodeSpec, host: Host) -> SelfTestState:
    info = host.engine.info()
    has_peers = not spec.is_server or sum(each.alive for each in host.consul.members()) > 1
    conditions = Conditions(
        node=host.network.hostname(),
        engine=info.version if info else "",
        kernel=(host.files.read(paths.KERNEL_RELEASE) or "").strip(),
        has_peers=has_peers,
    )
    return SelfTestState(conditions, SelfTest.parse(host.files.read(paths.SELF_TEST)))


def diff(_spec: NodeSpec, state: SelfTestState) -> Plan:
    recorded = state.recorded
    if recorded is not None and recorded.has_passed_under(state.conditions):
        return done("a test container has worked")
    if recorded is None or not recorded.cause:
        return done("a container has not been tested yet", code="self-test-due")
    cause = f": {recorded.public_cause}" if recorded.public_cause else ""  # workers read the notice
    notice = f"{FAILED}{cause}; `diagnose` has the details"
    plan = done(f"{FAILED}: {recorded.cause}", notice=notice, code="self-test-failed")
    return replace(plan, fixes=tuple(map(Fix, recorded.fix)))


STEP = Step("containers", requires=("engine", "quorum"), observe=observe, diff=diff, is_vital=False)

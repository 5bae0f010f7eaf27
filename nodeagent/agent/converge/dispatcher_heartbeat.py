"""Keeps a manager's tasks running while it is demoted.

A node sends its heartbeats to the Swarm through its own manager. A demoted manager takes up to 8 s
to stop, and the node's attempts to reconnect then back off for up to 16 s more (swarmkit
manager/manager.go, agent/agent.go). The leader replaces a node's tasks after three heartbeat
periods without one, which is 15 s by default.

The leader sets that deadline at each heartbeat, from the period at that time. So the period is
lengthened until the node has sent one heartbeat, and restored before the demotion. Meanwhile a
label on the Swarm has the original period.
"""

from __future__ import annotations

from nodeagent.agent.converge.changes import Change
from nodeagent.agent.converge.markers import GracePeriod
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import SwarmInfo
from nodeagent.machine.polling import attempts
from nodeagent.machine.protocols import Host

ORIGINAL_PERIOD_LABEL = "nodeagent.dispatcher-heartbeat"  # in ns
LONG_PERIOD_NS = 20 * 10**9  # leaves at least two periods, or 40 s, for the demotion
MARGIN_S = 1.5  # the leader adds up to 0.5 s to a period, and the heartbeat has to reach it
ABANDONED_S = 60.0  # a period that is long for this time was left by an interrupted demotion


@frozen_dataclass
class RestorePeriod:
    """Give the Swarm its original heartbeat period back."""

    period_ns: int

    def __str__(self) -> str:
        return f"restore the Swarm's dispatcher heartbeat of {self.period_ns / 10**9:g} s"

    def apply(self, host: Host) -> None:
        host.engine.swarm_set_heartbeat(self.period_ns, {ORIGINAL_PERIOD_LABEL: None})


def extend_own_deadline(host: Host) -> None:
    """Have the leader wait longer for this manager's next heartbeat; raises HostError."""
    engine = host.engine.info()
    if engine is None:
        return
    period_ns = original_period_ns(engine.swarm) or engine.swarm.heartbeat_ns
    if not 0 < period_ns < LONG_PERIOD_NS:
        return
    host.engine.swarm_set_heartbeat(LONG_PERIOD_NS, {ORIGINAL_PERIOD_LABEL: str(period_ns)})
    for _ in attempts(host.clock, interval_s=0.5, timeout_s=period_ns / 10**9 + MARGIN_S):
        pass  # until the next heartbeat, which the Engine does not show
    RestorePeriod(period_ns).apply(host)


def original_period_ns(swarm: SwarmInfo) -> int:
    """Return the period that a demotion has replaced; 0 if there is none."""
    label = swarm.labels.get(ORIGINAL_PERIOD_LABEL, "")
    return int(label) if label.isdecimal() else 0


def restore_if_abandoned(period_ns: int, grace: GracePeriod) -> list[Change]:
    """Return the changes that restore the original period, if the demoted node has not."""
    if not period_ns:
        return [grace.clear()] if grace.is_started else []
    elapsed_s = grace.elapsed_s()
    if elapsed_s is None:
        return [grace.start()]
    return [RestorePeriod(period_ns), grace.clear()] if elapsed_s >= ABANDONED_S else []

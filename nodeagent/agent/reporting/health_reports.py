"""Reports the node's health after each round: to Consul's TTL checks, and for Prometheus."""

from __future__ import annotations

import logging
from dataclasses import dataclass, field

from nodeagent.agent.converge.cycle import Cycle
from nodeagent.agent.reporting import prometheus_metrics
from nodeagent.agent.reporting.write_status_json import StatusFile
from nodeagent.agent.steps.consul import register_node_services
from nodeagent.agent.steps.consul import run_consul as consul
from nodeagent.agent.steps.engine import apply_options as engine
from nodeagent.core.errors import HostError
from nodeagent.core.redaction import redact
from nodeagent.machine.model import Health, service_id
from nodeagent.machine.protocols import Host
from nodeagent.shared.reports.node_status import describe_step

log = logging.getLogger(__name__)

REPEAT_S = 15.0  # after which an unchanged report is sent again; half the loop's longest sleep


@dataclass
class _LastReport:
    """What was reported last, and when. Its age shows the reader whether the agent runs."""

    content: object = None
    sent_at: float = 0.0  # by the monotonic clock

    def is_due(self, content: object, now: float, cycle: Cycle) -> bool:
        """Whether to report. Repeating a report is left to full rounds, which are never far."""
        is_old = now - self.sent_at > REPEAT_S
        return content != self.content or (is_old and not cycle.is_partial)


@dataclass
class HealthReports:
    """Reports when something has changed, and else every REPEAT_S. Failures are only logged."""

    host: Host
    _to_consul: _LastReport = field(default_factory=_LastReport)
    _to_prometheus: _LastReport = field(default_factory=_LastReport)
    _engine_health: Health = "critical"  # as it was last reported to Consul

    def update_consul(self, cycle: Cycle) -> None:
        """Update the TTL checks of this node and of its Engine.

        Other nodes read the node's state there, and take an expired check to mean that the agent is
        down.
        """
        healths = (_node_health(cycle), self._current_engine_health(cycle))
        report = (healths, cycle.stable_message)
        now = self.host.clock.monotonic()
        if not self._to_consul.is_due(report, now, cycle):
            return
        if cycle.state_of(consul.STEP) in ("waiting", "failing", "changing"):
            return  # Consul is known not to answer
        status_line = catalogue_status_line(cycle)
        try:
            registered = self._registered_ids(cycle)
            for name, health in zip(
                register_node_services.TTL_CHECKED_SERVICES, healths, strict=True
            ):
                service = service_id(name)
                if service in registered:
                    self.host.consul.update_ttl_check(service, health, status_line)
        except HostError as error:
            log.debug("%s", error)
            return
        self._to_consul = _LastReport(report, now)
        self._engine_health = healths[1]

    def _registered_ids(self, cycle: Cycle) -> set[str]:
        """Return the ids of this node's services; Consul is queried unless the cycle shows them."""
        if cycle.state_of(register_node_services.STEP) == "done":
            return set(map(service_id, register_node_services.TTL_CHECKED_SERVICES))
        return set(self.host.consul.services())

    def _current_engine_health(self, cycle: Cycle) -> Health:
        state = cycle.state_of(engine.STEP)
        if state == "held":  # the step has not run
            return self._engine_health
        return "passing" if state in ("done", "due") else "critical"

    def write_metrics(self, status: StatusFile, cycle: Cycle) -> None:
        """Write the metrics if this process is the agent; `apply` writes no status file either."""
        if status.files is None:
            return
        now = self.host.clock.monotonic()
        body = status.body
        if not self._to_prometheus.is_due(body["state"], now, cycle):
            return
        self._to_prometheus = _LastReport(body["state"], now)
        try:
            prometheus_metrics.publish(self.host, status.about, body)
        except HostError as error:
            log.debug("%s", error)


def _node_health(cycle: Cycle) -> Health:
    if cycle.is_ready:
        return "passing"
    if cycle.is_blocked and not cycle.paused:
        return "critical"
    return "warning"


def catalogue_status_line(cycle: Cycle) -> str:
    """Return the node's state without the errors and the values of its spec that a step quotes.

    Every worker can read this line in Consul's catalogue. A step that waits says for what, and
    quotes another program only after a colon.
    """
    worst = cycle.worst_result
    if worst is None:
        return redact(cycle.message)
    pause = f"{redact(cycle.paused)}; " if cycle.paused else ""
    detail = "nodeagent status on that node says more"
    if worst.state == "waiting":
        detail = redact(worst.message.partition(": ")[0])
    return pause + describe_step(worst.name, worst.state, detail)

"""The agent's thread for failing services: a manager publishes them, and every node answers."""

from __future__ import annotations

import logging
import math
import threading
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from nodeagent.agent.converge.cycle import Cycle
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.machine.model import short_hostname
from nodeagent.machine.process import threads
from nodeagent.machine.protocols import Host
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec.spec import NodeSpec

if TYPE_CHECKING:
    from nodeagent.agent.features.service_failures.answers import TaskReporter
    from nodeagent.agent.features.service_failures.publish import FailurePublisher

log = logging.getLogger(__name__)

INTERVAL_S = 60.0  # between two runs if there is no event
SAMPLE_INTERVAL_S = 2.0  # while the sockets of a task that fails its health check are sampled
RETRY_S = 5.0  # after a failure to publish or to answer
RETRY_FOR_S = 120.0  # after the last success; a non-manager then waits for events
MIN_PUBLISH_INTERVAL_S = 2.0  # there are many events when many tasks start


@dataclass
class FailuresThread:
    """Decides when `FailurePublisher` and `TaskReporter` run, by the monotonic clock."""

    host: Host
    _spec: NodeSpec | None = None
    _wake_event: threading.Event = field(default_factory=threading.Event)
    _swarm_event: threading.Event = field(default_factory=threading.Event)
    _consul_event: threading.Event = field(default_factory=threading.Event)
    _publisher: FailurePublisher | None = None  # only a manager needs it
    _reporter: TaskReporter | None = None  # needed only once a service has failed
    _has_unseen_event: bool = False  # since the publisher's last success
    _publish_tried_at: float = -math.inf
    _published_at: float = -math.inf
    _publish_due_at: float = math.inf  # infinite while no service is suspect
    _answer_due_at: float = math.inf

    def after_round(self, spec: NodeSpec, _cycle: Cycle) -> None:
        """Use this spec from now on; any thread can call it."""
        is_first = self._spec is None
        self._spec = spec
        if is_first:
            self.on_consul_event()
            self.on_swarm_event()

    def on_swarm_event(self) -> None:
        """Note that a service or a task may have changed; any thread can call it."""
        self._swarm_event.set()
        self._wake_event.set()

    def on_consul_event(self) -> None:
        """Note that there may be a new request or report; any thread can call it."""
        self._consul_event.set()
        self._wake_event.set()

    def run(self, stop: threading.Event) -> None:
        """Publish and answer until `stop` is set."""
        threads.run_on_events(self.reconcile, self._wake_event, stop)

    def reconcile(self) -> float:
        """Do what is due; return the seconds until the next run, if no event comes."""
        spec = self._spec
        if spec is None:
            return INTERVAL_S
        keys = KvKeys(spec.key_prefix)
        now = self.host.clock.monotonic()
        if self._consul_event.is_set():
            self._consul_event.clear()
            self._answer_due_at = now
            if self._publish_due_at < math.inf:
                self._publish_soon()
        if self._swarm_event.is_set() and spec.is_server:
            self._swarm_event.clear()
            self._publish_soon()
        if now >= self._answer_due_at:
            pause_s = self._answer(keys)
            self._answer_due_at = self.host.clock.monotonic() + pause_s
        if now >= self._publish_due_at:
            pause_s = self._publish(keys)
            self._publish_due_at = self.host.clock.monotonic() + pause_s
        due_at = min(self._answer_due_at, self._publish_due_at)
        return min(max(due_at - self.host.clock.monotonic(), 0), INTERVAL_S)

    def _answer(self, keys: KvKeys) -> float:
        """Answer the requests; return the seconds until the next check, because requests expire."""
        try:
            node = short_hostname(self.host.network.hostname())
            if self.host.consul.get(keys.diagnosis_request(node)):
                from nodeagent.agent.features.service_failures.answers import (
                    answer_diagnosis_request,
                )

                answer_diagnosis_request(self.host, keys, node)
            if self._reporter is None:
                if not self.host.consul.get(keys.service_failures, keys.task_reports(node)):
                    return math.inf
                from nodeagent.agent.features.service_failures.answers import TaskReporter

                self._reporter = TaskReporter(self.host)
            has_reports = self._reporter.answer(keys)
        except HostError as error:
            log.debug("%s", error)
            return RETRY_S
        if not has_reports:
            return math.inf
        return SAMPLE_INTERVAL_S if self._reporter.is_sampling else INTERVAL_S

    def _publish_soon(self) -> None:
        self._has_unseen_event = True
        self._publish_due_at = self._publish_tried_at + MIN_PUBLISH_INTERVAL_S

    def _publish(self, keys: KvKeys) -> float:
        """Update the record of failures; return the seconds until the next time."""
        from nodeagent.agent.features.service_failures.publish import FailurePublisher

        self._publisher = self._publisher or FailurePublisher(self.host)
        now = self._publish_tried_at = self.host.clock.monotonic()
        try:
            if not self.host.systemd.unit(paths.ENGINE_UNIT).is_active:  # a request would start it
                return math.inf
            pause_s = self._publisher.publish(keys, is_after_event=self._has_unseen_event)
        except HostError as error:
            log.debug("%s", error)
            return RETRY_S if now - self._published_at < RETRY_FOR_S else math.inf
        self._has_unseen_event, self._published_at = False, now
        return pause_s

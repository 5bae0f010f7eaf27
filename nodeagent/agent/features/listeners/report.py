"""On every node, reports to the servers what listens in its tasks."""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NamedTuple

from nodeagent.agent.converge.swarm_copies import data_root
from nodeagent.core import json_records
from nodeagent.machine.docker.task_sockets import LocalTask, TaskSockets
from nodeagent.machine.docker.watcher import RESCAN_INTERVAL_S
from nodeagent.machine.linux.proc_net import Socket
from nodeagent.machine.model import ABSENT, Op
from nodeagent.machine.protocols import Host
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.listener_records import (
    MAX_PORTS,
    MAX_START_S,
    MAX_TASKS,
    NodeListeners,
    TaskListeners,
)

INTERVAL_S = 10.0  # between two samples of a task that is new, or whose sockets have just changed
SETTLED_INTERVAL_S = 30.0  # between two samples of any other task
RESYNC_S = 300.0  # between two comparisons with Consul, which may have been restored
NEW_S = 30.0  # a younger task is reported only if it listens, so most jobs cause no write
UNKNOWN_START_S = 120  # is assumed for a task whose start was not seen


class _Sample(NamedTuple):
    at: float  # in s since 1970
    sockets: frozenset[Socket]
    is_settled: bool  # the sample before it had the same sockets


@dataclass
class ListenerReporter:
    """Keeps this node's report in Consul up to date. It writes only if the report has changed."""

    host: Host
    sockets: TaskSockets = field(default_factory=TaskSockets)
    _samples: dict[str, _Sample] = field(default_factory=dict)  # the last one, by the task's id
    _stored: NodeListeners = field(default_factory=NodeListeners)
    _data_root: Path = Path()
    # By the monotonic clock:
    _data_root_at: float = -math.inf
    _synced_at: float = -math.inf

    def report(self, keys: KvKeys) -> None:
        """Sample the tasks, and write the report if it differs; raises HostError."""
        key = keys.listeners(self.host.network.hostname())
        now = self.host.clock.monotonic()
        if now - self._synced_at >= RESYNC_S:
            self._stored = NodeListeners.parse(self.host.consul.get(key).get(key, ABSENT).value)
            self._synced_at = now
        if now - self._data_root_at >= RESCAN_INTERVAL_S:
            self._data_root, self._data_root_at = data_root(self.host), now
        tasks = sorted(self.sockets.tasks(self._data_root))[:MAX_TASKS]
        self._samples = {task.id: sample for task in tasks if (sample := self._sample(task))}
        report = NodeListeners({task.id: each for task in tasks if (each := self._entry(task))})
        if report == self._stored:
            return
        write = Op("set", key, json_records.dump(report)) if report.by_task else Op("delete", key)
        self.host.consul.transact(write)
        self._stored = report

    def _sample(self, task: LocalTask) -> _Sample | None:
        """Return a new sample if one is due, or else the last; None if the task has ended."""
        now, last = self.host.clock.now(), self._samples.get(task.id)
        is_old = now - task.began_at > MAX_START_S
        if last and last.is_settled and is_old and 0 <= now - last.at < SETTLED_INTERVAL_S:
            return last
        listeners = self.sockets.listeners(task)
        if listeners is None:
            return None
        sockets = frozenset(listeners)
        return _Sample(now, sockets, is_settled=last is not None and last.sockets == sockets)

    def _entry(self, task: LocalTask) -> TaskListeners | None:
        """Return what to report about a task. A change counts once two samples have shown it."""
        sample, stored = self._samples.get(task.id), self._stored.by_task.get(task.id)
        if sample is None:
            return None
        age_s = sample.at - task.began_at
        if not sample.is_settled or (not sample.sockets and age_s < NEW_S):
            return stored
        ports = {each.port for each in sample.sockets if not each.address.is_loopback}
        entry = replace(
            stored or TaskListeners(service_id=task.service_id, since=int(task.began_at)),
            endpoints=tuple(sorted(each.endpoint for each in sample.sockets)[:MAX_PORTS]),
            ports=tuple(sorted(ports)[:MAX_PORTS]),
        )
        earlier_ports = stored.ports if stored else ()
        if entry.ports == earlier_ports:
            return entry
        if not set(entry.ports).issubset(earlier_ports):
            start_s = max(age_s - INTERVAL_S, 0) if age_s <= MAX_START_S else UNKNOWN_START_S
            entry = replace(entry, start_s=int(start_s))
        return replace(entry, since=int(sample.at))

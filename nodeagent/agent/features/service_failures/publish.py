"""On a manager, keeps the record of failing services in Consul up to date.

The agent only notices failures (notice_failures.py). Their reason codes rest on text from workers,
so it gets them from a process without privileges: the verb `explain-failures`.

Every write makes all agents read the record. So only news is written at once: a service begins or
stops to fail, fails in a way that is not in `FailureRecord.published`, or a node has answered.
Other changes, such as a count, wait the longer the older the failure is. All managers decide that
from the record itself, so none repeats or reverts another's write.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from nodeagent.agent.features.earlier_releases.legacy_failure_record import parse_legacy_record
from nodeagent.agent.features.service_failures import read_swarm, task_requests
from nodeagent.agent.features.service_failures.consul_records import FailureRecord, ListedFailure
from nodeagent.agent.features.service_failures.explanation_input import (
    ExplanationRequest,
    TaskReport,
)
from nodeagent.agent.features.service_failures.explanation_intervals import (
    MAX_INTERVAL_AFTER_EVENT_S,
    MAX_INTERVAL_IF_RUNNING_S,
    MAX_INTERVAL_S,
    MIN_INTERVAL_S,
    MIN_REWRITE_S,
    REFRESH_S,
    backoff_s,
)
from nodeagent.agent.features.service_failures.notice_failures import list_symptoms, looks_healthy
from nodeagent.agent.features.service_failures.swarm_lookup import Swarm
from nodeagent.core import json_records, paths
from nodeagent.core.errors import HostError
from nodeagent.machine.model import ABSENT, Op
from nodeagent.machine.process import subprocesses
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.records.kv_keys import KvKeys

log = logging.getLogger(__name__)

MAX_DIGESTS = 24  # for one service
EXPLAIN_TIMEOUT_S = 30.0


@dataclass
class FailurePublisher:
    """Times are by the monotonic clock, because the managers' clocks may differ."""

    host: Host
    _inputs: object = None  # the suspects' versions and counts, and the reports, at the last read
    _read_at: float = -math.inf
    _has_unread_event: bool = False
    _record_index: int = 0
    _written_at: float = 0.0  # when that index was first seen
    _published: Mapping[str, tuple[str, ...]] | None = None
    _news_at: float = 0.0
    _symptoms: set[Hashable] = field(default_factory=set)  # at the last read
    _new_symptom_at: float = 0.0
    _explain_due_at: float = math.inf  # even without a new symptom; infinite if all looks healthy

    def publish(self, keys: KvKeys, *, is_after_event: bool) -> float:
        """Update the record; return the seconds until the next call, if no event comes.

        Raises HostError if this node is not a manager.
        """
        self._has_unread_event |= is_after_event
        try:
            return self._publish(keys)
        except (KeyError, TypeError, ValueError, AttributeError) as error:
            raise HostError("read", "the Swarm's tasks", f"unclear answer: {error!r}") from error

    def _publish(self, keys: KvKeys) -> float:
        """Read Consul before the Swarm, so that an older view cannot overwrite a newer one."""
        entries = self.host.consul.get(keys.service_failures, keys.unschedulable_tasks)
        entry = entries.get(keys.service_failures, ABSENT)
        before = FailureRecord.parse(entry.value)
        self._note_record(before, entry.index)
        services = read_swarm.list_services(self.host.engine.query)
        suspects = read_swarm.select_suspects(services, before.service_names)
        reports = self._read_reports(keys, before)
        inputs = ([_progress(service) for service in suspects], set(reports))
        now = self.host.clock.monotonic()
        due_in_s = self._read_due_at(suspects) - now
        if inputs == self._inputs and suspects and not _quotes_errors(before):
            if self._is_at_rest(suspects, before):
                return math.inf
            if due_in_s > 0:
                return due_in_s
        if inputs != self._inputs and not before.failures:
            self._news_at = now

        record = self._make_record(services, suspects, before, reports)
        writes = []
        if record is not None and self._needs_write(before, record):
            text = replace(record, written_at=self.host.clock.now()).dump()
            writes.append(Op("cas", keys.service_failures, text, index=entry.index))
        # Workers of 0.2.0 would believe it for ever. A server of 0.2.0 writes it again.
        legacy_text = entries.get(keys.unschedulable_tasks, ABSENT).value
        is_due = writes or not suspects or self._inputs is None
        if any(parse_legacy_record(legacy_text)) and is_due:
            writes.append(Op("delete", keys.unschedulable_tasks))
        if writes and not self.host.consul.transact(*writes):
            return MIN_INTERVAL_S
        self._inputs, self._read_at, self._has_unread_event = inputs, now, False
        if record is not None and record.published != before.published:
            self._news_at = now
        return self._read_due_at(suspects) - now if suspects else math.inf

    def _note_record(self, record: FailureRecord, index: int) -> None:
        """Note when any manager last wrote the record, and when it last had news."""
        now = self.host.clock.monotonic()
        if index != self._record_index:
            self._record_index, self._written_at = index, now
        if record.published != self._published:
            self._published, self._news_at = record.published, now

    def _is_at_rest(self, suspects: Sequence[SwarmService], record: FailureRecord) -> bool:
        """Whether the suspects have long been healthy. A global service is always a suspect."""
        is_quiet = self._read_at - self._news_at > MAX_INTERVAL_S
        return is_quiet and not record.failures and all(map(read_swarm.is_settled, suspects))

    def _read_due_at(self, suspects: Sequence[SwarmService]) -> float:
        """Return when the tasks are to be read again."""
        limit_s = MAX_INTERVAL_AFTER_EVENT_S if self._has_unread_event else MAX_INTERVAL_S
        if not all(map(read_swarm.is_suspect, suspects)):
            limit_s = MAX_INTERVAL_IF_RUNNING_S
        interval_s = min(backoff_s(self._read_at - self._news_at), limit_s)
        return min(self._read_at + interval_s, self._explain_due_at)

    def _needs_write(self, before: FailureRecord, record: FailureRecord) -> bool:
        if record.published != before.published or record.service_names != before.service_names:
            return True
        if not record.failures:
            return False
        if _quotes_errors(before):
            return True
        now = self.host.clock.monotonic()
        delay_s = REFRESH_S
        if record.failures != before.failures:
            delay_s = min(max(self._written_at - self._news_at, MIN_REWRITE_S), REFRESH_S)
        return now - self._written_at >= delay_s

    def _read_reports(self, keys: KvKeys, record: FailureRecord) -> dict[str, TaskReport]:
        if not record.requests:
            return {}
        key_by_node = {request.node: keys.task_reports(request.node) for request in record.requests}
        entries = self.host.consul.get(*key_by_node.values())
        texts = {node: entries.get(key, ABSENT).value for node, key in key_by_node.items()}
        return task_requests.accepted_reports(record.requests, texts)

    def _make_record(
        self,
        services: Sequence[SwarmService],
        suspects: Sequence[SwarmService],
        before: FailureRecord,
        reports: Mapping[str, TaskReport],
    ) -> FailureRecord | None:
        """Return the record as it should be now; None if there is no need to find that out yet."""
        unhealthy: list[SwarmService] = []
        if suspects:
            query, now = self.host.engine.query, self.host.clock.now()
            swarm = Swarm(read_swarm.read_swarm_state(query, services, suspects, now))
            unhealthy = [
                service
                for service in suspects
                if service.name in before.service_names or not looks_healthy(swarm, service)
            ]
        if not unhealthy:
            self._symptoms, self._explain_due_at = set(), math.inf
            return FailureRecord()
        symptoms = list_symptoms(swarm, unhealthy) | {("answered", each) for each in reports}
        if not self._is_time_to_explain(symptoms, before):
            return None
        state = task_requests.with_reports(swarm.state, reports)
        failures = _explain(ExplanationRequest([service.name for service in unhealthy], state))
        failing = {failure.service for failure in failures}
        requests = task_requests.choose_requests(swarm, failing, before.requests)
        record = FailureRecord(failures=failures, requests=requests)
        return replace(record, published=_digests(record, before, unhealthy, reports))

    def _is_time_to_explain(self, symptoms: set[Hashable], record: FailureRecord) -> bool:
        """Return whether to explain now, and if so, set the next time.

        That takes a process. It is worth one for a new symptom, and then at growing intervals,
        because a task that waits becomes a fault as time passes.
        """
        now = self.host.clock.monotonic()
        known = self._symptoms | {request.signature for request in record.requests}
        self._symptoms = symptoms
        if symptoms - known:
            self._new_symptom_at = now
        elif now < self._explain_due_at and not _quotes_errors(record):
            return False
        self._explain_due_at = now + backoff_s(now - self._new_symptom_at)
        return True


def _explain(request: ExplanationRequest) -> tuple[ListedFailure, ...]:
    """Return the failures of the request's services, the worst first; raises HostError."""
    try:
        answer = subprocesses.run(
            str(paths.LAUNCHER),
            "explain-failures",
            input_text=json_records.dump(request),
            timeout_s=EXPLAIN_TIMEOUT_S,
        )
    except HostError as error:
        log.warning("workers do not learn why services fail: %s", error)
        raise
    return json_records.load(FailureRecord, answer).failures


def _digests(
    record: FailureRecord,
    before: FailureRecord,
    services: Sequence[SwarmService],
    reports: Mapping[str, TaskReport],
) -> dict[str, tuple[str, ...]]:
    """Return `published` for a record: its services' earlier digests, and any new one."""
    versions = {service.name: service.version for service in services}
    published = {name: before.published.get(name, ()) for name in record.service_names}
    for failure in record.failures:
        name, why = failure.service, failure.reason
        asked = sorted(each.signature for each in record.requests if each.service == name)
        answered = [signature for signature in asked if signature in reports]
        digest = task_requests.digest(
            versions[name], why.kind, why.nodes, failure.is_transient, asked, answered
        )
        if digest not in published[name]:
            published[name] = (*published[name], digest)[-MAX_DIGESTS:]
    return published


def _quotes_errors(record: FailureRecord) -> bool:
    """Whether a server of an earlier release has written failures, which have to be replaced."""
    return bool(record.failures) and not record.has_only_names


def _progress(service: SwarmService) -> tuple[object, ...]:
    """Return what changes when a service is updated, or one of its tasks starts or ends."""
    counts = service.running_tasks, service.desired_tasks, service.completed_tasks
    return service.id, service.version, counts

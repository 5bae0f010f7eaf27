"""On a manager, keeps the record of failing services in Consul up to date.

Every write makes all agents read the record. So only news is written at once: a service begins or
stops to fail, fails in a way that is not in `FailureRecord.published`, or a node has answered.
Other changes, such as a count, wait the longer the older the failure is. All managers decide that
from the record itself, so none repeats or reverts another's write.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from nodeagent.agent.features.service_failures import read_swarm
from nodeagent.agent.features.service_failures.model import TaskReport
from nodeagent.agent.features.service_failures.shared_records import (
    REFRESH_S,
    FailureRecord,
    list_failures,
    parse_legacy_record,
)
from nodeagent.core.errors import HostError
from nodeagent.machine.model import ABSENT, JsonObject, Op
from nodeagent.machine.protocols import Host
from nodeagent.shared.records.kv_keys import KvKeys

# The tasks are read again after a quarter of the time since the last news, within these limits.
BACKOFF_FACTOR = 0.25
MIN_INTERVAL_S = 2.0
MAX_INTERVAL_S = 60.0
MAX_INTERVAL_AFTER_EVENT_S = 8.0
MAX_INTERVAL_IF_RUNNING_S = 4.0  # no event says that a task has run long enough to count as mended
MIN_REWRITE_S = 5.0  # between two writes without news
MAX_DIGESTS = 24  # for one service


@dataclass
class FailurePublisher:
    """Times are by the monotonic clock, because the managers' clocks may differ."""

    host: Host
    _inputs: object = None  # the suspects' versions and counts, and the reports, at the last read
    _read_at: float = float("-inf")
    _has_unread_event: bool = False
    _record_index: int = 0
    _written_at: float = 0.0  # when that index was first seen
    _published: Mapping[str, tuple[str, ...]] | None = None
    _news_at: float = 0.0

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
        due_in_s = self._read_at + self._interval_s(suspects) - now
        if inputs == self._inputs and suspects and not _quotes_errors(before):
            if self._is_at_rest(suspects, before):
                return float("inf")
            if due_in_s > 0:
                return due_in_s
        if inputs != self._inputs and not before.failures:
            self._news_at = now

        record = self._explain(services, suspects, before, reports) if suspects else FailureRecord()
        writes = []
        if self._needs_write(before, record):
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
        if record.published != before.published:
            self._news_at = now
        return self._interval_s(suspects) if suspects else float("inf")

    def _note_record(self, record: FailureRecord, index: int) -> None:
        """Note when any manager last wrote the record, and when it last had news."""
        now = self.host.clock.monotonic()
        if index != self._record_index:
            self._record_index, self._written_at = index, now
        if record.published != self._published:
            self._published, self._news_at = record.published, now

    def _is_at_rest(self, suspects: Sequence[JsonObject], record: FailureRecord) -> bool:
        """Whether the suspects have long been healthy. A global service is always a suspect."""
        is_quiet = self._read_at - self._news_at > MAX_INTERVAL_S
        return is_quiet and not record.failures and all(map(read_swarm.is_settled, suspects))

    def _interval_s(self, suspects: Sequence[JsonObject]) -> float:
        """Return the time between two reads of the tasks."""
        limit_s = MAX_INTERVAL_AFTER_EVENT_S if self._has_unread_event else MAX_INTERVAL_S
        if len(read_swarm.select_suspects(suspects, ())) < len(suspects):
            limit_s = MAX_INTERVAL_IF_RUNNING_S
        quiet_s = self._read_at - self._news_at
        return min(max(BACKOFF_FACTOR * quiet_s, MIN_INTERVAL_S), limit_s)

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
        from nodeagent.agent.features.service_failures.task_requests import accepted_reports

        key_by_node = {request.node: keys.task_reports(request.node) for request in record.requests}
        entries = self.host.consul.get(*key_by_node.values())
        texts = {node: entries.get(key, ABSENT).value for node, key in key_by_node.items()}
        return accepted_reports(record.requests, texts)

    def _explain(
        self,
        services: Sequence[JsonObject],
        suspects: Sequence[JsonObject],
        before: FailureRecord,
        reports: Mapping[str, TaskReport],
    ) -> FailureRecord:
        """Return the record as it should be now. A healthy Swarm never needs this import."""
        from nodeagent.agent.features.service_failures import task_requests

        query, now = self.host.engine.query, self.host.clock.now()
        state = read_swarm.read_swarm_state(query, services, suspects, now)
        found = read_swarm.explain_suspects(task_requests.with_reports(state, reports), suspects)
        # A task that starts as usual is not worth waking every agent.
        failures = list_failures(
            [each for each in found if not (each.is_transient and each.severity == "info")],
            services,
        )
        failing = {failure.service for failure in failures}
        requests = task_requests.choose_requests(state, failing, before.requests)
        versions = {service["Spec"]["Name"]: service["Version"]["Index"] for service in services}
        published = {name: before.published.get(name, ()) for name in failing}
        for failure in failures:
            name, why = failure.service, failure.reason
            asked = sorted(each.signature for each in requests if each.service == name)
            answered = [signature for signature in asked if signature in reports]
            digest = task_requests.digest(
                versions[name], why.kind, why.nodes, failure.is_transient, asked, answered
            )
            if digest not in published[name]:
                published[name] = (*published[name], digest)[-MAX_DIGESTS:]
        return FailureRecord(failures=failures, requests=requests, published=published)


def _quotes_errors(record: FailureRecord) -> bool:
    """Whether a server of an earlier release has written failures, which have to be replaced."""
    return bool(record.failures) and not record.has_only_names


def _progress(service: JsonObject) -> tuple[object, ...]:
    """Return what changes when a service is updated, or one of its tasks starts or ends."""
    return service["ID"], service["Version"]["Index"], service.get("ServiceStatus")

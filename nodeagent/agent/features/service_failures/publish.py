"""On a manager, keeps the record of failing services in Consul up to date.

The agent only detects failures. Their reason codes are derived from untrusted text from workers, so
an unprivileged process computes them: the command `explain-failures`.

Every write makes all agents read the record. So only significant changes ("news") are written
immediately: a service starts or stops failing, it fails in a way that is not yet in
`FailureRecord.published`, or a node has answered. Other changes, such as a count, are delayed, and
the delay grows with the age of the failure. All managers decide this from the record itself, so
none repeats or reverts another's write.
"""

from __future__ import annotations

import hashlib
import json
import logging
import math
import re
from collections.abc import Collection, Hashable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from nodeagent.agent.features.service_failures.records import (
    MAX_EXAMINED,
    MAX_REQUESTS,
    MAX_REQUESTS_PER_SERVICE,
    ExplanationRequest,
    FailureRecord,
    ListedFailure,
    NodeReports,
    ReportRequest,
    SwarmSnapshot,
    TaskReport,
)
from nodeagent.agent.features.service_failures.tasks import (
    is_settled,
    is_suspect,
    list_services,
    read_swarm_state,
    select_suspects,
)
from nodeagent.core import json_records, paths
from nodeagent.core.errors import HostError
from nodeagent.machine.model import ABSENT, Op, short_hostname
from nodeagent.machine.process import subprocesses
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.services import SwarmService, SwarmTask
from nodeagent.shared.records.kv_keys import KvKeys, is_name
from nodeagent.shared.service_state import (
    LOOP_LENGTH,
    has_succeeded,
    state_of,
    unresolved_failures,
    waits_for_next_period,
)

log = logging.getLogger(__name__)

MAX_DIGESTS = 24  # for one service
EXPLAIN_TIMEOUT_S = 30.0

# Tasks are read, and explained, again after a quarter of the time since the last change.
BACKOFF_FACTOR = 0.25
MIN_INTERVAL_S = 2.0
MAX_INTERVAL_S = 60.0
MAX_INTERVAL_AFTER_EVENT_S = 8.0
# No event announces that a task has run long enough to have recovered.
MAX_INTERVAL_IF_RUNNING_S = 4.0
EXPLAIN_INTERVAL_S = 10.0  # the minimum average interval between two `explain-failures`
EXPLAIN_BURST = 10  # how many may run in quick succession before that limit applies
MIN_REWRITE_S = 5.0  # between two writes without news
REFRESH_S = 240.0  # a record with failures is rewritten this often, well before it expires


@dataclass
class FailurePublisher:
    """Publishes the record. Times are monotonic, because the managers' clocks may differ."""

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
    _explain_allowed_at: float = -math.inf  # by the rate limit

    def publish(self, keys: KvKeys, *, is_after_event: bool) -> float:
        """Update the record; return the seconds until the next call, if no event comes.

        Raises HostError if this node is not a manager.
        """
        self._has_unread_event |= is_after_event
        try:
            return self._publish(keys)
        except (KeyError, TypeError, ValueError, AttributeError) as error:
            raise HostError("read", "the Swarm's tasks", f"unexpected answer: {error!r}") from error

    def _publish(self, keys: KvKeys) -> float:
        """Read Consul before the Swarm, so that an older view cannot overwrite a newer one."""
        entries = self.host.consul.get(keys.service_failures, keys.unschedulable_tasks)
        entry = entries.get(keys.service_failures, ABSENT)
        before = FailureRecord.parse(entry.value)
        self._note_record(before, entry.index)
        services = list_services(self.host.engine.query)
        suspects = select_suspects(services, before.service_names)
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
        if keys.unschedulable_tasks in entries:
            writes.append(Op("delete", keys.unschedulable_tasks))
        if writes and not self.host.consul.transact(*writes):
            return MIN_INTERVAL_S
        self._inputs, self._read_at, self._has_unread_event = inputs, now, False
        if record is not None and record.published != before.published:
            self._news_at = now
        return self._read_due_at(suspects) - now if suspects else math.inf

    def current_failures(self, keys: KvKeys) -> Sequence[ListedFailure]:
        """Return the record's failures, or ask the Swarm if it is missing, damaged or expired.

        A record without failures is never refreshed, so its age cannot tell a healthy Swarm from
        servers that have stopped publishing. Nothing is written. Raises HostError.
        """
        key = keys.service_failures
        record = FailureRecord.parse(self.host.consul.get(key).get(key, ABSENT).value)
        if not record.is_expired(self.host.clock.now()):
            return record.failures
        services = list_services(self.host.engine.query)
        suspects = select_suspects(services, record.service_names)
        return (self._make_record(services, suspects, record, {}) or record).failures

    def _note_record(self, record: FailureRecord, index: int) -> None:
        """Note when any manager last wrote the record, and when it last had news."""
        now = self.host.clock.monotonic()
        if index != self._record_index:
            self._record_index, self._written_at = index, now
        if record.published != self._published:
            self._published, self._news_at = record.published, now

    def _is_at_rest(self, suspects: Sequence[SwarmService], record: FailureRecord) -> bool:
        """Whether the suspects have been healthy for long. A global service is always a suspect."""
        is_quiet = self._read_at - self._news_at > MAX_INTERVAL_S
        return is_quiet and not record.failures and all(map(is_settled, suspects))

    def _read_due_at(self, suspects: Sequence[SwarmService]) -> float:
        """Return when the tasks should be read again."""
        limit_s = MAX_INTERVAL_AFTER_EVENT_S if self._has_unread_event else MAX_INTERVAL_S
        if not all(map(is_suspect, suspects)):
            limit_s = MAX_INTERVAL_IF_RUNNING_S
        interval_s = min(_backoff_s(self._read_at - self._news_at), limit_s)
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
        return accepted_reports(record.requests, texts)

    def _make_record(
        self,
        services: Sequence[SwarmService],
        suspects: Sequence[SwarmService],
        before: FailureRecord,
        reports: Mapping[str, TaskReport],
    ) -> FailureRecord | None:
        """Return the record as it should be now; None if it is too early to compute it again."""
        unhealthy: list[SwarmService] = []
        if suspects:
            query, now = self.host.engine.query, self.host.clock.now()
            state = read_swarm_state(query, services, suspects, now)
            unhealthy = [
                service
                for service in suspects
                if service.name in before.service_names or not looks_healthy(state, service)
            ]
        if not unhealthy:
            self._symptoms, self._explain_due_at = set(), math.inf
            return FailureRecord()
        symptoms = _list_symptoms(state, unhealthy) | {("answered", each) for each in reports}
        if not self._is_time_to_explain(symptoms, before):
            return None
        state = with_reports(state, reports)
        failures = _explain(ExplanationRequest([service.name for service in unhealthy], state))
        failing = {failure.service for failure in failures}
        requests = _choose_requests(state, failing, before.requests)
        record = FailureRecord(failures=failures, requests=requests)
        return replace(record, published=_digests(record, before, unhealthy, reports))

    def _is_time_to_explain(self, symptoms: set[Hashable], record: FailureRecord) -> bool:
        """Return whether to run `explain-failures` now, and if so, schedule the next run.

        Each run starts a process. It runs for a new symptom, and then at growing intervals, because
        a waiting task becomes a fault as time passes. All triggers share one rate limit.
        """
        now = self.host.clock.monotonic()
        known = self._symptoms | {request.signature for request in record.requests}
        self._symptoms = symptoms
        if symptoms - known or _quotes_errors(record):
            self._new_symptom_at = now
            self._explain_due_at = max(now, self._explain_allowed_at)
        if now < self._explain_due_at:
            return False
        earliest = now - (EXPLAIN_BURST - 1) * EXPLAIN_INTERVAL_S
        self._explain_allowed_at = max(self._explain_allowed_at, earliest) + EXPLAIN_INTERVAL_S
        self._explain_due_at = now + max(_backoff_s(now - self._new_symptom_at), EXPLAIN_INTERVAL_S)
        return True


def _backoff_s(unchanged_s: float) -> float:
    return min(max(BACKOFF_FACTOR * unchanged_s, MIN_INTERVAL_S), MAX_INTERVAL_S)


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
        log.warning("workers cannot be told why services are failing: %s", error)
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
        digest = _request_digest(
            versions[name], why.kind, why.nodes, failure.is_transient, asked, answered
        )
        if digest not in published[name]:
            published[name] = (*published[name], digest)[-MAX_DIGESTS:]
    return published


def _quotes_errors(record: FailureRecord) -> bool:
    """Whether an earlier release wrote the failures with error texts, which must be replaced."""
    return bool(record.failures) and not record.has_only_names


def _progress(service: SwarmService) -> tuple[object, ...]:
    """Return the values that change when a service is updated, or a task starts or ends."""
    counts = service.running_tasks, service.desired_tasks, service.completed_tasks
    return service.id, service.version, counts


# -- Symptoms

USUAL_START_S = 20.0  # `diagnose` does not report a younger task that has no error


def looks_healthy(state: SwarmSnapshot, service: SwarmService) -> bool:
    """Whether each replica is running or starting normally, so there is nothing to explain."""
    slots = state.swarm.slots_of(service)
    if service.is_job and has_succeeded(service, state.swarm.tasks_of(service)):
        return True
    if not service.is_job and not state_of(state.swarm, service, state.ages).is_awaited:
        return not (service.is_paused or service.was_rolled_back_by_swarm)
    if not slots or service.is_paused or service.was_rolled_back_by_swarm:
        return False
    for slot in slots:
        is_as_usual = _runs_or_starts(state, slot[-1]) or waits_for_next_period(service, slot[-1])
        if not is_as_usual or unresolved_failures(state.swarm, service, slot, state.ages):
            return False
    return True


def _runs_or_starts(state: SwarmSnapshot, task: SwarmTask) -> bool:
    is_young = state.ages.of_task(task) < USUAL_START_S
    return state.swarm.is_running(task) or (task.is_active and is_young and not task.error)


def _list_symptoms(state: SwarmSnapshot, services: Sequence[SwarmService]) -> set[Hashable]:
    """Return the values on which these services' reason codes depend, other than the time.

    The values are only compared. An unchanged crash loop adds no value, and neither does a task
    that starts without an error.
    """
    symptoms: set[Hashable] = {frozenset(service.id for service in services)}
    for node in state.swarm.nodes:
        symptoms.add((node.id, node.state, node.availability, frozenset(node.labels.items())))
    for service in services:
        troubles: set[Hashable] = set()  # a single value, so that a recovery is also new
        for slot in state.swarm.slots_of(service):
            ended = unresolved_failures(state.swarm, service, slot, state.ages)
            troubles.add(min(len(ended), LOOP_LENGTH) or slot[-1].error)
            symptoms.update(failure_signature(task) for task in slot if task.has_ended)
        has_recovered = is_settled(service) and troubles == {""}
        symptoms.add((service.id, service.version, service.update_state, has_recovered))
        symptoms.add((service.id, frozenset(troubles)))
    return symptoms


# -- Requests for task reports

_NODE_NAME = re.compile(r"[\w-]{1,63}", re.ASCII)  # it becomes part of a key


def _request_digest(*values: object) -> str:
    """Return a short digest of JSON values."""
    return hashlib.sha256(json.dumps(values, sort_keys=True).encode()).hexdigest()[:12]


def failure_signature(task: SwarmTask) -> str:
    """Return a digest that is equal for tasks that failed in the same way on the same node.

    A crash loop creates a task every few seconds. So a request and its answer apply to all tasks
    with one signature: the same service, spec, node, exit code and error. Managers of all releases
    must compute the same value.
    """
    words = re.findall(r"\w+", task.error.replace(task.id, ""))
    error = [word for word in words if word.isalpha() and len(word) < 20]  # no ids, times, ports
    return _request_digest(task.service_id, task.template.data, task.node_id, task.exit_code, error)


def ended_tasks(state: SwarmSnapshot, service_id: str = "") -> list[SwarmTask]:
    """Return the tasks that exited on their own, of one service or of all, the newest first."""
    ended = [task for task in map(SwarmTask, state.tasks) if task.has_ended]
    if service_id:
        ended = [task for task in ended if task.service_id == service_id]
    return sorted(ended, key=lambda task: task.state_since, reverse=True)


def _choose_requests(
    state: SwarmSnapshot, failing: Collection[str], earlier: Sequence[ReportRequest]
) -> tuple[ReportRequest, ...]:
    """Return the requests for the `failing` services, taking one from each service in turn.

    An earlier request is kept until its service changes. Otherwise a task that fails on one node
    after another would change the record each time.
    """
    by_service = [
        _service_requests(state, service, earlier)
        for service in state.swarm.services
        if service.name in failing
    ]
    by_service.sort(key=lambda requests: [request.service for request in requests])
    chosen: list[ReportRequest] = []
    for position in range(MAX_REQUESTS_PER_SERVICE):
        chosen += [requests[position] for requests in by_service if position < len(requests)]
    return tuple(chosen[:MAX_REQUESTS])


def _service_requests(
    state: SwarmSnapshot, service: SwarmService, earlier: Sequence[ReportRequest]
) -> list[ReportRequest]:
    name, version = service.name, service.version
    newest: dict[str, ReportRequest] = {}
    for task in ended_tasks(state, service.id):
        node = short_hostname(state.swarm.node_of(task).description.hostname)
        if not _NODE_NAME.fullmatch(node):
            continue
        request = ReportRequest(
            service=name,
            version=version,
            node=node,
            signature=failure_signature(task),
            task_id=task.id,
            container_id=task.container_id,
            ports=_taken_ports(service, task),
            subnets=_overlapping_subnets(task),
            volumes=_volume_names(task),
        )
        newest.setdefault(request.signature, request)
    kept = {
        each.signature: each for each in earlier if (each.service, each.version) == (name, version)
    }
    requests = list((kept | newest).values())
    if len(requests) > MAX_REQUESTS_PER_SERVICE:  # the newest task must not be the one left out
        latest = list(newest.values())[:1]
        if latest and latest[0] not in requests[:MAX_REQUESTS_PER_SERVICE]:
            requests.insert(0, latest[0])
    return requests


def _taken_ports(service: SwarmService, task: SwarmTask) -> tuple[str, ...]:
    """Return the service's ports that appear in the task's error."""
    numbers = re.findall(r":(\d+)", task.error)
    named = [port for port in service.ports if port.published and str(port.published) in numbers]
    return tuple(f"{port.published}/{port.protocol}" for port in named[:MAX_EXAMINED])


def _overlapping_subnets(task: SwarmTask) -> tuple[str, ...]:
    """Return the subnets of the task's networks, if its error says that one overlaps."""
    if "overlap" not in task.error:
        return ()
    subnets = [subnet for attachment in task.attachments for subnet in attachment.subnets]
    return tuple(subnets[:MAX_EXAMINED])


def _volume_names(task: SwarmTask) -> tuple[str, ...]:
    sources = [mount.source for mount in task.template.mounts if mount.kind == "volume"]
    return tuple(each for each in sources if each and is_name(each))[:MAX_EXAMINED]


def accepted_reports(
    requests: Sequence[ReportRequest], texts_by_node: Mapping[str, str]
) -> dict[str, TaskReport]:
    """Return the answers by signature, each only from the node that ran the task."""
    answers = {node: NodeReports.parse(text).by_signature for node, text in texts_by_node.items()}
    reports = {}
    for request in requests:
        report = answers.get(request.node, {}).get(request.signature)
        if report is not None:
            reports[request.signature] = report
    return reports


def with_reports(state: SwarmSnapshot, reports: Mapping[str, TaskReport]) -> SwarmSnapshot:
    """Return the state with a report for each task whose signature has one."""
    by_task = {}
    for task in ended_tasks(state) if reports else ():
        report = reports.get(failure_signature(task))
        if report is not None:
            by_task[task.id] = replace(report, task_id=task.id)
    return replace(state, reports=by_task)

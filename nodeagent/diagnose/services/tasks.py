"""The checks `use.tasks` and `use.replaced`: whether services run as their specs require.

A manager reads the Swarm, and any other node reads the servers' record in Consul.
docs/troubleshooting.md#an-application-is-down describes both. failing.py is imported only if a
service has to be explained.
"""

from __future__ import annotations

import contextlib
import re
import urllib.parse
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, TypedDict

from nodeagent.agent.features.service_failures import tasks
from nodeagent.agent.features.service_failures.records import (
    ENGINE_LOG_LINES,
    FailureRecord,
    ListedFailure,
    NodeReports,
    SwarmSnapshot,
    TaskReport,
)
from nodeagent.core import json_records, paths
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import HostError
from nodeagent.core.quantities import format_time
from nodeagent.core.redaction import safe_line
from nodeagent.diagnose.baseline.baseline import read_consul_key
from nodeagent.diagnose.collect import CLOCK, HOST_NAME, Context, FactSource, map_concurrently
from nodeagent.diagnose.engine.data_root import read_containers
from nodeagent.diagnose.engine.facts import REQUIRES_ENGINE, query_engine, try_engine_query
from nodeagent.diagnose.services.failures import (
    Explanation,
    ServiceFailure,
    join_names,
    on_node,
    on_server,
)
from nodeagent.diagnose.use.aside import finishing_fixes
from nodeagent.diagnose.use.containers import last_log_lines, list_tasks
from nodeagent.machine.docker.timestamps import parse_timestamp
from nodeagent.machine.model import JsonObject, short_hostname
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService, SwarmTask
from nodeagent.shared.findings import Check, Facts, Finding, failure, note, post_startup_check
from nodeagent.shared.fixes import Fixes
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.reports.diagnose_report import count_noun
from nodeagent.shared.service_state import ServiceState, may_complete, states_of
from nodeagent.shared.swarm_listing import SwarmListing

if TYPE_CHECKING:
    from nodeagent.diagnose.services.on_worker import OwnTask


SWARM_NETWORKS = "/networks?filters=" + urllib.parse.quote('{"scope": ["swarm"]}')
OLD_REPORT_S = 60.0  # from this age on, a finding says when the servers reported it
LOG_LINES = 5
LOG_TIMEOUT_S = 0.7  # a manager gets a log from the task's node, which may never answer
MAX_EXPLAINED_ON_WORKER = 5  # services, each with a call of its own
OWN_TASKS_TIMEOUT_S = 1.5
REPLACED_WITHIN_S = 3600.0
FAILED_WITHIN_S = 120.0  # a task that failed earlier is no longer relevant
TASK_RETRY_S = 20.0  # the Swarm starts the next task after 5 s, and it takes a while to fail
# moby/swarmkit agent/exec/controller.go, `Do`
_TASK_ERROR = re.compile(r'time="([^"]+)".*"fatal task error" error="(.*)" .*service\.id=(\w+)')


class KnownService(TypedDict, total=False):
    """A service. Only a manager knows all of them, and their numbers of tasks in the Swarm."""

    name: str
    stack: str  # "" if it has none, or that is not known
    running: int  # on a worker, the tasks on that node
    desired: int | None  # None on a worker, and for a job
    replaced_on: list[str]  # the node of each task that `_replaced_tasks` finds
    waits_for: str  # why it is not up; "" if it is, or if that is not known
    has_failed_update: bool  # its update is paused, or the Swarm has recently rolled it back


class FailureFacts(TypedDict):
    failure: JsonObject  # a ServiceFailure
    is_elsewhere: bool  # nothing on this node can have caused it


class ServiceFacts(TypedDict):
    is_manager: bool  # `known` has all services
    known: list[KnownService]
    failures: list[FailureFacts]
    reported_at: float  # when the servers wrote the failures, in s since 1970; 0 if read here


class MissingTasks(TypedDict):
    """A failure without an explanation: from a bundle of 0.2.0, or one that no server reports."""

    service: str
    count: str  # `0 of 2`; "" where it is not known
    error: str  # as the Swarm reports it
    is_new: bool  # the next task may run in a moment


NO_SERVICES: ServiceFacts = {"is_manager": False, "known": [], "failures": [], "reported_at": 0}


# -- Checks


def _check_tasks(facts: Facts) -> Iterator[Finding]:
    """Report each failing service, those that fail on this node first."""
    found = facts.if_collected(SERVICES, NO_SERVICES)
    age_evidence: tuple[str, ...] = ()
    if found["reported_at"] and facts[CLOCK]["now"] - found["reported_at"] > OLD_REPORT_S:
        age_evidence = (f"a server reported this at {format_time(found['reported_at'])}",)
    this_command = on_node(facts.known(HOST_NAME) or "", "nodeagent diagnose")
    for entry in sorted(found["failures"], key=lambda each: each["is_elsewhere"]):
        failed = _parse_failure(entry["failure"])
        why = failed.explanation
        log_evidence = [f"its log: {line}" for line in failed.log_lines]
        yield Finding(
            cause=f"service {failed.service} {failed.symptom}: {why.cause}",
            evidence=(*why.evidence, *log_evidence, *age_evidence),
            fix=_fix_for(facts, why),
            look=tuple(command for command in why.look if str(command) != str(this_command)),
            service=failed.service,
            peer=why.peer,
            nodes=tuple(map(short_hostname, why.nodes)),
            is_elsewhere=entry["is_elsewhere"],
            severity=failed.severity,
            is_transient=failed.is_transient,
            explains=("use.ports",),
        )
    for missing in facts.if_collected(MISSING_TASKS, []):
        name, count = missing["service"], missing["count"]
        symptom = f"runs {count} tasks" if count else "does not run on this node"
        yield failure(
            cause=f"service {name} {symptom}: {safe_line(missing['error'])}",
            look=(on_server(shell_command("docker", "service", "inspect", "--pretty", name)),),
            service=name,
            is_transient=missing.get("is_new", False),
            explains=("use.ports",),
        )


def _fix_for(facts: Facts, why: Explanation) -> Fixes:
    """Return the explanation's fix, unless an unfinished command has drained the node."""
    by_node = finishing_fixes(facts) if why.kind == "node-drained" else {}
    names = [name for name in map(short_hostname, why.nodes) if name in by_node]
    return (by_node[names[0]],) if names else why.fix


def _check_replaced(facts: Facts) -> Iterator[Finding]:
    """Note a fault that is over: the services run, but their clients may have noticed it."""
    known = facts.if_collected(SERVICES, NO_SERVICES)["known"]
    services = [each for each in known if each.get("replaced_on")]
    nodes = [node for each in services for node in each["replaced_on"]]
    if nodes:
        yield note(
            cause=f"in the last hour the Swarm has replaced {count_noun(len(nodes), 'task')} whose "
            f"node was down or drained: {safe_line(join_names(nodes))}",
            evidence=(f"of {join_names(each['name'] for each in services)}",),
        )


def _parse_failure(data: JsonObject) -> ServiceFailure:
    """In a bundle of 0.3.0 a fix is only its line, and up to 0.7.0 so is a `look`."""
    explanation = dict(data["explanation"])
    for key in ("fix", "look"):
        commands = explanation.get(key, ())
        explanation[key] = [{"command": it} if isinstance(it, str) else it for it in commands]
    return json_records.from_json(ServiceFailure, data | {"explanation": explanation})


# -- Facts


def list_services(context: Context) -> list[SwarmService] | None:
    """Return all services; None unless this is a manager that answers."""
    with contextlib.suppress(HostError):
        return tasks.list_services(partial(query_engine, context))
    return None


def read_listing(context: Context) -> SwarmListing:
    """Return the whole Swarm on a manager; without nodes if it could not be read completely."""
    services = context.cached(list_services) or ()
    all_tasks = [SwarmTask(each) for each in context.cached(list_tasks)]
    has_tasks = any(service.desired_tasks for service in services)
    is_complete = bool(services) and (bool(all_tasks) or not has_tasks)
    nodes = try_engine_query(context, "/nodes") if is_complete else None
    return SwarmListing(services, all_tasks, [SwarmNode.from_api(each) for each in nodes or ()])


def read_snapshot(context: Context) -> SwarmSnapshot:
    """Return the whole Swarm on a manager, with its networks; raises HostError."""
    return SwarmSnapshot(
        now=context.probes.clock()["now"],
        services=[service.data for service in context.cached(list_services) or ()],
        tasks=query_engine(context, "/tasks"),
        nodes=query_engine(context, "/nodes"),
        networks=query_engine(context, SWARM_NETWORKS),
    )


def _read_states(context: Context) -> dict[str, ServiceState]:
    swarm = context.cached(read_listing)
    return states_of(swarm, context.probes.clock()["now"]) if swarm.nodes else {}


def _read_record(context: Context) -> FailureRecord:
    """Return the servers' record; one that has expired is returned without its failures."""
    if context.spec is None:
        return FailureRecord()
    text = read_consul_key(context, KvKeys(context.spec.key_prefix).service_failures)
    record = FailureRecord.parse(text)
    return FailureRecord() if record.is_expired(context.probes.clock()["now"]) else record


def _service_facts(context: Context) -> ServiceFacts:
    services = context.cached(list_services)
    record = context.cached(_read_record)
    failures: Sequence[ServiceFailure] | None = None
    if services is not None:
        try:
            failures = _explain(context, services, record)
        except HostError:
            if not record.failures:  # the agent has more time, and takes longer answers
                raise
    reported_at = 0.0
    if failures is None:
        failures = _explain_listed(context, record)
        reported_at = record.written_at
    is_manager = services is not None
    known = _local_services(context) if services is None else _known(context, services, failures)
    return {
        "is_manager": is_manager,
        "known": known,
        "failures": [_failure_facts(context, each, is_manager=is_manager) for each in failures],
        "reported_at": reported_at,
    }


def _failure_facts(context: Context, failure: ServiceFailure, *, is_manager: bool) -> FailureFacts:
    """A failure that names no node is about the Swarm's settings, which managers keep."""
    is_own = _happens_here(context, failure) or (is_manager and not failure.explanation.nodes)
    return {"failure": json_records.to_json(failure), "is_elsewhere": not is_own}


def _happens_here(context: Context, failure: ServiceFailure) -> bool:
    nodes = map(short_hostname, failure.explanation.nodes)
    return short_hostname(context.probes.hostname()) in nodes


def _known(
    context: Context, services: Sequence[SwarmService], failures: Sequence[ServiceFailure]
) -> list[KnownService]:
    """A service that has done its work counts as a job: no task of it is to be waited for."""
    states = context.cached(_read_states)
    since = context.probes.clock()["now"] - REPLACED_WITHIN_S
    replaced = _replaced_tasks(context.cached(read_listing), since)
    unsettled = {each.service for each in failures if each.is_transient or each.severity != "info"}
    # The state of a rollback stays until the next update, but its warning only for an hour.
    warned = {each.service for each in failures if each.severity == "warn"}
    known = []
    for each in services:
        state = states.get(each.id)
        is_awaited = state.is_awaited if state else each.name in unsettled or not may_complete(each)
        desired: int | None = each.desired_tasks
        runs_once = each.is_job or each.is_one_off
        if runs_once or (each.running_tasks < each.desired_tasks and not is_awaited):
            desired = None if may_complete(each) else each.running_tasks
        is_rolled_back = each.was_rolled_back_by_swarm and each.name in warned
        service = KnownService(
            name=each.name,
            stack=each.stack,
            running=each.running_tasks,
            desired=desired,
            replaced_on=replaced.get(each.id, []),
            waits_for=state.reason if state and is_awaited else "",
            has_failed_update=each.is_paused or is_rolled_back,
        )
        known.append(service)
    return known


def _replaced_tasks(swarm: SwarmListing, since: float) -> dict[str, list[str]]:
    """Return, by the service's id, the nodes of the tasks that were recently taken from them.

    The Swarm records no reason. A task that has neither ended on its own nor been replaced by an
    update has lost its node, which was down or drained.
    """
    by_id = {service.id: service for service in swarm.services}
    names = {node.id: node.name for node in swarm.nodes}
    nodes: dict[str, list[str]] = {}
    for task in swarm.tasks:
        service = by_id.get(task.service_id)
        if service is None or task.is_wanted or task.has_ended or not task.container_id:
            continue
        if task.updated_at > max(since, service.updated_at) and service.is_current(task):
            nodes.setdefault(service.id, []).append(names.get(task.node_id, task.node_id))
    return nodes


def _local_services(context: Context) -> list[KnownService]:
    containers = context.cached(read_containers)
    names = [each["service"] for each in containers if each["state"] == "running"]
    return [
        KnownService(name=name, stack="", running=names.count(name), desired=None, replaced_on=[])
        for name in sorted(set(names) - {""})
    ]


def _explain(
    context: Context, services: Sequence[SwarmService], record: FailureRecord
) -> list[ServiceFailure]:
    """Explain the Swarm's failures, with the reports that the agents have asked for."""
    states = context.cached(_read_states).values()
    not_up = {each.name for each in states if each.state in ("starting", "failing")}
    suspects = tasks.select_suspects(
        services, {*record.service_names, *not_up}, trusts_global_counts=True
    )
    if not suspects:
        return []
    from nodeagent.agent.features.service_failures import publish
    from nodeagent.diagnose.services.failing import explain_services
    from nodeagent.diagnose.services.releases import with_stack_rollbacks

    state = context.cached(read_snapshot)
    texts: dict[str, str] = {}
    if context.spec is not None:
        keys = KvKeys(context.spec.key_prefix)
        texts = map_concurrently(
            lambda node: read_consul_key(context, keys.task_reports(node)),
            {request.node for request in record.requests},
            LOG_TIMEOUT_S * context.probes.timeout_factor,
        )
    state = publish.with_reports(state, publish.accepted_reports(record.requests, texts))
    names = {service.name for service in suspects}
    failures = explain_services(state, names)
    failing = {failure.service for failure in failures if failure.severity != "info"}
    logs = _task_logs(context, state, [each for each in suspects if each.name in failing])
    if logs:
        failures = explain_services(replace(state, log_lines=logs), names)
    return list(with_stack_rollbacks(context, suspects, failures))


def _explain_listed(context: Context, record: FailureRecord) -> list[ServiceFailure]:
    """Return the record's failures, with the details of the tasks that have failed on this node."""
    if not record.failures:
        return []
    from nodeagent.diagnose.services.on_worker import explain_listed

    node = short_hostname(context.probes.hostname())
    here = [each for each in record.failures if node in map(short_hostname, each.reason.nodes)]
    worst_here = {each.service: each for each in reversed(here[:MAX_EXPLAINED_ON_WORKER])}
    own_tasks = map_concurrently(
        lambda name: _own_task(context, record, worst_here[name]),
        worst_here,
        OWN_TASKS_TIMEOUT_S * context.probes.timeout_factor,
    )
    return [
        explain_listed(each, own_tasks.get(each.service) if each in here else None)
        for each in record.failures
    ]


def _own_task(context: Context, record: FailureRecord, listed: ListedFailure) -> OwnTask | None:
    """Return the service's last task that has ended here; None if the servers know of none."""
    from nodeagent.diagnose.services.on_worker import OwnTask

    node = short_hostname(context.probes.hostname())
    requests = [each for each in record.requests if each.service == listed.service]
    request = next((each for each in reversed(requests) if each.node == node), None)
    if request is None:
        return None
    errors = [
        error
        for line in context.cached(_engine_log)
        for _, error, service_id in _TASK_ERROR.findall(line)
        if service_id == listed.service_id or f"task.id={request.task_id}" in line
    ]
    ended = [
        each
        for each in context.cached(read_containers)
        if each["service"] == listed.service and (each["ended_at"] or each["error"])
    ]
    container, log_lines = None, []
    if ended and request.container_id:
        path = f"/containers/{max(ended, key=lambda each: each['ended_at'])['id']}"
        log_lines = last_log_lines(context, path, LOG_LINES)
        with contextlib.suppress(HostError):
            container = query_engine(context, f"{path}/json")
    return OwnTask(
        node=node,
        error="".join(errors[-1:]).replace('\\"', '"'),
        container=container if isinstance(container, dict) else {},
        report=context.cached(_own_reports).get(request.signature),
        log_lines=log_lines,
    )


def _engine_log(context: Context) -> list[str]:
    with contextlib.suppress(HostError):
        return context.journal("-u", paths.ENGINE_UNIT, lines=ENGINE_LOG_LINES)
    return []


def _own_reports(context: Context) -> Mapping[str, TaskReport]:
    node = short_hostname(context.probes.hostname())
    key = KvKeys(context.spec.key_prefix).task_reports(node) if context.spec else ""
    return NodeReports.parse(read_consul_key(context, key)).by_signature


def _unreported_failures(context: Context) -> list[MissingTasks]:
    """Return what a worker knows itself while the servers' agents report no failure."""
    record = context.cached(_read_record)
    if record.failures or context.cached(list_services) is not None:
        return []
    return list(_logged_failures(context, record.written_at).values())


def _logged_failures(context: Context, since: float) -> dict[str, MissingTasks]:
    """Return the services whose tasks have failed here after `since`, by the Engine's log."""
    errors: dict[str, list[tuple[float, str]]] = {}
    recent = ("--since", f"-{FAILED_WITHIN_S:.0f}s")
    for line in context.journal("-u", paths.ENGINE_UNIT, *recent, lines=500):
        for at, error, service_id in _TASK_ERROR.findall(line):
            if parse_timestamp(at) > since:
                errors.setdefault(service_id, []).append((parse_timestamp(at), error))
    containers = context.cached(read_containers)
    names = {each["service_id"]: each["service"] for each in containers}
    running = {each["service_id"] for each in containers if each["state"] == "running"}
    missing = {}
    for service_id, failures in errors.items():
        failed_at, error = failures[-1]
        is_first = len(failures) == 1
        is_recent = context.probes.clock()["now"] - failed_at < TASK_RETRY_S
        if is_recent and not (is_first and service_id in running):
            name = names.get(service_id, service_id)
            error = error.replace('\\"', '"')
            missing[name] = MissingTasks(service=name, count="", error=error, is_new=is_first)
    return missing


SERVICES = FactSource("meant.services", _service_facts, is_slow=True)
MISSING_TASKS = FactSource("meant.tasks", _unreported_failures)
SOURCES: tuple[FactSource[Any], ...] = (SERVICES, MISSING_TASKS)


# -- Logs of failed tasks


def _task_logs(
    context: Context, state: SwarmSnapshot, failing: Sequence[SwarmService]
) -> dict[str, list[str]]:
    """Return the end of the log of each service's last task that has ended, by the task's id."""
    from nodeagent.agent.features.service_failures.publish import ended_tasks

    local_ids = {container["id"] for container in context.cached(read_containers)}
    path_by_task = {}
    for service in failing[: tasks.SERVICES_PER_REQUEST]:
        for task in ended_tasks(state, service.id)[:1]:
            if task.container_id in local_ids:
                path_by_task[task.id] = f"/containers/{task.container_id}"
            elif task.container_id:
                path_by_task[task.id] = f"/tasks/{task.id}"
    return _read_logs(context, path_by_task)


def _read_logs(context: Context, paths_by_name: dict[str, str]) -> dict[str, list[str]]:
    return map_concurrently(
        lambda name: last_log_lines(context, paths_by_name[name], LOG_LINES),
        paths_by_name,
        LOG_TIMEOUT_S * context.probes.timeout_factor,
    )


CHECKS = (
    post_startup_check(
        "use.tasks", "use", "services have their tasks", _check_tasks, REQUIRES_ENGINE
    ),
    Check(
        "use.replaced", "use", "no task was replaced for its node in the last hour", _check_replaced
    ),
)

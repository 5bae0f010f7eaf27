"""Chooses the failed tasks that nodes are asked about, and matches the answers with tasks.

In a crash loop there is a new task every few seconds. So a request and its answer are about all
tasks with one signature: the same service, spec, node, exit code and error.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

from nodeagent.agent.features.service_failures.consul_records import NodeReports, ReportRequest
from nodeagent.agent.features.service_failures.explanation_input import SwarmState, TaskReport
from nodeagent.agent.features.service_failures.size_limits import (
    MAX_EXAMINED,
    MAX_REQUESTS,
    MAX_REQUESTS_PER_SERVICE,
)
from nodeagent.agent.features.service_failures.swarm_lookup import Swarm
from nodeagent.machine.model import short_hostname
from nodeagent.machine.swarm.services import SwarmService, SwarmTask
from nodeagent.shared.records.kv_keys import is_name

_NODE_NAME = re.compile(r"[\w-]{1,63}", re.ASCII)  # it becomes part of a key


def digest(*values: object) -> str:
    """Return a short digest of JSON values."""
    return hashlib.sha256(json.dumps(values, sort_keys=True).encode()).hexdigest()[:12]


def signature(task: SwarmTask) -> str:
    """Return what tasks have in common that failed in the same way on the same node.

    Managers of all releases have to compute the same.
    """
    words = re.findall(r"\w+", task.error.replace(task.id, ""))
    error = [word for word in words if word.isalpha() and len(word) < 20]  # no ids, times, ports
    return digest(task.service_id, task.template.data, task.node_id, task.exit_code, error)


def ended_tasks(state: SwarmState, service_id: str = "") -> list[SwarmTask]:
    """Return the tasks that have ended by themselves, of one service or all, the newest first."""
    ended = [task for task in map(SwarmTask, state.tasks) if task.has_ended]
    if service_id:
        ended = [task for task in ended if task.service_id == service_id]
    return sorted(ended, key=lambda task: task.state_since, reverse=True)


def choose_requests(
    swarm: Swarm, failing: Collection[str], earlier: Sequence[ReportRequest]
) -> tuple[ReportRequest, ...]:
    """Return the requests about the services with these names; each service gets its turn.

    An earlier request stays until its service changes. Otherwise a task that fails on one node
    after another would change the record each time.
    """
    by_service = [
        _service_requests(swarm, service, earlier)
        for service in swarm.services.values()
        if service.name in failing
    ]
    by_service.sort(key=lambda requests: [request.service for request in requests])
    chosen: list[ReportRequest] = []
    for position in range(MAX_REQUESTS_PER_SERVICE):
        chosen += [requests[position] for requests in by_service if position < len(requests)]
    return tuple(chosen[:MAX_REQUESTS])


def _service_requests(
    swarm: Swarm, service: SwarmService, earlier: Sequence[ReportRequest]
) -> list[ReportRequest]:
    name, version = service.name, service.version
    newest: dict[str, ReportRequest] = {}
    for task in ended_tasks(swarm.state, service.id):
        node = short_hostname(swarm.node_of(task).description.hostname)
        if not _NODE_NAME.fullmatch(node):
            continue
        request = ReportRequest(
            service=name,
            version=version,
            node=node,
            signature=signature(task),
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
    """Return the service's ports that the task's error names."""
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


def with_reports(state: SwarmState, reports: Mapping[str, TaskReport]) -> SwarmState:
    """Return the state with a report for each task whose signature has one."""
    by_task = {}
    for task in ended_tasks(state) if reports else ():
        report = reports.get(signature(task))
        if report is not None:
            by_task[task.id] = replace(report, task_id=task.id)
    return replace(state, reports=by_task)

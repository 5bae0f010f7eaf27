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

from nodeagent.agent.features.service_failures.model import MAX_EXAMINED, SwarmState, TaskReport
from nodeagent.agent.features.service_failures.shared_records import NodeReports, ReportRequest
from nodeagent.core.json_text import nested_object
from nodeagent.machine.model import JsonObject, short_hostname
from nodeagent.shared.records.worker_records import is_name

MAX_REQUESTS = 40  # the answers are read in one transaction, for which Consul allows 64 keys
MAX_REQUESTS_PER_SERVICE = 8
_NODE_NAME = re.compile(r"[\w-]{1,63}", re.ASCII)  # it becomes part of a key


def digest(*values: object) -> str:
    """Return a short digest of JSON values."""
    return hashlib.sha256(json.dumps(values, sort_keys=True).encode()).hexdigest()[:12]


def container_status(task: JsonObject) -> JsonObject:
    return nested_object(task, "Status", "ContainerStatus")


def signature(task: JsonObject) -> str:
    """Return what tasks have in common that failed in the same way on the same node."""
    words = re.findall(r"\w+", task["Status"].get("Err", "").replace(task["ID"], ""))
    error = [word for word in words if word.isalpha() and len(word) < 20]  # no ids, times, ports
    exit_code = container_status(task).get("ExitCode", 0)
    return digest(task["ServiceID"], task.get("Spec"), task.get("NodeID"), exit_code, error)


def ended_tasks(state: SwarmState, service_id: str = "") -> list[JsonObject]:
    """Return the tasks that have ended by themselves, of one service or all, the newest first."""
    ended = [
        task
        for task in state.tasks
        if task["Status"]["State"] in ("failed", "rejected", "complete")
    ]
    if service_id:
        ended = [task for task in ended if task["ServiceID"] == service_id]
    return sorted(ended, key=lambda task: task["Status"]["Timestamp"], reverse=True)


def choose_requests(
    state: SwarmState, failing: Collection[str], earlier: Sequence[ReportRequest]
) -> tuple[ReportRequest, ...]:
    """Return the requests about the services with these names; each service gets its turn.

    An earlier request stays until its service changes. Otherwise a task that fails on one node
    after another would change the record each time.
    """
    by_service = [
        _service_requests(state, service, earlier)
        for service in state.services
        if service["Spec"]["Name"] in failing
    ]
    by_service.sort(key=lambda requests: [request.service for request in requests])
    chosen: list[ReportRequest] = []
    for position in range(MAX_REQUESTS_PER_SERVICE):
        chosen += [requests[position] for requests in by_service if position < len(requests)]
    return tuple(chosen[:MAX_REQUESTS])


def _service_requests(
    state: SwarmState, service: JsonObject, earlier: Sequence[ReportRequest]
) -> list[ReportRequest]:
    name, version = service["Spec"]["Name"], service["Version"]["Index"]
    hostnames = {
        node["ID"]: nested_object(node, "Description").get("Hostname", "") for node in state.nodes
    }
    newest: dict[str, ReportRequest] = {}
    for task in ended_tasks(state, service["ID"]):
        node = short_hostname(hostnames.get(task.get("NodeID"), ""))
        if not _NODE_NAME.fullmatch(node):
            continue
        request = ReportRequest(
            service=name,
            version=version,
            node=node,
            signature=signature(task),
            task_id=task["ID"],
            container_id=container_status(task).get("ContainerID", ""),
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


def _taken_ports(service: JsonObject, task: JsonObject) -> tuple[str, ...]:
    """Return the service's ports that the task's error names."""
    numbers = re.findall(r":(\d+)", task["Status"].get("Err", ""))
    ports = [
        f"{port['PublishedPort']}/{port.get('Protocol') or 'tcp'}"
        for port in nested_object(service, "Spec", "EndpointSpec").get("Ports") or ()
        if str(port.get("PublishedPort")) in numbers
    ]
    return tuple(ports[:MAX_EXAMINED])


def _overlapping_subnets(task: JsonObject) -> tuple[str, ...]:
    """Return the subnets of the task's networks, if its error says that one overlaps."""
    if "overlap" not in task["Status"].get("Err", ""):
        return ()
    subnets = [
        pool.get("Subnet") or ""
        for attachment in task.get("NetworksAttachments") or ()
        for pool in nested_object(attachment, "Network", "IPAMOptions").get("Configs") or ()
    ]
    return tuple(subnets[:MAX_EXAMINED])


def _volume_names(task: JsonObject) -> tuple[str, ...]:
    mounts = nested_object(task, "Spec", "ContainerSpec").get("Mounts") or ()
    sources = [mount.get("Source") or "" for mount in mounts if mount.get("Type") == "volume"]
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
            by_task[task["ID"]] = replace(report, task_id=task["ID"])
    return replace(state, reports=by_task)

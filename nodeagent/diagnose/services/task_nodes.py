"""For `diagnose SERVICE` on a server: asks the nodes of the service's tasks for their findings."""

from __future__ import annotations

import json
import re
import urllib.parse
from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace

from nodeagent.agent.features.service_failures.answers import DIAGNOSE_S, NodeDiagnosis, NodeFinding
from nodeagent.agent.features.service_failures.records import MAX_EXAMINED
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import HostError
from nodeagent.core.redaction import safe_line
from nodeagent.diagnose.services import writers
from nodeagent.diagnose.services.failures import join_names, on_node
from nodeagent.machine import polling
from nodeagent.machine.model import ABSENT, Op, short_hostname
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.services import SwarmTask
from nodeagent.shared.findings import DATA_CHECK, Check, Finding, Result, Verdict
from nodeagent.shared.fixes import A_SERVER, Fixes, restarts
from nodeagent.shared.records.kv_keys import KvKeys, is_name
from nodeagent.shared.records.listener_records import NodeListeners
from nodeagent.shared.reports.diagnose_report import TASKS_CHECK, ServiceVerdict, select_results
from nodeagent.shared.volumes.mounts import overlaps_in_updates

ACKNOWLEDGE_S = 5.0  # for an agent that runs
POLL_S = 0.25

MAX_ASKED_NODES = 20

# All that a node may advise for a server: to restart a service that it runs, or to set its limits.
_SERVICE_UPDATE = re.compile(
    r"(docker service update --detach (?:--force|--init|--limit-(?:memory|pids) \d+"
    r"|--ulimit-add nofile=\d+:\d+|--mount-add type=tmpfs,target=/dev/shm,tmpfs-size=\d+)"
    r" ([\w-]+))  # on a server",
    re.ASCII,
)


def with_task_nodes(
    own: ServiceVerdict, checks: Mapping[str, Check], host: Host, keys: KvKeys
) -> ServiceVerdict:
    """Return the server's verdict with the findings of the other nodes; `checks` are all, by id."""
    results, silent = list(own.verdict.results), []
    unknown = ""
    overlapping: set[str] = set()
    try:
        overlapping = {s.name for s in host.engine.swarm_services() if overlaps_in_updates(s)}
        services_by_node = _services_by_node(host, own.names)
        nodes = sorted(set(services_by_node) - {short_hostname(host.network.hostname())})
        answers = ask(host, keys, nodes[:MAX_ASKED_NODES]) if nodes else {}
    except HostError as error:
        nodes, answers, unknown = [], {}, f"the nodes of its tasks could not be asked: {error}"
    for node in nodes:
        answer = answers.get(node)
        if answer is None:
            silent.append(node)
        elif not answer.is_done or any(each.is_unchecked for each in answer.findings):
            unknown = f"{node} could not check all of its tasks: run nodeagent diagnose there"
        causes = {result.finding.cause for result in results if result.finding}
        for result in _results(node, answer or NodeDiagnosis(), services_by_node[node], checks):
            if result.finding and result.finding.cause not in causes:
                results.append(result)
    if unknown:
        results.append(Result(checks[TASKS_CHECK], "unknown", reason=unknown))
    results = [_stopping_first(each, overlapping) for each in results]
    waiting = [each.finding for each in results if each.finding and each.status == "converging"]
    waits_for = f"this to end: {waiting[0].cause}" if waiting else ""
    return replace(
        own,
        verdict=Verdict(tuple(results), waits_for),
        summary=unknown or own.summary,
        not_examined=f"its containers on {join_names(silent)}, whose agent was not asked or does "
        "not run"
        if silent
        else "",
    )


def _stopping_first(result: Result, services: Collection[str]) -> Result:
    """Adapt a fix for one of these services: a task's node does not know their update order."""
    if result.finding is None or result.finding.service not in services:
        return result
    fix = tuple(map(writers.stopping_first, result.finding.fix))
    return replace(result, finding=replace(result.finding, fix=fix))


def with_peers_listeners(own: ServiceVerdict, host: Host, keys: KvKeys) -> ServiceVerdict:
    """Add to each finding about a peer what listens in that peer, as one of its nodes reports."""
    connections = [result for result in own.verdict.results if result.check.id != DATA_CHECK]
    peers = {result.finding.peer for result in connections if result.finding} - {""}
    if not peers:
        return own
    try:
        by_node = _services_by_node(host, peers)
        node_by_peer = {peer: node for node in sorted(by_node) for peer in by_node[node]}
        report_keys = set(map(keys.listeners, node_by_peer.values()))
        entries = host.consul.get(*report_keys) if report_keys else {}
        ids = {service.name: service.id for service in host.engine.swarm_services()}
    except HostError:
        return own
    results = []
    for result in own.verdict.results:
        finding = result.finding
        if finding is None or result not in connections or finding.peer not in node_by_peer:
            results.append(result)
            continue
        node = node_by_peer[finding.peer]
        report = NodeListeners.parse(entries.get(keys.listeners(node), ABSENT).value)
        said = f"{node} has not said what listens in {finding.peer}"
        for task in report.by_task.values():
            if task.service_id == ids.get(finding.peer):
                endpoints = ", ".join(task.endpoints) or "no port"
                said = f"{node} reports that {finding.peer} listens on {endpoints}"
        evidence = (safe_line(said), *finding.evidence)
        results.append(replace(result, finding=replace(finding, evidence=evidence, look=())))
    return replace(own, verdict=replace(own.verdict, results=tuple(results)))


def _services_by_node(host: Host, names: Collection[str]) -> dict[str, set[str]]:
    """Return which of these services run on each node; raises HostError."""
    services = {each.id: each.name for each in host.engine.swarm_services() if each.name in names}
    node_names = {node.id: node.name for node in host.engine.swarm_nodes()}
    filters = urllib.parse.quote(json.dumps({"service": [*services]}))
    by_node: dict[str, set[str]] = {}
    for task in map(SwarmTask, host.engine.query(f"/tasks?filters={filters}")):
        node = node_names.get(task.node_id, "")
        if task.is_running and task.service_id in services and node and is_name(node):
            by_node.setdefault(node, set()).add(services[task.service_id])
    return by_node


def _results(
    node: str, answer: NodeDiagnosis, services: set[str], checks: Mapping[str, Check]
) -> Iterator[Result]:
    """Yield a node's findings about services that it runs, except those that a server checks."""
    results = [
        Result(checks[each.id], each.status, _finding(node, each, services), safe_line(each.reason))
        for each in answer.findings
        if each.cause and each.id in checks and each.id not in (TASKS_CHECK, "swarm.data")
    ]
    yield from select_results(Verdict(tuple(results)), frozenset(services))


def _finding(node: str, found: NodeFinding, services: set[str]) -> Finding:
    """Root on a worker can report anything, so only a fix of a known form is passed on."""
    update = _SERVICE_UPDATE.fullmatch("\n".join(found.fix))
    fix: Fixes = ()
    if update and update[2] == found.service and found.service in services:
        fix = (restarts(update[1], place=A_SERVER, updates_service=True),)
    command = shell_command(*filter(None, ("nodeagent", "diagnose", found.service)))
    return Finding(
        cause=safe_line(found.cause),
        evidence=(*map(safe_line, found.evidence[:MAX_EXAMINED]), f"this is what {node} reports"),
        fix=fix,
        look=() if fix else (on_node(node, command),),
        service=found.service,
        peer=found.peer,
        nodes=(node,),
        is_elsewhere=True,
        confidence="proved" if found.confidence == "proved" else "likely",
    )


def ask(host: Host, keys: KvKeys, nodes: Collection[str]) -> dict[str, NodeDiagnosis]:
    """Return the answers of the nodes whose agents take the request; raises HostError."""
    request_keys = [keys.diagnosis_request(node) for node in nodes]
    earlier = host.consul.get(*request_keys)
    host.consul.transact(*(Op("set", key, str(host.clock.now())) for key in request_keys))
    requests = host.consul.get(*request_keys)
    answers: dict[str, NodeDiagnosis] = {}
    for waited_s in polling.attempts(host.clock, interval_s=POLL_S, timeout_s=DIAGNOSE_S):
        entries = host.consul.get(*map(keys.diagnosis, nodes))
        for node in nodes:
            answer = NodeDiagnosis.parse(entries.get(keys.diagnosis(node), ABSENT).value)
            request_key = keys.diagnosis_request(node)
            is_new = answer.request_index >= requests.get(request_key, ABSENT).index
            # An agent that is still working on an even older request has died.
            has_last = answer.request_index == earlier.get(request_key, ABSENT).index > 0
            is_busy = has_last and not answer.is_done
            if (is_new or is_busy) and not answers.get(node, NodeDiagnosis()).is_done:
                answers[node] = answer
        has_all = len(answers) == len(nodes) or waited_s > ACKNOWLEDGE_S
        if has_all and all(answer.is_done for answer in answers.values()):
            break
    return answers

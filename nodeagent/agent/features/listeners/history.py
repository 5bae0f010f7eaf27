"""On a manager, records which services accept connections, and lists those that no longer do.

Only a task's node sees its sockets, and only a manager knows its definition. A node is believed
only about the tasks that the Swarm has assigned to it.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from nodeagent.agent.features.service_failures.tasks import list_services, list_tasks
from nodeagent.core import json_records
from nodeagent.machine.model import ABSENT, Entries, Op
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService, SwarmTask, TaskTemplate
from nodeagent.shared import disruption
from nodeagent.shared.records import kv_keys
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.listener_records import (
    MAX_PORTS,
    MAX_SERVICES,
    MAX_SILENT_SERVICES,
    MAX_SILENT_TASKS,
    NodeListeners,
    Served,
    ServingHistory,
    SilentService,
    SilentServices,
    SilentTask,
    TaskListeners,
)
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes.mounts import overlaps_in_updates

UNSETTLED_INTERVAL_S = 30.0  # while a task is starting or silent
IDLE_INTERVAL_S = 600.0  # only to forget services that had no task when they were removed
# A task may take this long to listen, plus twice the longest time that an earlier task took.
GRACE_S = 60
# A restart, a drain or a move changes these keys, and leaves the program as it was.
_NOT_DEFINING = ("ForceUpdate", "Placement", "Runtime")

Reports = Mapping[tuple[str, str], TaskListeners]  # by the node's name and the task's id


class ReportedTask(NamedTuple):
    task: SwarmTask
    node: SwarmNode
    listeners: TaskListeners


@dataclass
class HistoryKeeper:
    """Updates both records. All managers do so, and write only what has changed."""

    host: Host
    #: The services whose tasks need not be read again until this hash of their inputs changes.
    _settled: dict[str, int] = field(default_factory=dict)

    def update(self, keys: KvKeys) -> float:
        """Return the seconds until the next call, if no report changes; raises HostError.

        Consul is read before the Swarm, so that an older view cannot overwrite a newer one.
        """
        entries = self.host.consul.get(f"{keys.prefix}nodes/", keys.served, keys.silent_services)
        history = _parse(ServingHistory, entries, keys.served)
        silent = _parse(SilentServices, entries, keys.silent_services)
        reports = reports_by_service(keys, entries)
        if not (reports or history.by_service or silent.services):
            return IDLE_INTERVAL_S
        services = list(filter(_keeps_running, list_services(self.host.engine.query)))
        del services[MAX_SERVICES:]
        served = {each.id: history.by_service.get(each.id) for each in services}

        def inputs(service: SwarmService) -> int:
            own_reports = frozenset(reports.get(service.id, {}).items())
            return hash((service.version, own_reports, served[service.id]))

        were_silent = {each.name for each in silent.services}
        settled = {each.id: inputs(each) for each in services if each.name not in were_silent}
        settled = dict(settled.items() & self._settled.items())
        unsettled = [each for each in services if each.id not in settled]
        nodes = self.host.engine.swarm_nodes() if unsettled else ()
        found = []
        for service, tasks in self._with_tasks(unsettled, reports, nodes):
            served[service.id] = remember(service, tasks, served[service.id])
            if silence := find_silent(service, tasks, served[service.id]):
                swarm = SwarmListing([service], [each.task for each in tasks], nodes)
                found.append(_with_restart(silence, swarm, keys, entries))
            elif all(each.task.is_running for each in tasks):  # else a health check has yet to pass
                settled[service.id] = inputs(service)

        new_history = ServingHistory({id_: each for id_, each in served.items() if each})
        found.sort(key=lambda each: each.name)
        new_silent = SilentServices(tuple(found[:MAX_SILENT_SERVICES]))
        writes = []
        if new_history != history:
            writes.append(_write(entries, keys.served, json_records.dump(new_history)))
        if new_silent != silent:
            text = json.dumps(kv_keys.to_json(new_silent))
            writes.append(_write(entries, keys.silent_services, text))
        if writes and not self.host.consul.transact(*writes):
            return 0.0
        self._settled = settled
        return IDLE_INTERVAL_S if len(settled) == len(services) else UNSETTLED_INTERVAL_S

    def _with_tasks(
        self,
        services: Sequence[SwarmService],
        reports: Mapping[str, Reports],
        nodes: Sequence[SwarmNode],
    ) -> Iterator[tuple[SwarmService, list[ReportedTask]]]:
        """Yield each service with its reported tasks. Few tasks are in memory at a time."""
        nodes_by_id = {node.id: node for node in nodes}
        for service in services:
            own_reports, reported = reports.get(service.id, {}), []
            for task in list_tasks(self.host.engine.query, service) if own_reports else ():
                node = nodes_by_id.get(task.node_id)
                if node and task.is_wanted and (found := own_reports.get((node.name, task.id))):
                    reported.append(ReportedTask(task, node, found))
            yield service, reported


def reports_by_service(keys: KvKeys, entries: Entries) -> dict[str, Reports]:
    """Return what the nodes claim about the tasks of each service, by the service's id."""
    reports: dict[str, dict[tuple[str, str], TaskListeners]] = {}
    for key, entry in entries.items():
        node = keys.node_of(key)
        if key == keys.listeners(node):
            for task_id, each in NodeListeners.parse(entry.value).by_task.items():
                reports.setdefault(each.service_id, {})[node, task_id] = each
    return dict(reports)


def definition_of(template: TaskTemplate) -> str:
    """Return a digest of what a task runs, wherever it runs and however often it is restarted."""
    data = {key: each for key, each in template.data.items() if each and key not in _NOT_DEFINING}
    return hashlib.sha256(json.dumps(data, sort_keys=True).encode()).hexdigest()[:16]


def remember(
    service: SwarmService, tasks: Sequence[ReportedTask], before: Served | None
) -> Served | None:
    """Return how the service has served. An earlier definition stays until the new one serves."""
    definition = definition_of(service.template)
    same = before if before and before.definition == definition else None
    serving = [each.listeners for each in _current(service, tasks) if _serves(service, each, same)]
    if not serving:
        return before
    ports = {port for each in serving for port in each.ports}
    start_s = max(each.start_s for each in serving)
    return Served(
        definition=definition,
        ports=tuple(sorted(ports)[:MAX_PORTS]),
        tasks=max(len(serving), same.tasks if same else 0),
        start_s=max(start_s, same.start_s if same else 0),
    )


def find_silent(
    service: SwarmService, tasks: Sequence[ReportedTask], served: Served | None
) -> SilentService | None:
    """Return the tasks that do not accept connections, if fewer tasks do so than before."""
    if served is None or served.definition != definition_of(service.template):
        return None
    current = _current(service, tasks)
    silent = [each for each in current if not _serves(service, each, served)]
    serving_count = len(current) - len(silent)
    if not silent or serving_count >= served.tasks:
        return None
    silent.sort(key=lambda each: (each.listeners.since, each.task.id))
    return SilentService(
        name=service.name,
        ports=_published_ports(service, served) or served.ports,
        tasks=tuple(_silent_task(each, served) for each in silent[:MAX_SILENT_TASKS]),
        serving_tasks=serving_count,
    )


def _keeps_running(service: SwarmService) -> bool:
    return not (service.is_job or service.is_one_off)


def _current(service: SwarmService, tasks: Sequence[ReportedTask]) -> list[ReportedTask]:
    """Return the running tasks with the service's definition. Their health checks have passed."""
    definition = definition_of(service.template)
    running = [each for each in tasks if each.task.is_running]
    return [each for each in running if definition_of(each.task.template) == definition]


def _serves(service: SwarmService, task: ReportedTask, served: Served | None) -> bool:
    """Any port counts, since ports may vary, unless the service has served on published ports."""
    ports = set(task.listeners.ports)
    published = _published_ports(service, served) if served else ()
    return bool(ports.intersection(published) if published else ports)


def _published_ports(service: SwarmService, served: Served) -> tuple[int, ...]:
    """Return the container ports on which it has served, and to which published ports lead."""
    targets = {port.target for port in service.ports if port.protocol == "tcp"}
    return tuple(port for port in served.ports if port in targets)


def _silent_task(reported: ReportedTask, served: Served) -> SilentTask:
    return SilentTask(
        id=reported.task.id,
        container_id=reported.task.container_id,
        node=reported.node.name,
        since=reported.listeners.since,
        due_at=reported.listeners.since + GRACE_S + 2 * served.start_s,
    )


def _with_restart(
    silent: SilentService, swarm: SwarmListing, keys: KvKeys, entries: Entries
) -> SilentService:
    """Add how the Swarm's only service can be restarted without leaving its data behind."""
    [service] = swarm.services
    silent = replace(silent, overlaps_in_updates=overlaps_in_updates(service))
    anonymous = disruption.reported_anonymous(keys, entries, swarm.nodes)
    if disruption.find_anonymous_data(swarm, anonymous):
        return replace(silent, restart="leaves-data")
    if not disruption.may_leave_data(service, swarm.nodes):
        return silent
    if service.replicas > 1:
        return replace(silent, restart="leaves-data")
    return replace(silent, restart="at-home", home=swarm.node_of(swarm.tasks[0]).hostname)


def _parse(
    record_type: type[json_records.Record], entries: Entries, key: str
) -> json_records.Record:
    return json_records.parse(record_type, entries.get(key, ABSENT).value) or record_type()


def _write(entries: Entries, key: str, text: str) -> Op:
    return Op("cas", key, text, index=entries.get(key, ABSENT).index)

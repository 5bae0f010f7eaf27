"""Retires the jobs of `deploy` from a manager, as shared/jobs.py describes.

The step `jobs` does that after a command was killed. It also has to precede the removal of a node,
because the Swarm then forgets the node's tasks, and would start them again.
"""

from __future__ import annotations

import json
import logging
import math
import urllib.parse
from collections.abc import Callable, Collection

from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.json_text import nested_object
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.services import JOB_LABEL, STACK_LABEL, SwarmService, SwarmTask
from nodeagent.shared import jobs
from nodeagent.shared.records.release_records import RELEASE_LABEL, listed_services
from nodeagent.shared.swarm_listing import SwarmListing

log = logging.getLogger(__name__)


@frozen_dataclass
class RetireAllJobs:
    """Retire the jobs in a Swarm from a backup, including those that were running then."""

    def __str__(self) -> str:
        return "retire the backup's jobs, so that none runs again"

    def apply(self, host: Host) -> None:
        swarm, services = read_unretired(host)
        for service in services:
            if jobs.can_be_retired(swarm, service):
                retire(host, swarm, service)
            elif service.is_job:
                retire(host, swarm, service, "it had not finished when the backup was taken")


def read_unretired(
    host: Host, retired_since: float = math.inf
) -> tuple[SwarmListing, list[SwarmService]]:
    """Return the Swarm, with its one-off services and those of `deploy` that may be due to retire.

    Those that were retired after `retired_since` are included. If there are none at all, this makes
    a single request, and the listing is empty.
    """
    counted = map(SwarmService, host.engine.query("/services?status=true") or ())
    ids, by_stack = set(), dict[str, list[SwarmService]]()
    for service in counted:
        if service.is_retired:
            ids.update([service.id] if service.updated_at > retired_since else [])
        elif service.is_one_off or (JOB_LABEL in service.labels and service.replicas):
            ids.add(service.id)
        elif service.stack and (service.is_swarm_job or _may_have_finished(service)):
            by_stack.setdefault(service.stack, []).append(service)
    for stack, services in by_stack.items():
        names = _deployed_names(host, stack)
        ids.update(each.id for each in services if each.name in names)
    swarm = SwarmListing.read(host) if ids else SwarmListing((), (), ())
    return swarm, [each for each in swarm.services if each.id in ids]


def _may_have_finished(service: SwarmService) -> bool:
    is_idle = service.is_replicated and service.replicas > 0 and not service.running_tasks
    return is_idle and jobs.runs_once(service)


def _deployed_names(host: Host, stack: str) -> set[str]:
    """Return the services in a stack's stored releases. Any others are from Docker's client."""
    filters = json.dumps({"label": [f"{STACK_LABEL}={stack}", RELEASE_LABEL]})
    names: set[str] = set()
    for config in host.engine.query(f"/configs?filters={urllib.parse.quote(filters)}") or ():
        names |= listed_services(nested_object(config, "Spec").get("Data", ""))
    return names


def retire(
    host: Host,
    swarm: SwarmListing,
    service: SwarmService,
    error: str = "",
    is_allowed: Callable[[], bool] = lambda: True,
) -> bool:
    """Retire a service unless it has changed since the listing; return False if that is refused.

    `is_allowed` is called after the logs have been read, which can take a while.
    """
    spec = jobs.retired_spec(swarm, service, _LogReader(host).read, error)
    if not is_allowed():
        return True
    if not service.is_swarm_job:
        refusal = host.engine.swarm_update_service(service, spec)
    elif host.engine.swarm_remove_service(service):
        refusal = host.engine.swarm_create_service(spec)
    else:
        refusal = ""
    if refusal:
        log.warning("%s", one_line(f"cannot retire {service.name}: {refusal}"))
    return not refusal


def retire_jobs_on(host: Host, node_id: str, *, can_wait: bool = False) -> None:
    """Retire the jobs that the Swarm would start again if this node were removed.

    With `can_wait`, raises HostError instead of interrupting a job's replicas on other nodes.
    """
    swarm, services = read_unretired(host)
    for service in services:
        last_tasks = [slot[-1] for slot in swarm.slots_of(service)]
        if service.is_one_off or not any(task.node_id == node_id for task in last_tasks):
            continue
        if jobs.can_be_retired(swarm, service):
            retire(host, swarm, service)
        elif service.is_job:
            if can_wait and _is_running_elsewhere(swarm, last_tasks, node_id):
                cause = f"the job {service.name} has run there, and is still running elsewhere"
                raise HostError("remove", swarm.node(node_id).name, cause)
            retire(host, swarm, service, "its node was removed before it had finished")


def _is_running_elsewhere(swarm: SwarmListing, tasks: Collection[SwarmTask], node_id: str) -> bool:
    return any(task.is_active and task.node_id in swarm.ready_ids - {node_id} for task in tasks)


class _LogReader:
    """Gives up after the first log that cannot be read, so that the loop is not held up."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._has_failed = False

    def read(self, task: SwarmTask) -> str:
        self._host.systemd.notify(WATCHDOG="1")
        if self._has_failed:
            return ""
        try:
            return self._host.engine.swarm_task_log(task, jobs.LOG_LINES)
        except HostError as error:
            log.debug("%s", error)
            self._has_failed = True
            return ""

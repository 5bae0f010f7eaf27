"""The check `use.serving`: a service whose tasks accepted connections still does.

The agents find such services (agent/features/listeners/). This module confirms that the tasks still
run, and adds their log.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import TypedDict

from nodeagent.core import json_records
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import HostError
from nodeagent.core.quantities import format_time
from nodeagent.diagnose.collect import Context, FactSource, map_concurrently
from nodeagent.diagnose.consul.facts import REQUIRES_LEADER, query_consul
from nodeagent.diagnose.engine.data_root import running_containers
from nodeagent.diagnose.engine.facts import REQUIRES_ENGINE, query_engine
from nodeagent.diagnose.services import writers
from nodeagent.diagnose.services.failures import join_names, on_server, update_command
from nodeagent.diagnose.services.tasks import LOG_LINES, LOG_TIMEOUT_S, list_services
from nodeagent.diagnose.use.containers import last_log_lines, list_tasks
from nodeagent.diagnose.use.listeners import read_listeners
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.services import SwarmTask
from nodeagent.shared.findings import Facts, Finding, post_startup_check
from nodeagent.shared.fixes import Fixes
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.listener_records import SilentService, SilentServices, SilentTask
from nodeagent.shared.reports.diagnose_report import count_noun

CONSUL_TIMEOUT_S = 2.0
MAX_LOGS = 10  # services
_ABOUT_RESTART = {
    "safe": "",
    "at-home": "the constraint keeps it on the node with its data; add it to the stack file too",
    "leaves-data": "no restart is offered, because a new task might start without its data",
}


class Silence(TypedDict):
    service: JsonObject  # a SilentService, with the tasks that have had their time to start
    log_lines: list[str]
    is_elsewhere: bool


def _check_serving(facts: Facts) -> Iterator[Finding]:
    for silence in facts.if_collected(SILENCES, []):
        service = json_records.from_json(SilentService, silence["service"])
        nodes = tuple(sorted({task.node for task in service.tasks}))
        ports = " or ".join(map(str, service.ports))
        since = format_time(min(task.since for task in service.tasks))
        evidence = [f"with the same definition it listened there, but it has not since {since}"]
        if service.serving_tasks:
            evidence.append(f"it has {count_noun(service.serving_tasks, 'other task')} listening")
        evidence += [f"its log: {line}" for line in silence["log_lines"]]
        evidence.append(_ABOUT_RESTART[service.restart])
        logs = shell_command("docker", "service", "logs", "--tail", "20", service.name)
        yield Finding(
            cause=f"service {service.name} runs on {join_names(nodes)}, but no longer accepts "
            f"connections on port {ports}",
            evidence=tuple(filter(None, evidence)),
            fix=_restart(service),
            look=(on_server(logs),),
            service=service.name,
            nodes=nodes,
            is_elsewhere=silence["is_elsewhere"],
            severity="warn" if service.serving_tasks else "fail",
            explains=("use.ports",),
        )


def _restart(service: SilentService) -> Fixes:
    if service.restart == "leaves-data":
        return ()
    pin = ("--constraint-add", f"node.hostname=={service.home}") if service.home else ()
    fix = update_command(service.name, "--force", *pin)
    return (writers.stopping_first(fix) if service.overlaps_in_updates else fix,)


# -- Facts


def _find_silences(context: Context) -> list[Silence]:
    """Return all silent services on a manager, and those with a silent task here on a worker."""
    pids = {each["id"]: each["pid"] for each in running_containers(context) if each["service"]}
    if not pids and not context.cached(list_services):
        return []
    services = {}
    for service in _read_record(context):
        tasks = [task for task in service.tasks if _is_silent(context, service, task, pids)]
        tasks.sort(key=lambda task: task.container_id not in pids)
        if tasks and (tasks[0].container_id in pids or context.cached(list_services)):
            services[service.name] = replace(service, tasks=tuple(tasks))

    def read_log(name: str) -> list[str]:
        task = services[name].tasks[0]
        is_here = task.container_id in pids
        path = f"/containers/{task.container_id}" if is_here else f"/tasks/{task.id}"
        return last_log_lines(context, path, LOG_LINES)

    timeout_s = 4 * LOG_TIMEOUT_S * context.probes.timeout_factor
    logs = map_concurrently(read_log, list(services)[:MAX_LOGS], timeout_s)
    return [
        Silence(
            service=json_records.to_json(service),
            log_lines=logs.get(name, []),
            is_elsewhere=service.tasks[0].container_id not in pids,
        )
        for name, service in services.items()
    ]


def _read_record(context: Context) -> Sequence[SilentService]:
    """Raises HostError if Consul does not answer, since the check could then test nothing."""
    if context.spec is None:
        return ()
    key = KvKeys(context.spec.key_prefix).silent_services
    text, error = query_consul(context, f"kv/{key}?raw&stale", timeout_s=CONSUL_TIMEOUT_S)
    if error and not error.startswith("404"):
        raise HostError("read", f"{key} in Consul", error)
    record = json_records.parse(SilentServices, text) if isinstance(text, str) else None
    return record.services if record else ()


def _is_silent(
    context: Context, service: SilentService, task: SilentTask, pids: dict[str, int]
) -> bool:
    """Whether the task has had its time to start, and nothing known here contradicts the record."""
    if context.probes.clock()["now"] < task.due_at:
        return False
    if task.container_id in pids:
        sockets = read_listeners(context, pids[task.container_id], "tcp")
        return all(each.address.is_loopback or each.port not in service.ports for each in sockets)
    if context.cached(list_services) is None:
        return task.node != context.probes.hostname()
    return task.id in context.cached(_running_task_ids)


def _running_task_ids(context: Context) -> set[str]:
    """Raises HostError, so that a failed request does not hide a fault."""
    listed = context.cached(list_tasks) or query_engine(context, "/tasks")
    return {task.id for task in map(SwarmTask, listed) if task.is_running}


SILENCES = FactSource("meant.serving", _find_silences, is_slow=True)

CHECKS = (
    post_startup_check(
        "use.serving",
        "use",
        "services that accepted connections still do",
        _check_serving,
        (*REQUIRES_ENGINE, *REQUIRES_LEADER),
    ),
)

"""Facts about workloads: containers, the Swarm's tasks, and what was taken out of service."""

from __future__ import annotations

import contextlib
import json
import re
import urllib.parse
from typing import Any, TypedDict

from nodeagent import paths
from nodeagent.diagnose.baseline import capture_workloads
from nodeagent.diagnose.baseline.snapshots import Item
from nodeagent.diagnose.facts import Context, FactSource
from nodeagent.diagnose.facts.baseline_diff import capture_context, find_baseline, read_consul_key
from nodeagent.diagnose.facts.engine_config import options_in, parse_daemon_json
from nodeagent.diagnose.facts.units import read_process
from nodeagent.errors import HostError
from nodeagent.features.services import drained_nodes_for_diagnose, lost_tasks_for_diagnose
from nodeagent.machine import stored_containers
from nodeagent.machine.consul_responses import nested_object
from nodeagent.machine.model import JsonObject, short_hostname
from nodeagent.machine.stored_containers import StoredContainer, parse_timestamp
from nodeagent.steps.records.kv_keys import KvKeys
from nodeagent.steps.records.update_records import UpdateJobState

MAX_INSPECTED = 5  # containers or services, each with a call of its own
FAILED_WITHIN_S = 120.0  # a task that failed earlier says nothing of now
TASK_RETRY_S = 20.0  # the Swarm starts the next task after 5 s, and it takes a while to fail
RESCHEDULE_S = 10.0  # within which a task that has ended is replaced on some node
INIT_PROGRAMS = (
    "docker-init",
    "tini",
    "dumb-init",
)  # first processes that only wait for another one
_TASK_ERROR = re.compile(r'time="([^"]+)".*"fatal task error" error="(.*)" .*service\.id=(\w+)')


class ContainerFacts(StoredContainer):
    """A container, with what its files do not say."""

    did_run: bool  # it ran in the baseline
    had_policy: bool  # it ran then, with a restart policy that keeps it running
    is_frozen: bool  # its program was sent SIGSTOP; `pid` is that process's then
    health: str  # starting | unhealthy; else ""
    last_words: str  # its last log line if it has exited, or its health check's output


class MissingTasks(TypedDict):
    """A service whose tasks fail, or find no node."""

    service: str
    count: str  # `0 of 2`; "" where it is not known
    error: str  # as the Swarm reports it
    constraints: str
    is_new: bool  # the next task may run in a moment


class OutOfService(TypedDict):
    """A node or service that was drained, paused, scaled to 0 or put into maintenance."""

    kind: str  # node | maintenance | service
    name: str
    how: str  # drain or pause; the reason for a maintenance; the replicas that a service had
    since: float  # in s since 1970
    is_new: bool  # it is this node's, and was in service in the baseline


def read_containers(context: Context) -> list[StoredContainer]:
    """Return all containers that the Engine has files of."""
    return stored_containers.read_all(context.probes, context.cached(capture_context).data_root)


def _try_engine_query(context: Context, path: str, **filters: list[str]) -> Any:
    """Return the body of the Engine's answer; None on any failure, which other checks report."""
    if filters:
        path += f"?filters={urllib.parse.quote(json.dumps(filters))}"
    with contextlib.suppress(HostError):
        if context.is_active(paths.ENGINE_UNIT):
            answer = context.probes.get(
                f"unix:{paths.ENGINE_SOCKET}:{path}", None, capture_workloads.ENGINE_TIMEOUT_S
            )
            return answer.body if answer.status == 200 else None
    return None


def _container_facts(context: Context) -> list[ContainerFacts]:
    baseline_items = context.cached(find_baseline).snapshot.get("container", {})
    stored = context.cached(read_containers)
    listed = (
        _try_engine_query(context, "/containers/json", health=["starting", "unhealthy"])
        if stored
        else None
    )
    healths = {
        each["Id"]: "unhealthy" if "unhealthy" in each["Status"] else "starting"
        for each in listed or ()
    }
    found = []
    for container in sorted(stored, key=lambda each: -each["ended_at"]):
        if container["service"] and container["state"] not in ("running", "paused"):
            continue  # the Swarm has replaced it, or says why not
        did_run = baseline_items.get(container["name"], Item()).value == "running"
        policy = baseline_items.get(f"{container['name']}: restart", Item()).value
        frozen_pid = _frozen_pid(context, container["pid"]) if container["pid"] else 0
        facts: ContainerFacts = {
            **container,
            "did_run": did_run,
            "had_policy": did_run and policy in ("always", "unless-stopped"),
            "is_frozen": bool(frozen_pid),
            "pid": frozen_pid or container["pid"],
            "health": healths.get(container["id"], ""),
            "last_words": "",
        }
        found.append(facts)
    failing = [each for each in found if each["health"] == "unhealthy" or _has_failed(each)]
    for each in failing[:MAX_INSPECTED]:
        each["last_words"] = _last_output(context, each)
    return found


def _frozen_pid(context: Context, pid: int) -> int:
    """Return a container's first process, or the one below its init, if it is stopped; else 0."""
    pids = [pid]
    if context.read_text(f"/proc/{pid}/comm").strip() in INIT_PROGRAMS:
        pids += map(int, context.read_text(f"/proc/{pid}/task/{pid}/children").split()[:1])
    return next((each for each in pids if read_process(context, each)["state"] == "T"), 0)


def _has_failed(container: ContainerFacts) -> bool:
    has_ended = container["state"] in ("restarting", "exited")
    return has_ended and (container["did_run"] or container["policy"] != "no")


def _last_output(context: Context, container: ContainerFacts) -> str:
    """Return the end of a container's last health check output, or else of its last log line."""
    path = f"/containers/{container['id']}"
    if container["health"]:
        checks = nested_object(
            _try_engine_query(context, f"{path}/json") or {}, "State", "Health"
        ).get("Log") or [{}]
        text = checks[-1].get("Output", "")
    else:
        text = _try_engine_query(context, f"{path}/logs?stdout=1&stderr=1&tail=1") or ""
        text = re.sub(r"(?s)^[\1\2]\0\0\0.{4}", "", str(text))  # a frame's header in the log stream
    return " ".join(text.split())[-200:]


def _missing_tasks(context: Context) -> list[MissingTasks]:
    """Return the services that lack tasks; a worker knows only about its own tasks."""
    services = _try_engine_query(context, "/services?status=true")
    if services is None:
        return _missing_tasks_on_worker(context)
    missing: list[MissingTasks] = []
    for service in [each for each in services if _lacks_tasks(each)][:MAX_INSPECTED]:
        status = service["ServiceStatus"]
        tasks = _try_engine_query(context, "/tasks", service=[service["ID"]]) or []
        error, is_new = _why_missing(tasks, status["DesiredTasks"], context.probes.clock()["now"])
        if error:
            spec = service["Spec"]
            count = f"{status['RunningTasks']} of {status['DesiredTasks']}"
            constraints = nested_object(spec, "TaskTemplate", "Placement").get("Constraints") or ()
            missing.append(
                _make_missing_tasks(
                    spec["Name"], error, count, " ".join(constraints), is_new=is_new
                )
            )
    return missing


def _make_missing_tasks(
    service: str, error: str, count: str = "", constraints: str = "", *, is_new: bool
) -> MissingTasks:
    return MissingTasks(
        service=service, count=count, error=error, constraints=constraints, is_new=is_new
    )


def _lacks_tasks(service: JsonObject) -> bool:
    status = service.get("ServiceStatus") or {}
    is_job = any(mode.endswith("Job") for mode in service["Spec"]["Mode"])
    return not is_job and status.get("RunningTasks", 0) < status.get("DesiredTasks", 0)


def _why_missing(tasks: list[JsonObject], desired: int, now: float) -> tuple[str, bool]:
    """Return why tasks are missing, and whether that is new; "" while they are starting."""
    tasks.sort(key=lambda task: task["Status"]["Timestamp"], reverse=True)
    wanted = [task for task in tasks if task["DesiredState"] in ("running", "ready")]
    for task in wanted:
        if task["Status"]["State"] == "pending" and task["Status"].get("Err"):
            return str(task["Status"]["Err"]), now - parse_timestamp(
                task["CreatedAt"]
            ) < RESCHEDULE_S
    failed = [task["Status"] for task in tasks if task["Status"]["State"] in ("failed", "rejected")]
    ages_s = [now - parse_timestamp(status["Timestamp"]) for status in failed]
    is_given_up = len(wanted) < desired and failed and tasks[0]["Status"] is failed[0]
    is_lasting = sum(age_s < FAILED_WITHIN_S for age_s in ages_s) > 1 or bool(is_given_up)
    if is_lasting or (failed and ages_s[0] < TASK_RETRY_S):
        return str(failed[0].get("Err", "")), not is_lasting
    return "", False


def _missing_tasks_on_worker(context: Context) -> list[MissingTasks]:
    """Return a worker's view, one entry per service; what the managers have published wins."""
    key = KvKeys(context.spec.key_prefix).unschedulable_tasks if context.spec else ""
    unschedulable, names = lost_tasks_for_diagnose.parse(
        read_consul_key(context, key) if key else ""
    )
    missing = (
        *_just_stopped_services(context),
        *_locally_failing_services(context, names),
        *_unschedulable_services(context, unschedulable),
    )
    return list({entry["service"]: entry for entry in missing}.values())


def _just_stopped_services(context: Context) -> list[MissingTasks]:
    """Return the services whose last task here has just been stopped, perhaps to be moved."""
    tasks = [each for each in context.cached(read_containers) if each["service"]]
    running = {task["service"] for task in tasks if task["state"] == "running"}
    missing = []
    for task in tasks:
        is_recent = context.probes.clock()["now"] - task["ended_at"] < RESCHEDULE_S
        was_ended = task["is_told_to_stop"] or task["exit_code"]
        if is_recent and was_ended and task["service"] not in running:
            missing.append(
                _make_missing_tasks(task["service"], "its task has just ended", is_new=True)
            )
    return missing


def _locally_failing_services(context: Context, known_names: dict[str, str]) -> list[MissingTasks]:
    """Return the services whose tasks fail here, as the Engine has logged it."""
    since = ("--since", f"-{FAILED_WITHIN_S:.0f}s")
    errors: dict[str, list[tuple[float, str]]] = {}
    for line in context.journal("-u", paths.ENGINE_UNIT, *since, lines=500):
        for at, error, service_id in _TASK_ERROR.findall(line):
            errors.setdefault(service_id, []).append(
                (parse_timestamp(at), error.replace('\\"', '"'))
            )
    now = context.probes.clock()["now"]
    names = known_names | {
        each["service_id"]: each["service"] for each in context.cached(read_containers)
    }
    running = {
        each["service_id"] for each in context.cached(read_containers) if each["state"] == "running"
    }
    missing = []
    for service_id, failures in errors.items():
        at, error = failures[-1]
        is_first = len(failures) == 1
        if now - at < TASK_RETRY_S and not (is_first and service_id in running):
            missing.append(
                _make_missing_tasks(names.get(service_id, service_id), error, is_new=is_first)
            )
    return missing


def _unschedulable_services(
    context: Context, unschedulable: list[lost_tasks_for_diagnose.UnschedulableService]
) -> list[MissingTasks]:
    """Return the services whose tasks have left this node and cannot be scheduled elsewhere."""
    own_name = short_hostname(context.probes.hostname())
    new_since = context.probes.clock()["now"] - RESCHEDULE_S
    return [
        _make_missing_tasks(
            row.service, row.error, constraints=row.constraints, is_new=row.since > new_since
        )
        for row in unschedulable
        if row.node == own_name
    ]


def _out_of_service(context: Context) -> list[OutOfService]:
    baseline = context.cached(find_baseline)
    has_own_baseline = bool(baseline.at) and not baseline.peer
    found: list[OutOfService] = []

    def add(kind: str, name: str, how: str, since: float, *, is_new: bool) -> None:
        is_new = is_new and has_own_baseline
        found.append({"kind": kind, "name": name, "how": how, "since": since, "is_new": is_new})

    for name, item in capture_workloads.maintenance(context.cached(capture_context)).items():
        is_in_baseline = name in baseline.snapshot.get("maintenance", {})
        add("maintenance", name, item.value, item.at, is_new=not is_in_baseline)
    if context.spec is not None:
        record = read_consul_key(context, KvKeys(context.spec.key_prefix).drained_nodes)
        own_name = short_hostname(context.probes.hostname())
        for node, (availability, since) in drained_nodes_for_diagnose.parse(record).items():
            add("node", node, availability, since, is_new=node == own_name and since > baseline.at)
    for service in _try_engine_query(context, "/services") or ():
        replicas, earlier = (
            nested_object(service, spec, "Mode", "Replicated").get("Replicas")
            for spec in ("Spec", "PreviousSpec")
        )
        if replicas == 0 and earlier:
            since = parse_timestamp(service["UpdatedAt"])
            add("service", service["Spec"]["Name"], str(earlier), since, is_new=False)
    return found


def _default_log_error(context: Context) -> str:
    """Return why nobody takes the logs of new containers, which then do not start; or ""."""
    options = options_in(parse_daemon_json(context.read_text(paths.DAEMON_JSON)))
    given = options.get("log-opts")
    target = stored_containers.log_target(
        str(options.get("log-driver")), given if isinstance(given, dict) else {}
    )
    for host, port in re.findall(r"^(.+):(\d+)$", "".join(target[1:])):
        answer = context.probes.connect(host, int(port), 1.2)
        if answer != "connected":
            return f"log driver {target[0]}, connect to {host}:{port}: {answer}"
    return ""


def _update_error(context: Context) -> str:
    """Return why this node could not check for the updates that its spec asks for; or ""."""
    if context.spec is None or not context.spec.updates.packages:
        return ""
    return UpdateJobState.parse(context.read_text(paths.UPDATES)).check_error


CONTAINERS = FactSource("meant.containers", _container_facts)
MISSING_TASKS = FactSource("meant.tasks", _missing_tasks)
OUT_OF_SERVICE = FactSource("meant.aside", _out_of_service)
DEFAULT_LOG_ERROR = FactSource("meant.logs", _default_log_error, is_slow=True)
UPDATE_ERROR = FactSource("meant.updates", _update_error)
SOURCES = (CONTAINERS, MISSING_TASKS, OUT_OF_SERVICE, DEFAULT_LOG_ERROR, UPDATE_ERROR)

"""What is meant to run, and how it does: containers, the Swarm's tasks, and what is set aside."""

from __future__ import annotations

import contextlib
import json
import re
import urllib.parse
from typing import Any, TypedDict

from nodeagent import paths
from nodeagent.diagnose.baseline import capture_workloads
from nodeagent.diagnose.baseline.snapshots import Item
from nodeagent.diagnose.facts import Context, Source
from nodeagent.diagnose.facts.baseline_diff import read_key, view, well
from nodeagent.diagnose.facts.engine_config import decoded, options_in
from nodeagent.diagnose.facts.units import process
from nodeagent.errors import HostError
from nodeagent.features.services import drained_nodes, unschedulable_tasks
from nodeagent.machine import stored_containers
from nodeagent.machine.consul_api import section
from nodeagent.machine.model import JsonObject, short_name
from nodeagent.machine.stored_containers import StoredContainer, time_of
from nodeagent.steps.records.kv_keys import Keys
from nodeagent.steps.records.update_records import Work

MAX_ASKED = 5  # containers or services, each with a call of its own
FAILED_WITHIN_S = 120.0  # a task that failed earlier says nothing of now
AGAIN_S = 20.0  # the Swarm starts the next task after 5 s, and it takes a while to fail
PLACED_S = 10.0  # within which a task that has ended is replaced on some node
INITS = ("docker-init", "tini", "dumb-init")  # first processes that only wait for another one
_TASK_ERROR = re.compile(r'time="([^"]+)".*"fatal task error" error="(.*)" .*service\.id=(\w+)')


class Container(StoredContainer):
    """A container, with what its files do not say."""

    did_run: bool  # when this node was last well
    had_policy: bool  # it ran then, with a restart policy that keeps it running
    is_frozen: bool  # its program was sent SIGSTOP; `pid` is that process's then
    health: str  # starting | unhealthy; else ""
    last_words: str  # of one that has ended, or of its health check


class Lack(TypedDict):
    """A service whose tasks fail, or find no node."""

    service: str
    count: str  # `0 of 2`; "" where it is not known
    error: str  # the Swarm's words
    constraints: str
    is_new: bool  # the next task may run in a moment


class Aside(TypedDict):
    """Something that somebody has taken out of use."""

    kind: str  # node | maintenance | service
    name: str
    how: str  # drain or pause; the reason for a maintenance; the replicas that a service had
    since: float  # in s since 1970
    is_new: bool  # it is this node's, and was in use when the node was last well


def containers(context: Context) -> list[StoredContainer]:
    """Return all that the Engine has files of."""
    return stored_containers.read_all(context.probes, context.once(view).data_root)


def _ask(context: Context, path: str, **filters: list[str]) -> Any:
    """Return what the Engine answers; None where it does not, which other checks say."""
    if filters:
        path += f"?filters={urllib.parse.quote(json.dumps(filters))}"
    with contextlib.suppress(HostError):
        if context.is_active(paths.ENGINE_UNIT):
            answer = context.probes.get(
                f"unix:{paths.ENGINE_SOCKET}:{path}", None, capture_workloads.ASK_S
            )
            return answer.body if answer.status == 200 else None
    return None


def _containers(context: Context) -> list[Container]:
    before = context.once(well).picture.get("container", {})
    stored = context.once(containers)
    listed = _ask(context, "/containers/json", health=["starting", "unhealthy"]) if stored else None
    healths = {
        each["Id"]: "unhealthy" if "unhealthy" in each["Status"] else "starting"
        for each in listed or ()
    }
    found = []
    for container in sorted(stored, key=lambda each: -each["ended_at"]):
        if container["service"] and container["state"] not in ("running", "paused"):
            continue  # the Swarm has replaced it, or says why not
        did_run = before.get(container["name"], Item()).value == "running"
        policy = before.get(f"{container['name']}: restart", Item()).value
        frozen_pid = _frozen_pid(context, container["pid"]) if container["pid"] else 0
        more: Container = {
            **container,
            "did_run": did_run,
            "had_policy": did_run and policy in ("always", "unless-stopped"),
            "is_frozen": bool(frozen_pid),
            "pid": frozen_pid or container["pid"],
            "health": healths.get(container["id"], ""),
            "last_words": "",
        }
        found.append(more)
    ailing = [each for each in found if each["health"] == "unhealthy" or _has_failed(each)]
    for each in ailing[:MAX_ASKED]:
        each["last_words"] = _last_words(context, each)
    return found


def _frozen_pid(context: Context, pid: int) -> int:
    """Return a container's first process, or the one below its init, if it is stopped; else 0."""
    pids = [pid]
    if context.text(f"/proc/{pid}/comm").strip() in INITS:
        pids += map(int, context.text(f"/proc/{pid}/task/{pid}/children").split()[:1])
    return next((each for each in pids if process(context, each)["state"] == "T"), 0)


def _has_failed(container: Container) -> bool:
    has_ended = container["state"] in ("restarting", "exited")
    return has_ended and (container["did_run"] or container["policy"] != "no")


def _last_words(context: Context, container: Container) -> str:
    path = f"/containers/{container['id']}"
    if container["health"]:
        checks = section(_ask(context, f"{path}/json") or {}, "State", "Health").get("Log") or [{}]
        text = checks[-1].get("Output", "")
    else:
        text = _ask(context, f"{path}/logs?stdout=1&stderr=1&tail=1") or ""
        text = re.sub(r"(?s)^[\1\2]\0\0\0.{4}", "", str(text))  # the head of a frame
    return " ".join(text.split())[-200:]


def _lacks(context: Context) -> list[Lack]:
    """Return what a manager says; on a worker, what has become of its own tasks."""
    services = _ask(context, "/services?status=true")
    if services is None:
        return _lacks_here(context)
    lacks: list[Lack] = []
    for service in [each for each in services if _lacks_tasks(each)][:MAX_ASKED]:
        status = service["ServiceStatus"]
        tasks = _ask(context, "/tasks", service=[service["ID"]]) or []
        error, is_new = _why_missing(tasks, status["DesiredTasks"], context.probes.clock()["now"])
        if error:
            spec = service["Spec"]
            count = f"{status['RunningTasks']} of {status['DesiredTasks']}"
            constraints = section(spec, "TaskTemplate", "Placement").get("Constraints") or ()
            lacks.append(_lack(spec["Name"], error, count, " ".join(constraints), is_new=is_new))
    return lacks


def _lack(
    service: str, error: str, count: str = "", constraints: str = "", *, is_new: bool
) -> Lack:
    return Lack(service=service, count=count, error=error, constraints=constraints, is_new=is_new)


def _lacks_tasks(service: JsonObject) -> bool:
    status = service.get("ServiceStatus") or {}
    is_job = any(mode.endswith("Job") for mode in service["Spec"]["Mode"])
    return not is_job and status.get("RunningTasks", 0) < status.get("DesiredTasks", 0)


def _why_missing(tasks: list[JsonObject], desired: int, now: float) -> tuple[str, bool]:
    """Return why tasks are missing, and whether that is new; "" while they are on their way."""
    tasks.sort(key=lambda task: task["Status"]["Timestamp"], reverse=True)
    wanted = [task for task in tasks if task["DesiredState"] in ("running", "ready")]
    for task in wanted:
        if task["Status"]["State"] == "pending" and task["Status"].get("Err"):
            return str(task["Status"]["Err"]), now - time_of(task["CreatedAt"]) < PLACED_S
    failed = [task["Status"] for task in tasks if task["Status"]["State"] in ("failed", "rejected")]
    ages_s = [now - time_of(status["Timestamp"]) for status in failed]
    is_given_up = len(wanted) < desired and failed and tasks[0]["Status"] is failed[0]
    is_lasting = sum(age_s < FAILED_WITHIN_S for age_s in ages_s) > 1 or bool(is_given_up)
    if is_lasting or (failed and ages_s[0] < AGAIN_S):
        return str(failed[0].get("Err", "")), not is_lasting
    return "", False


def _lacks_here(context: Context) -> list[Lack]:
    """Return one for each service; what the managers have written of it says most."""
    key = Keys(context.spec.key_prefix).stranded if context.spec else ""
    rows, names = unschedulable_tasks.parse(read_key(context, key) if key else "")
    lacks = (*_just_ended(context), *_failures_here(context, names), *_stranded(context, rows))
    return list({lack["service"]: lack for lack in lacks}.values())


def _just_ended(context: Context) -> list[Lack]:
    """Return the services whose last task here was ended a moment ago, to be moved perhaps."""
    tasks = [each for each in context.once(containers) if each["service"]]
    running = {task["service"] for task in tasks if task["state"] == "running"}
    lacks = []
    for task in tasks:
        is_lately = context.probes.clock()["now"] - task["ended_at"] < PLACED_S
        was_ended = task["is_told_to_stop"] or task["exit_code"]
        if is_lately and was_ended and task["service"] not in running:
            lacks.append(_lack(task["service"], "its task has just ended", is_new=True))
    return lacks


def _failures_here(context: Context, known_names: dict[str, str]) -> list[Lack]:
    """Return the services whose tasks fail here, as the Engine has logged it."""
    since = ("--since", f"-{FAILED_WITHIN_S:.0f}s")
    errors: dict[str, list[tuple[float, str]]] = {}
    for line in context.journal("-u", paths.ENGINE_UNIT, *since, lines=500):
        for at, error, service_id in _TASK_ERROR.findall(line):
            errors.setdefault(service_id, []).append((time_of(at), error.replace('\\"', '"')))
    now = context.probes.clock()["now"]
    names = known_names | {each["service_id"]: each["service"] for each in context.once(containers)}
    running = {
        each["service_id"] for each in context.once(containers) if each["state"] == "running"
    }
    lacks = []
    for service_id, failures in errors.items():
        at, error = failures[-1]
        is_first = len(failures) == 1
        if now - at < AGAIN_S and not (is_first and service_id in running):
            lacks.append(_lack(names.get(service_id, service_id), error, is_new=is_first))
    return lacks


def _stranded(context: Context, rows: list[unschedulable_tasks.Row]) -> list[Lack]:
    """Return the services that have left this node, and that the managers find nowhere else."""
    own_name = short_name(context.probes.hostname())
    new_since = context.probes.clock()["now"] - PLACED_S
    return [
        _lack(row.service, row.error, constraints=row.constraints, is_new=row.since > new_since)
        for row in rows
        if row.node == own_name
    ]


def _aside(context: Context) -> list[Aside]:
    before = context.once(well)
    has_own_picture = bool(before.at) and not before.sibling
    found: list[Aside] = []

    def add(kind: str, name: str, how: str, since: float, *, is_new: bool) -> None:
        is_new = is_new and has_own_picture
        found.append({"kind": kind, "name": name, "how": how, "since": since, "is_new": is_new})

    for name, item in capture_workloads.maintenance(context.once(view)).items():
        was_so = name in before.picture.get("maintenance", {})
        add("maintenance", name, item.value, item.at, is_new=not was_so)
    if context.spec is not None:
        record = read_key(context, Keys(context.spec.key_prefix).set_aside)
        own_name = short_name(context.probes.hostname())
        for node, (availability, since) in drained_nodes.parse(record).items():
            add("node", node, availability, since, is_new=node == own_name and since > before.at)
    for service in _ask(context, "/services") or ():
        replicas, earlier = (
            section(service, spec, "Mode", "Replicated").get("Replicas")
            for spec in ("Spec", "PreviousSpec")
        )
        if replicas == 0 and earlier:
            since = time_of(service["UpdatedAt"])
            add("service", service["Spec"]["Name"], str(earlier), since, is_new=False)
    return found


def _default_log_listener(context: Context) -> str:
    """Return why nobody takes the logs of new containers, which then do not start; or ""."""
    options = options_in(decoded(context.text(paths.DAEMON_JSON)))
    given = options.get("log-opts")
    target = stored_containers.log_target(
        str(options.get("log-driver")), given if isinstance(given, dict) else {}
    )
    for host, port in re.findall(r"^(.+):(\d+)$", "".join(target[1:])):
        answer = context.probes.connect(host, int(port), 1.2)
        if answer != "connected":
            return f"log driver {target[0]}, connect to {host}:{port}: {answer}"
    return ""


def _updates(context: Context) -> str:
    """Return why this node could not look for the updates that its spec asks for; or ""."""
    if context.spec is None or not context.spec.updates.packages:
        return ""
    return Work.parse(context.text(paths.UPDATES)).trouble


CONTAINERS = Source("meant.containers", _containers)
LACKS = Source("meant.tasks", _lacks)
ASIDE = Source("meant.aside", _aside)
DEFAULT_LOGS = Source("meant.logs", _default_log_listener, is_slow=True)
UPDATES = Source("meant.updates", _updates)
SOURCES = (CONTAINERS, LACKS, ASIDE, DEFAULT_LOGS, UPDATES)

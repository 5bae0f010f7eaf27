"""What is meant to run, and how it does: containers, the Swarm's tasks, and what is set aside."""

from __future__ import annotations

import contextlib
import json
import re
import urllib.parse
from typing import Any, TypedDict

from nodeagent import paths
from nodeagent.diagnose.facts import Context, Source
from nodeagent.diagnose.facts.before import read_key, view, well
from nodeagent.diagnose.facts.engine_config import decoded, options_in
from nodeagent.discovery import set_aside
from nodeagent.errors import HostError
from nodeagent.machine import stored_containers
from nodeagent.machine.consul_api import section
from nodeagent.machine.model import JsonObject, short_name
from nodeagent.machine.stored_containers import StoredContainer, time_of
from nodeagent.picture import engine
from nodeagent.picture.picture import Item
from nodeagent.steps.kv_keys import Keys
from nodeagent.steps.updates.records import Work

MOST_ASKED = 5  # containers or services, each with a call of its own
FAILED_WITHIN_S = 120.0  # a task that failed earlier says nothing of now
AGAIN_S = 20.0  # the Swarm starts the next task after 5 s, and it takes a while to fail
_TASK_ERROR = re.compile(r'time="([^"]+)".*"fatal task error" error="(.*)" .*service\.id=(\w+)')


class Container(StoredContainer):
    """A container, with what its files do not say."""

    did_run: bool  # when this node was last well
    had_policy: bool  # it ran then, with a restart policy that keeps it running
    is_frozen: bool  # its process was sent SIGSTOP
    health: str  # starting | unhealthy; else ""
    last_words: str  # of one that has ended, or of its health check


class Lack(TypedDict):
    """A service whose tasks fail, or find no node."""

    service: str
    count: str  # `0 of 2`; "" where it is not known
    error: str  # the Swarm's words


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
            answer = context.probes.get(f"unix:{paths.ENGINE_SOCKET}:{path}", None, engine.ASK_S)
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
        status = context.text(f"/proc/{container['pid']}/status") if container["pid"] else ""
        did_run = before.get(container["name"], Item()).value == "running"
        policy = before.get(f"{container['name']}: restart", Item()).value
        more: Container = {
            **container,
            "did_run": did_run,
            "had_policy": did_run and policy in ("always", "unless-stopped"),
            "is_frozen": "\nState:\tT" in status,
            "health": healths.get(container["id"], ""),
            "last_words": "",
        }
        found.append(more)
    ailing = [each for each in found if each["health"] == "unhealthy" or _has_failed(each)]
    for each in ailing[:MOST_ASKED]:
        each["last_words"] = _last_words(context, each)
    return found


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
    """Return what a manager says; on a worker, what its Engine has logged of its own tasks."""
    services = _ask(context, "/services?status=true")
    if services is None:
        return _failures_here(context)
    lacks: list[Lack] = []
    for service in [each for each in services if _lacks_tasks(each)][:MOST_ASKED]:
        status = service["ServiceStatus"]
        tasks = _ask(context, "/tasks", service=[service["ID"]]) or []
        error = _lasting_error(tasks, status["DesiredTasks"], context.probes.clock()["now"])
        if error:
            count = f"{status['RunningTasks']} of {status['DesiredTasks']}"
            lacks.append({"service": service["Spec"]["Name"], "count": count, "error": error})
    return lacks


def _lacks_tasks(service: JsonObject) -> bool:
    status = service.get("ServiceStatus") or {}
    is_job = any(mode.endswith("Job") for mode in service["Spec"]["Mode"])
    return not is_job and status.get("RunningTasks", 0) < status.get("DesiredTasks", 0)


def _lasting_error(tasks: list[JsonObject], desired: int, now: float) -> str:
    """Return why tasks are missing; "" while they are only on their way."""
    tasks.sort(key=lambda task: task["Status"]["Timestamp"], reverse=True)
    wanted = [task for task in tasks if task["DesiredState"] in ("running", "ready")]
    for task in wanted:
        if task["Status"]["State"] == "pending" and task["Status"].get("Err"):
            is_lasting = now - time_of(task["CreatedAt"]) > AGAIN_S / 2
            return str(task["Status"]["Err"]) if is_lasting else ""
    failed = [task["Status"] for task in tasks if task["Status"]["State"] in ("failed", "rejected")]
    lately = [status for status in failed if now - time_of(status["Timestamp"]) < FAILED_WITHIN_S]
    is_given_up = len(wanted) < desired and failed and tasks[0]["Status"] is failed[0]
    if len(lately) > 1 or is_given_up:
        return str(failed[0].get("Err", ""))
    return ""


def _failures_here(context: Context) -> list[Lack]:
    """Return the services of which one task after another fails here."""
    since = ("--since", f"-{FAILED_WITHIN_S:.0f}s")
    errors: dict[str, list[tuple[float, str]]] = {}
    for line in context.journal("-u", paths.ENGINE_UNIT, *since, lines=500):
        for at, error, service_id in _TASK_ERROR.findall(line):
            errors.setdefault(service_id, []).append((time_of(at), error.replace('\\"', '"')))
    now = context.probes.clock()["now"]
    names = {each["service_id"]: each["service"] for each in context.once(containers)}
    return [
        {"service": names.get(service_id, service_id), "count": "", "error": failures[-1][1]}
        for service_id, failures in errors.items()
        if len(failures) > 1 and now - failures[-1][0] < AGAIN_S
    ]


def _aside(context: Context) -> list[Aside]:
    before = context.once(well)
    has_own_picture = bool(before.at) and not before.sibling
    found: list[Aside] = []

    def add(kind: str, name: str, how: str, since: float, *, is_new: bool) -> None:
        is_new = is_new and has_own_picture
        found.append({"kind": kind, "name": name, "how": how, "since": since, "is_new": is_new})

    for name, item in engine.maintenance(context.once(view)).items():
        was_so = name in before.picture.get("maintenance", {})
        add("maintenance", name, item.value, item.at, is_new=not was_so)
    if context.spec is not None:
        record = read_key(context, Keys(context.spec.key_prefix).set_aside)
        own_name = short_name(context.probes.hostname())
        for node, (availability, since) in set_aside.parse(record).items():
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

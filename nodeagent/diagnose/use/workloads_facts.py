"""Facts about workloads: containers, and what was taken out of service."""

from __future__ import annotations

import contextlib
import json
import re
import urllib.parse
from typing import Any, TypedDict

from nodeagent.agent.features.services import drained_nodes_for_diagnose
from nodeagent.core import paths
from nodeagent.core.control_characters import sanitize
from nodeagent.core.errors import HostError
from nodeagent.core.json_text import nested_object
from nodeagent.core.redaction import redact
from nodeagent.core.short_text import safe_line
from nodeagent.diagnose.baseline import capture_workloads
from nodeagent.diagnose.baseline.facts import find_baseline, read_consul_key
from nodeagent.diagnose.baseline.snapshots import Item
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.diagnose.engine.containers import read_containers
from nodeagent.diagnose.engine.daemon_json.read_file import daemon_options
from nodeagent.diagnose.engine.query import query_engine
from nodeagent.diagnose.units.facts import read_process
from nodeagent.machine.docker import stored_containers
from nodeagent.machine.docker.stored_containers import StoredContainer
from nodeagent.machine.model import short_hostname
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.update_records import UpdateJobState

MAX_INSPECTED = 5  # containers or services, each with a call of its own
INIT_PROGRAMS = (
    "docker-init",
    "tini",
    "dumb-init",
)  # first processes that only wait for another one
MAX_LINE_LENGTH = 300  # of a line of a container's output
# What precedes each part of a log: https://docs.docker.com/reference/api/engine/, `ContainerAttach`
_FRAME_HEADER = re.compile(r"[\0-\3]\0\0\0.{4}", re.DOTALL)


class ContainerFacts(StoredContainer):
    """A container, with what its files do not say."""

    did_run: bool  # it ran in the baseline
    had_policy: bool  # it ran then, with a restart policy that keeps it running
    is_frozen: bool  # its program was sent SIGSTOP; `pid` is that process's then
    health: str  # starting | unhealthy; else ""
    last_words: str  # its last log line if it has exited, or its health check's output


class OutOfService(TypedDict):
    """A node or service that was drained, paused, scaled to 0 or put into maintenance."""

    kind: str  # node | maintenance | service
    name: str
    how: str  # drain or pause; the reason for a maintenance; the replicas that a service had
    since: float  # in s since 1970
    is_new: bool  # it is this node's, and was in service in the baseline


def _try_engine_query(context: Context, path: str, **filters: list[str]) -> Any:
    """Return the body of the Engine's answer; None on any failure, which other checks report."""
    if filters:
        path += f"?filters={urllib.parse.quote(json.dumps(filters))}"
    with contextlib.suppress(HostError):
        return query_engine(context, path)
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
    """Return a container's last health check output, or else its last log line."""
    path = f"/containers/{container['id']}"
    if container["health"]:
        checks = nested_object(
            _try_engine_query(context, f"{path}/json") or {}, "State", "Health"
        ).get("Log") or [{}]
        return safe_line(checks[-1].get("Output", ""), MAX_LINE_LENGTH)
    return "".join(last_log_lines(context, path, 1))


def last_log_lines(context: Context, path: str, count: int) -> list[str]:
    """Return the end of the log of `/containers/ID` or `/tasks/ID`; [] on any failure."""
    stream = _try_engine_query(context, f"{path}/logs?stdout=1&stderr=1&tail={count}") or ""
    text = redact(sanitize(_FRAME_HEADER.sub("", str(stream))))
    return [safe_line(line, MAX_LINE_LENGTH) for line in text.splitlines() if line.strip()][-count:]


def _out_of_service(context: Context) -> list[OutOfService]:
    baseline = context.cached(find_baseline)
    has_own_baseline = bool(baseline.at) and not baseline.peer
    found: list[OutOfService] = []

    def add(kind: str, name: str, how: str, since: float, *, is_new: bool) -> None:
        is_new = is_new and has_own_baseline
        found.append({"kind": kind, "name": name, "how": how, "since": since, "is_new": is_new})

    for name, item in capture_workloads.maintenance(context).items():
        is_in_baseline = name in baseline.snapshot.get("maintenance", {})
        add("maintenance", name, item.value, item.at, is_new=not is_in_baseline)
    if context.spec is not None:
        record = read_consul_key(context, KvKeys(context.spec.key_prefix).drained_nodes)
        own_name = short_hostname(context.probes.hostname())
        for node, (availability, since) in drained_nodes_for_diagnose.parse(record).items():
            add("node", node, availability, since, is_new=node == own_name and since > baseline.at)
    for service in map(SwarmService, _try_engine_query(context, "/services") or ()):
        before = SwarmService.with_spec(service.previous)
        if service.is_replicated and not service.replicas and before.replicas:
            add("service", service.name, str(before.replicas), service.updated_at, is_new=False)
    return found


def _default_log_error(context: Context) -> str:
    """Return why nobody takes the logs of new containers, which then do not start; or ""."""
    options = daemon_options(context)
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
OUT_OF_SERVICE = FactSource("meant.aside", _out_of_service)
DEFAULT_LOG_ERROR = FactSource("meant.logs", _default_log_error, is_slow=True)
UPDATE_ERROR = FactSource("meant.updates", _update_error)
SOURCES = (CONTAINERS, OUT_OF_SERVICE, DEFAULT_LOG_ERROR, UPDATE_ERROR)

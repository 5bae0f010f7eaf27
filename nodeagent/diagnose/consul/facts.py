"""Facts about Consul on this node: its container or unit, its files and its log.

What Consul's API answers is in cluster_facts.py. The steps `secrets` and `consul` decide whether
its files have the right content.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TypedDict

from nodeagent.core import json_text, paths
from nodeagent.core.errors import HostError
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.diagnose.units.facts import ProcessFacts, read_process
from nodeagent.machine.consul import log as consul_log
from nodeagent.machine.consul import responses as consul_responses
from nodeagent.machine.docker import stored_containers
from nodeagent.machine.docker.json_file_log import LogRecord, parse_record
from nodeagent.machine.docker.timestamps import parse_timestamp
from nodeagent.machine.probes.protocol import Probes

MAX_ENTRIES = 60  # of the log
MAX_TIMESTAMPS = 5  # of each entry
_NEVER = "0001-01-01T00:00:00Z"  # as Go and Docker write a time that is not set


class ConsulStatus(TypedDict, total=False):
    """The state of Consul's container or unit."""

    kind: str  # container | unit
    engine: str  # why the System Engine does not answer; then nothing else is known
    status: str  # `running`, `absent`, `lost`, or what else the Engine or systemd calls it
    exit_code: int
    restarts: int
    age_s: int  # since the container's last start
    is_oom: bool
    error: str
    holders: dict[str, ProcessFacts]  # other programs on Consul's ports, by port


class OwnCertificate(TypedDict):
    not_before: float  # in s since 1970
    not_after: float
    has_key: bool


class ConsulFiles(TypedDict):
    config: dict[str, str]  # `problem`: why consul.json is unusable, to follow its name; or ""
    keys_since: float  # when keys.json was written, in s since 1970
    certificate: OwnCertificate | None


class LogEntry(TypedDict):
    """A warning or an error, however often it was logged."""

    text: str
    count: int
    at: float  # when it was last logged, in s since 1970
    times: list[int]  # the last MAX_TIMESTAMPS


class ConsulLog(TypedDict, total=False):
    path: str  # "" for the journal
    is_up: bool  # Consul runs, in which case its last line may be old
    last: float  # when that line was logged
    entries: list[LogEntry]  # the latest last


# -- the container or the unit


def _runs_as_unit(context: Context) -> bool:
    """Whether systemd runs Consul; else, or without a spec, it is a container."""
    spec = context.spec
    return spec is not None and spec.consul.runtime != "container"


def _consul_status(context: Context) -> ConsulStatus:
    if _runs_as_unit(context):
        return _unit_status(context)
    return _container_status(context)


def _unit_status(context: Context) -> ConsulStatus:
    unit = context.units.get(paths.CONSUL_UNIT, {})
    state = unit.get("ActiveState", "absent")
    is_up = state == "active"
    return {
        "kind": "unit",
        "status": "running" if is_up else state,
        "exit_code": int(unit.get("ExecMainStatus") or 0),
        "restarts": int(unit.get("NRestarts") or 0),
        "holders": {} if is_up else _port_holders(context.probes),
    }


def _container_status(context: Context) -> ConsulStatus:
    """Ask the System Engine for the container. Raises HostError where that Engine does not run."""
    if not context.is_active(paths.SYSTEM_ENGINE_UNIT):
        raise HostError("see", "Consul's container", f"{paths.SYSTEM_ENGINE_UNIT} is not active")
    try:
        url = f"unix:{paths.SYSTEM_ENGINE_SOCKET}:/containers/consul/json"
        answer = context.probes.get(url)
    except HostError as error:
        return {"kind": "container", "engine": error.cause}
    if answer.status == 404:
        return {"kind": "container", "status": "absent"}
    if answer.status != 200:
        message = answer.body
        if isinstance(message, dict):
            message = message.get("message")
        return {"kind": "container", "engine": f"{answer.status}: {message}"}
    container = answer.body
    state = container["State"]
    restarts = container.get("RestartCount", 0)
    started_at = parse_timestamp(state.get("StartedAt") or _NEVER)
    now = context.probes.clock()["now"]
    pid = int(state.get("Pid") or 0)
    status = state["Status"]
    if status == "running" and pid and not read_process(context, pid)["state"]:
        status = "lost"  # as the adapter of that Engine calls it
    is_healthy = status == "running" and not restarts
    return {
        "kind": "container",
        "status": status,
        "exit_code": state.get("ExitCode", 0),
        "restarts": restarts,
        "age_s": round(now - started_at),
        "is_oom": bool(state.get("OOMKilled")),
        "error": state.get("Error", ""),
        "holders": {} if is_healthy else _port_holders(context.probes),
    }


def _port_holders(probes: Probes) -> dict[str, ProcessFacts]:
    """Return the programs other than Consul that listen on its ports, by port."""
    holders: dict[str, ProcessFacts] = {}
    for listener in probes.listeners():
        port = listener["port"]
        program = listener["program"]
        if port in consul_responses.PORTS and program != "consul":
            holders[str(port)] = {"program": program, "pid": listener["pid"]}
    return holders


# -- its files


def _consul_files(context: Context) -> ConsulFiles:
    keys_file = context.probes.stat(str(paths.CONSUL_KEYS))
    return {
        "config": {"problem": _config_problem(context.probes)},
        "keys_since": keys_file.mtime_s if keys_file else 0.0,
        "certificate": _own_certificate(context),
    }


def _config_problem(probes: Probes) -> str:
    """Return why consul.json is unusable, as text to follow its name; "" if it is usable."""
    try:
        text = probes.read(str(paths.CONSUL_CONFIG))
        if text is None:
            return "is not there"
        config = json_text.parse(text)
    except HostError as error:
        return f"cannot be read: {error.cause}"
    except ValueError as error:
        return f"is not JSON: {error}"
    return "" if isinstance(config, dict) else "is not a JSON object"


def _own_certificate(context: Context) -> OwnCertificate | None:
    """Describe Consul's certificate; None if it is unreadable, which the step `secrets` reports."""
    try:
        pem = context.read_text(paths.CONSUL_CERTIFICATE)
        if not pem:
            return None
        certificate = context.probes.certificates(pem)[0]
        return {
            "not_before": certificate["not_before"],
            "not_after": certificate["not_after"],
            "has_key": context.probes.verify_certificate(pem, pem)["has_key"],
        }
    except HostError:
        return None


# -- its log


def _consul_log(context: Context) -> ConsulLog:
    return _unit_log(context) if _runs_as_unit(context) else _container_log(context)


def _unit_log(context: Context) -> ConsulLog:
    """Read Consul's part of the journal: `1795487561.250000 server1 consul[70]: MESSAGE`."""
    journal = context.journal("-u", paths.CONSUL_UNIT, lines=300, form="short-unix")
    lines = []
    for line in journal:
        logged_at, _, rest = line.partition(" ")
        if logged_at.replace(".", "", 1).isdigit():
            message = rest.partition("]: ")[2]
            lines.append(LogRecord(float(logged_at), message))
    return _summarise_log(lines, "", is_up=context.is_active(paths.CONSUL_UNIT))


def _container_log(context: Context) -> ConsulLog:
    """Read the log file that the System Engine keeps of the container.

    The file itself is read, so that there is a log when that Engine does not answer.
    """
    for container in stored_containers.read_all(
        context.probes, str(paths.SYSTEM_CONTAINERS.parent)
    ):
        if container["name"] == "consul":
            path = f"{paths.SYSTEM_CONTAINERS}/{container['id']}/{container['id']}-json.log"
            records = map(parse_record, (context.probes.tail(path) or "").splitlines())
            is_up = container["state"] in ("running", "paused", "restarting")
            return _summarise_log(filter(None, records), path, is_up=is_up)
    return _summarise_log([], "", is_up=False)


def _summarise_log(lines: Iterable[LogRecord], path: str, *, is_up: bool) -> ConsulLog:
    """Return each warning or error of these lines once, with how often and when it was logged."""
    entries: dict[str, LogEntry] = {}
    logged_at = 0.0
    for logged_at, line in lines:
        if not consul_log.is_problem(line):
            continue
        message = consul_log.normalized_message(line)
        earlier = entries.pop(message, None)  # re-added below, to order the entries by last time
        earlier_times = earlier["times"] if earlier else []
        entries[message] = {
            "at": round(logged_at, 3),
            "text": message,
            "count": earlier["count"] + 1 if earlier else 1,
            "times": [*earlier_times, round(logged_at)][-MAX_TIMESTAMPS:],
        }
    latest = list(entries.values())[-MAX_ENTRIES:]
    return {"path": path, "is_up": is_up, "last": logged_at, "entries": latest}


CONSUL_STATUS = FactSource("consul.status", _consul_status)
CONSUL_FILES = FactSource("consul.files", _consul_files)
CONSUL_LOG = FactSource("consul.log", _consul_log)
SOURCES = (CONSUL_STATUS, CONSUL_FILES, CONSUL_LOG)

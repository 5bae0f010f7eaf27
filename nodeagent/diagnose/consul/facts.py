"""The facts about this node's Consul, from its API, its unit or container, its files and its log.

It also defines the fixes and the lists of dependent checks that findings about Consul share. The
checks are in the other modules of this folder.

Without a leader, Consul holds many requests for 7 s, which is longer than `diagnose` may take. The
API is therefore read by two sources: `consul.agent` makes only the requests that the local agent
can answer alone, and `consul.led` makes the others if there is a leader.
"""

from __future__ import annotations

import contextlib
import re
from dataclasses import replace
from pathlib import Path
from typing import Any, TypedDict

from nodeagent.agent.steps import voters
from nodeagent.agent.steps.consul_config import CONTAINER, SYSTEM_DOCKER_COMMAND
from nodeagent.core import json_text, paths, port_numbers
from nodeagent.core.errors import HostError
from nodeagent.core.redaction import shorten
from nodeagent.diagnose.collect import (
    CLOCK,
    SPEC,
    Context,
    FactSource,
    parse_json_object,
    parse_json_or_none,
)
from nodeagent.diagnose.steps import find_step, step_finding
from nodeagent.diagnose.units.facts import ProcessFacts, read_process
from nodeagent.machine.consul import responses
from nodeagent.machine.docker.stored_containers import LogRecord, parse_record, read_all
from nodeagent.machine.docker.timestamps import parse_timestamp
from nodeagent.machine.model import (
    CONTAINER_ID_PREFIX,
    NODE_SERVICE,
    Entry,
    JsonObject,
    is_node_service_id,
    service_id,
)
from nodeagent.machine.probes.protocol import Probes
from nodeagent.shared.findings import Facts, Finding, NotKnownError
from nodeagent.shared.fixes import LAPTOP, Fix, read_only, restarts
from nodeagent.shared.reason_codes import ReasonCode
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.recovery_records import laptop_command

HTTP = f"http://127.0.0.1:{port_numbers.CONSUL_HTTP_PORT}"
MAX_TEXT = 160  # characters of an error or of a check's output
_LOCAL_ADDRESSES = ("127.0.0.1", "0.0.0.0", "::", "::1")  # a listener on these gets local requests

# -- Agent and cluster state


class MemberFacts(TypedDict):
    """A member of the gossip pool."""

    name: str
    address: str
    status: str  # alive | leaving | left | failed
    is_server: bool
    id: str
    version: str
    expect: str  # how many servers it waits for before it bootstraps the cluster
    is_bootstrap: bool  # it would bootstrap a cluster alone


class RaftServerFacts(TypedDict):
    """A server in the Raft configuration."""

    id: str
    address: str
    is_voter: bool


class ConsulSelfFacts(TypedDict, total=False):
    """The local Consul agent's own configuration."""

    datacenter: str
    node_name: str
    server: bool
    address: str
    expect: int
    raft: list[RaftServerFacts]  # on a server


class ConsulAgentFacts(TypedDict, total=False):
    """The answers that Consul gives even without a leader; None for a request that failed."""

    http: str  # `ok`, `foreign` (another program), or the connection error: `timeout`, `refused`, …
    listener: ProcessFacts  # the process that listens on the port, unless `http` is `ok`
    errors: dict[str, str]  # why there is no answer, by the keys below
    self: ConsulSelfFacts | None
    members: list[MemberFacts] | None
    leader: str
    peers: list[str] | None  # the Raft servers, each ip:port
    names: dict[str, str]  # of those servers by address, if there is no leader
    unit_age_s: float  # if there is no leader: since the state of Consul's unit last changed


class ServerHealth(TypedDict):
    name: str
    is_healthy: bool
    is_voter: bool
    last_contact: str
    serf: str


class Autopilot(TypedDict):
    tolerance: int  # how many servers may fail
    servers: list[ServerHealth]


class ConsulQuorumFacts(TypedDict, total=False):
    """The answers that Consul gives only if there is a leader; empty without a leader."""

    token: str  # why it refuses this node's token; "" if it does not
    lost_servers: str  # the text of `LostServers`, on a server after `recover`
    autopilot: Autopilot  # on a server
    services: dict[str, dict[str, str]]  # the agent's own, by id: `status` and `output` of checks
    containers: list[str]  # ids of the containers' services
    nodes: list[dict[str, str]]  # of the catalog: `name`, `cluster`, and nodeagent's `version`


def _read_agent(context: Context) -> ConsulAgentFacts:
    """If Consul does not respond or has no leader, also read how recently its unit changed.

    systemd is queried last, because a restart may have begun since the source `units` was read,
    and the unit is active for some time before Consul listens.
    """
    agent = _query_agent(context)
    if not agent.get("leader"):
        with contextlib.suppress(HostError, ValueError):
            show = ("show", "--value", "-p", "StateChangeTimestampMonotonic", paths.CONSUL_UNIT)
            changed_s = int(context.probes.run("systemctl", *show)) / 1e6
            agent["unit_age_s"] = context.probes.clock()["uptime_s"] - changed_s
    return agent


def _query_agent(context: Context) -> ConsulAgentFacts:
    failure = _connection_failure(context)
    if failure:
        return failure
    errors: dict[str, str] = {}

    def get(name: str, path: str, timeout_s: float = 0.3) -> Any:
        body, error = query_consul(context, path, "recovery", timeout_s)
        if error:
            errors[name] = error
        return body

    own = get("self", "agent/self")
    members = get("members", "agent/members")
    leader = get("leader", "status/leader", 0.5)  # a worker forwards it to a server
    # A worker would forward this request to the same server.
    peers = None if errors.get("leader") == "timeout" else get("peers", "status/peers")
    own_consul = _parse_agent_self(own) if own else None
    return {
        "http": "ok",
        "errors": errors,
        "self": own_consul,
        "members": None if members is None else [_parse_member(entry) for entry in members],
        "leader": leader or "",
        "peers": peers,
        "names": _voter_names(context, own_consul["raft"]) if own_consul and not leader else {},
    }


def _voter_names(context: Context, servers: list[RaftServerFacts]) -> dict[str, str]:
    """Return the Raft servers' names by address; gossip may no longer know all of them."""
    with contextlib.suppress(HostError, PermissionError):
        return voters.names_by_address(
            {server["id"]: server["address"] for server in servers},
            record=context.read_text(paths.VOTER_NAMES),
            gossip=context.read_text(paths.CONSUL_MEMBERS),
            members={},
        )
    return {}


def _connection_failure(context: Context) -> ConsulAgentFacts:
    """Request Consul's root page; return {} on success, else the error and the listening process.

    A request that times out is repeated, so that a busy machine is not mistaken for a hung Consul.
    """
    probes = context.probes
    listener: ProcessFacts = {}
    for timeout_s in (0.4, 0.3):
        began_s = probes.clock()["uptime_s"]
        ticks_before = listener.get("ticks", 0)
        try:
            page = probes.get(f"{HTTP}/", timeout_s=timeout_s).body
        except HostError as error:
            if error.cause != "timeout":
                return {"http": error.cause, "listener": {}}
            listener = _http_listener(context)
            continue
        if responses.is_consul_page(str(page)):
            return {}
        return {"http": "foreign", "listener": _http_listener(context)}
    if listener:
        took_s = max(probes.clock()["uptime_s"] - began_s, 0.05)
        listener["busy_percent"] = round((listener["ticks"] - ticks_before) / took_s)
    return {"http": "timeout", "listener": listener}


def _http_listener(context: Context) -> ProcessFacts:
    """Return the process that gets local connections to Consul's HTTP port; {} if none does."""
    for listener in context.probes.listeners():
        is_http = (
            listener["protocol"] == "tcp" and listener["port"] == port_numbers.CONSUL_HTTP_PORT
        )
        if is_http and listener["address"] in _LOCAL_ADDRESSES:
            return {"program": listener["program"], **read_process(context, listener["pid"])}
    return {}


def _parse_agent_self(agent_self: JsonObject) -> ConsulSelfFacts:
    config = json_text.nested_object(agent_self, "Config")
    servers = responses.raft_servers(responses.raft_stats(agent_self))
    return {
        "datacenter": config.get("Datacenter", ""),
        "node_name": config.get("NodeName", ""),
        "server": bool(config.get("Server")),
        "address": json_text.nested_object(agent_self, "Member").get("Addr", ""),
        "expect": json_text.nested_object(agent_self, "DebugConfig").get("BootstrapExpect", 0),
        "raft": [
            RaftServerFacts(id=server.id, address=server.address, is_voter=server.is_voter)
            for server in servers
        ],
    }


def _parse_member(entry: JsonObject) -> MemberFacts:
    member = responses.parse_member(entry)
    tags = json_text.nested_object(entry, "Tags")
    return {
        "name": member.name,
        "address": member.address,
        "status": responses.member_status(entry),
        "is_server": member.server,
        "id": member.node_id,
        "version": member.version,
        "expect": tags.get("expect", ""),
        "is_bootstrap": tags.get("bootstrap") == "1",
    }


SUBJECT_TIMEOUT_S = 1.0  # for an answer without which a check cannot run


def _read_with_leader(context: Context) -> ConsulQuorumFacts:
    """Make the requests that need a leader. Without one, Consul would hold them for 7 s."""
    leader, _ = query_consul(context, "status/leader")
    if not leader:
        return {}
    _, reason = query_consul(context, "acl/token/self")
    facts: ConsulQuorumFacts = {"token": reason}
    if reason == "timeout":
        return facts
    if context.spec is not None and context.spec.is_server:
        health, _ = query_consul(context, "operator/autopilot/health", timeout_s=SUBJECT_TIMEOUT_S)
        if isinstance(health, dict):
            servers = [_parse_server_health(server) for server in health.get("Servers") or ()]
            facts["autopilot"] = {"tolerance": health["FailureTolerance"], "servers": servers}
        key = KvKeys(context.spec.key_prefix).lost_servers
        record, _ = query_consul(context, f"kv/{key}?stale")
        if isinstance(record, list) and record:
            facts["lost_servers"] = Entry.from_api(record[0]).value
    services, reason = query_consul(context, "agent/services", timeout_s=SUBJECT_TIMEOUT_S)
    checks, checks_reason = query_consul(context, "agent/checks", timeout_s=SUBJECT_TIMEOUT_S)
    if not reason and not checks_reason:
        facts["services"] = _own_service_checks(services, checks or {})
        facts["containers"] = [id_ for id_ in services if id_.startswith(CONTAINER_ID_PREFIX)]
    nodes, _ = query_consul(context, f"catalog/service/{NODE_SERVICE}")
    if isinstance(nodes, list):
        own_id = service_id(NODE_SERVICE)  # any worker can register more of this name, anywhere
        own = [node for node in nodes if node["ServiceID"] == own_id]
        facts["nodes"] = [_parse_node(node) for node in own]
    return facts


def _own_service_checks(services: JsonObject, checks: JsonObject) -> dict[str, dict[str, str]]:
    """Return the check of each service that the agent has registered on this node, by its id."""
    checks_by_service = {check["ServiceID"]: check for check in checks.values()}
    states = {}
    for id_ in services:
        if not is_node_service_id(id_):
            continue
        check = checks_by_service.get(id_, {})
        output = check.get("Output", "")
        states[id_] = {
            "status": check.get("Status", ""),
            "output": output[:MAX_TEXT],
        }
    return states


def _parse_node(entry: JsonObject) -> dict[str, str]:
    """Return a node of the catalog, with the cluster and version that its agent has registered."""
    meta = json_text.nested_object(entry, "ServiceMeta")
    return {
        "name": entry["Node"],
        "cluster": meta.get("cluster", ""),
        "version": meta.get("version", ""),
    }


def _parse_server_health(server: JsonObject) -> ServerHealth:
    return {
        "name": server.get("Name", ""),
        "is_healthy": bool(server.get("Healthy")),
        "is_voter": bool(server.get("Voter")),
        "last_contact": server.get("LastContact", ""),
        "serf": server.get("SerfStatus", ""),
    }


CONSUL_AGENT = FactSource("consul.agent", _read_agent)
CONSUL_QUORUM = FactSource("consul.led", _read_with_leader)


def consul_agent(facts: Facts) -> ConsulAgentFacts:
    """Return what the local Consul agent answers; {} if nothing.

    Raises NotKnownError if it could not be queried.
    """
    return facts[CONSUL_AGENT] or {}


def quorum_facts(facts: Facts, subject: str) -> ConsulQuorumFacts:
    """Return the answers that need a leader; {} without one, which consul.quorum reports.

    Raises NotKnownError if there is a leader, and the answer with the key `subject` is missing.
    """
    answers = facts[CONSUL_QUORUM]
    if answers and subject not in answers:
        raise NotKnownError(CONSUL_QUORUM.name, f"no answer from Consul about its {subject}")
    return answers


def consul_self(facts: Facts) -> ConsulSelfFacts:
    """Return the local Consul's name, address, datacenter and Raft state; {} if it gave none.

    Raises NotKnownError if it could not be queried.
    """
    return consul_agent(facts).get("self") or {}


def is_consul_down(facts: Facts) -> bool:
    """Whether the local Consul does not answer on its HTTP port."""
    agent = facts.known(CONSUL_AGENT) or {}
    return agent.get("http") != "ok"


def request_error(facts: Facts, request: str) -> str:
    """Return the error of one request of the source `consul.agent`, such as `self`; or ""."""
    return consul_agent(facts).get("errors", {}).get(request, "")


# -- API queries


def query_consul(
    context: Context, path: str, token: str = "token", timeout_s: float = 0.3
) -> tuple[Any, str]:
    """Return the body of `GET /v1/PATH` and "". `token` names one of this node's ACL tokens.

    On failure, return None and the error: `timeout`, `refused`, `403 ACL not found`, ….

    The token file is read only after Consul's root page has been seen. A user who is not root thus
    learns that Consul is down, instead of first being stopped by the file's permissions.
    """
    # Not with `Context.cached`, or each source would wait for the others' timeouts too.
    if not context.has_seen_consul:
        try:
            page = context.probes.get(f"{HTTP}/").body
        except HostError as error:
            return None, error.cause
        if not responses.is_consul_page(str(page)):
            return None, "not Consul"
        context.has_seen_consul = True
    secret = str(context.cached(_read_tokens).get(token) or "")
    headers = {"X-Consul-Token": secret} if secret else {}
    try:
        response = context.probes.get(f"{HTTP}/v1/{path}", headers, timeout_s)
    except HostError as error:
        return None, error.cause
    body = response.body
    if response.status == 200:
        return body, ""
    if (
        response.status == 429
    ):  # autopilot uses this status for unhealthy servers, with JSON as text
        return parse_json_or_none(body) if isinstance(body, str) else body, ""
    return None, f"{response.status} {str(body).strip()[:MAX_TEXT]}"


def _read_tokens(context: Context) -> JsonObject:
    return parse_json_object(context.read_text(paths.CONSUL_TOKENS))


# -- Container or unit

_NEVER = "0001-01-01T00:00:00Z"  # as Go and Docker write a time that is not set


class ConsulStatus(TypedDict, total=False):
    """The state of Consul's container or unit."""

    kind: str  # container | unit
    engine: str  # why the System Engine does not answer; then nothing else is known
    status: str  # `running`, `absent`, `lost`, or another state of the Engine or systemd
    exit_code: int
    restarts: int
    age_s: int  # since the container's last start
    is_oom: bool
    error: str


def _runs_as_unit(context: Context) -> bool:
    """Whether systemd runs Consul. Otherwise, or without a spec, Consul runs in a container."""
    spec = context.spec
    return spec is not None and spec.consul.runtime != "container"


def _consul_status(context: Context) -> ConsulStatus:
    if _runs_as_unit(context):
        return _unit_status(context)
    return _container_status(context)


def _unit_status(context: Context) -> ConsulStatus:
    unit = context.units.get(paths.CONSUL_UNIT, {})
    state = unit.get("ActiveState", "absent")
    return {
        "kind": "unit",
        "status": "running" if state == "active" else state,
        "exit_code": int(unit.get("ExecMainStatus") or 0),
        "restarts": int(unit.get("NRestarts") or 0),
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
    return {
        "kind": "container",
        "status": status,
        "exit_code": state.get("ExitCode", 0),
        "restarts": restarts,
        "age_s": round(now - started_at),
        "is_oom": bool(state.get("OOMKilled")),
        "error": state.get("Error", ""),
    }


CONSUL_STATUS = FactSource("consul.status", _consul_status)


# -- Configuration files


class OwnCertificate(TypedDict):
    not_before: float  # in s since 1970
    not_after: float
    has_key: bool


class ConsulFiles(TypedDict):
    config: dict[str, str]  # `problem`: why consul.json is unusable, to follow its name; or ""
    keys_since: float  # when keys.json was written, in s since 1970
    certificate: OwnCertificate | None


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


CONSUL_FILES = FactSource("consul.files", _consul_files)


# -- Consul's log

MAX_ENTRIES = 60  # of the log
MAX_TIMESTAMPS = 5  # of each entry

RECENT_S = 90.0  # Consul repeats joins, probes, RPCs and state syncs more often than this
RAFT_RETRY_S = 20.0  # Raft retries each other server within this time
MAX_EXIT_REASON_LENGTH = 200

IPV4_ADDRESS = re.compile(r"(?<![\d.])\d{1,3}(?:\.\d{1,3}){3}(?![\d.])")
_EXIT_MESSAGE = rf"^==> |Error starting agent|^\* (?!Failed to join)|{responses.CRASH_PATTERN}"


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
    damage: str  # the error of the last run, if Raft's data has caused it


def _read_log(context: Context) -> ConsulLog:
    return _unit_log(context) if _runs_as_unit(context) else _container_log(context)


def _unit_log(context: Context) -> ConsulLog:
    """Read Consul's part of the journal: `1795487561.250000 server1 consul[70]: MESSAGE`."""
    journal = context.journal(
        "-u", paths.CONSUL_UNIT, lines=responses.RUN_LOG_LINES, form="short-unix"
    )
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
    for container in read_all(context.probes, str(paths.SYSTEM_CONTAINERS.parent)):
        if container["name"] == "consul":
            path = f"{paths.SYSTEM_CONTAINERS}/{container['id']}/{container['id']}-json.log"
            records = map(parse_record, (context.probes.tail(path, 2**18) or "").splitlines())
            is_up = container["state"] in ("running", "paused", "restarting")
            return _summarise_log(list(filter(None, records)), path, is_up=is_up)
    return _summarise_log([], "", is_up=False)


def _summarise_log(lines: list[LogRecord], path: str, *, is_up: bool) -> ConsulLog:
    """Return each warning or error of these lines once, with how often and when it was logged."""
    entries: dict[str, LogEntry] = {}
    logged_at = 0.0
    for logged_at, line in lines:
        if not responses.is_problem(line):
            continue
        message = responses.normalized_message(line)
        earlier = entries.pop(message, None)  # re-added below, to order the entries by last time
        earlier_times = earlier["times"] if earlier else []
        entries[message] = {
            "at": round(logged_at, 3),
            "text": message,
            "count": earlier["count"] + 1 if earlier else 1,
            "times": [*earlier_times, round(logged_at)][-MAX_TIMESTAMPS:],
        }
    latest = list(entries.values())[-MAX_ENTRIES:]
    damage = responses.database_damage([line for _, line in lines])
    return {"path": path, "is_up": is_up, "last": logged_at, "entries": latest, "damage": damage}


CONSUL_LOG = FactSource("consul.log", _read_log)


def recent_log_messages(facts: Facts, pattern: str, recent_s: float = RECENT_S) -> list[str]:
    """Return Consul's recent log messages that match a pattern, oldest first.

    A log keeps errors that ended long ago, whereas a persistent error is logged again within
    RECENT_S. Messages from before Consul's last start are left out, unless it is in a restart loop.
    If Consul does not run, their age is counted from the end of its log.
    """
    log = facts.known(CONSUL_LOG) or {}
    end = log.get("last", 0)
    if log.get("is_up"):
        clock = facts.known(CLOCK)
        end = clock["now"] if clock else 0
        status = facts.known(CONSUL_STATUS) or {}
        is_retried = is_consul_down(facts) and status.get("restarts")
        if not is_retried:
            recent_s = min(recent_s, status.get("age_s", recent_s))
    recent = [entry["text"] for entry in log.get("entries", ()) if entry["at"] >= end - recent_s]
    return [message for message in recent if re.search(pattern, message)]


def exit_reason(facts: Facts) -> str:
    """Return Consul's own message on why it did not start; "" if it runs or has logged none."""
    if not is_consul_down(facts):
        return ""
    messages = recent_log_messages(facts, _EXIT_MESSAGE)
    if not messages:
        return ""
    reason = messages[-1]
    for message in messages:
        if "occurred:" not in message:  # after `1 error occurred:` comes a line with the error
            reason = message
    reason = re.sub(r"^==> |^\* |^agent: Error starting agent: error=", "", reason)
    return shorten(reason.strip('" .'), MAX_EXIT_REASON_LENGTH)


def log_evidence(facts: Facts, message: str) -> str:
    """Return a message of Consul's log as evidence, with the log's location; "" for no message."""
    if not message:
        return ""
    log = facts.known(CONSUL_LOG) or {}
    path = log.get("path") or f"journal of {paths.CONSUL_UNIT}"
    return f"{path}: {shorten(message, 240)}"


# -- Transient states

ELECTION_S = 15.0  # the longest that an election takes, even on a busy machine


def was_just_restarted(facts: Facts) -> bool:
    """Whether Consul's unit has only just been started, or is being stopped."""
    return consul_agent(facts).get("unit_age_s", ELECTION_S) < ELECTION_S


def is_electing(facts: Facts) -> bool:
    """Whether an election has just begun: Consul was just started, or just missed its leader."""
    status = facts.known(CONSUL_STATUS) or {}
    if status.get("age_s", ELECTION_S) < ELECTION_S or was_just_restarted(facts):
        return True
    return bool(recent_log_messages(facts, "(?i)heartbeat timeout reached", ELECTION_S))


# -- Shared fixes and dependencies

# The checks that fail on a node without Consul, or without a leader.
BROKEN_WITHOUT_CONSUL = ("consul.*", "eng.clusterstore", "eng.dns", "ag.status")
# The checks that another member's fault explains while this node works.
BROKEN_BY_OTHER_MEMBER = ("consul.members", "consul.autopilot")


# What a check requires: that Consul answers, that it accepts our token, that it has a leader.
REQUIRES_HTTP = ("consul.http",)
REQUIRES_TOKEN = (*REQUIRES_HTTP, "consul.acl")
REQUIRES_LEADER = (*REQUIRES_TOKEN, "consul.bootstrap", "consul.quorum")


def evidence_lines(*items: str | Path) -> tuple[str, ...]:
    """Return texts and paths as a finding's evidence, without the empty ones."""
    return tuple(str(item) for item in items if item)


def consul_step_finding(facts: Facts, name: str, *step_filter: ReasonCode | Path) -> Finding | None:
    """Return a step's finding on Consul's files: a failure if Consul is broken, else a warning.

    Consul reads most files only at its start, so a wrong file does not break a running Consul.
    """
    agent = facts.known(CONSUL_AGENT) or {}
    leader_facts = facts.known(CONSUL_QUORUM) or {}
    is_refused = agent.get("errors", {}).get("self", "").startswith("4")
    is_broken = (
        not agent.get("leader") or is_refused or leader_facts.get("token", "").startswith("4")
    )
    explains = BROKEN_WITHOUT_CONSUL if is_broken else ()
    finding = step_finding(facts, name, step_filter, explains, is_broken=is_broken)
    reason = exit_reason(facts)
    if finding is None or not reason:
        return finding
    fix = finding.fix
    if find_step(facts, name)["state"] == "due":  # the automatic restart may be a long way off
        fix = (*fix, restart_consul_command(facts))
    return replace(finding, evidence=(*finding.evidence, log_evidence(facts, reason)), fix=fix)


def warning_if_leader(facts: Facts, finding: Finding) -> Finding:
    """Turn a failure that another member causes into a warning if the cluster has a leader.

    This node then works, so the finding explains only the checks of the other members.
    """
    if not consul_agent(facts).get("leader"):
        return finding
    return replace(finding, severity="warn", explains=BROKEN_BY_OTHER_MEMBER)


def restart_consul_command(facts: Facts) -> Fix:
    spec = facts.known(SPEC) or {}
    if spec.get("runtime") == "container":
        return restarts(f"{SYSTEM_DOCKER_COMMAND} restart {CONTAINER}")
    return restarts(f"systemctl restart {paths.CONSUL_UNIT}")


def recover_command(facts: Facts) -> Fix:
    """Return the command for a lost quorum, new addresses or a damaged database."""
    cluster = facts.known_object(SPEC).get("cluster", "CLUSTER")
    return read_only(f"{laptop_command(cluster)} --plan", place=LAPTOP)

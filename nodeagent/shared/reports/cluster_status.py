"""Collects the state of every node of the cluster, for `nodeagent status --cluster`.

Each agent registers the service `nodeagent` in Consul, and the output of that service's check is
the node's status line (agent/status.py). Consul notices when that report is overdue, and gossip
knows which nodes are members. So any node can report on all of them, without a token of its own and
without contacting them. Only the nodes' availability, the tasks and the Swarm's leader come from
the Engine.

Root on a worker controls Consul's data about that worker, so every value is reduced to one line of
printable text.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import field, replace
from typing import Any
from urllib.parse import quote

from nodeagent.core import json_text, paths, port_numbers
from nodeagent.core.control_characters import one_line, one_line_each
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import version_numbers
from nodeagent.machine.consul.responses import parse_members
from nodeagent.machine.model import (
    ENGINE_SERVICE,
    MANAGER_SERVICE,
    NODE_SERVICE,
    RESERVED_SERVICE_NAMES,
    Entry,
    JsonObject,
    service_id,
)
from nodeagent.machine.probes.protocol import Probes
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService, SwarmTask
from nodeagent.shared.backups import backup_volumes, status_message
from nodeagent.shared.maintenance_lock import MaintenanceLock
from nodeagent.shared.records import encryption_records
from nodeagent.shared.records.backup_records import BackupSummary
from nodeagent.shared.records.heartbeat_records import HeartbeatRecord
from nodeagent.shared.records.kv_keys import KvKeys, keys_of
from nodeagent.shared.reports.node_status import SCHEMA_VERSION
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes.mounts import has_data

CONSUL_API = f"http://127.0.0.1:{port_numbers.CONSUL_HTTP_PORT}/v1"
# With `stale`, any server answers from its own data, even without a leader.
MEMBERS_URL = f"{CONSUL_API}/health/state/any?stale&filter=CheckID%3D%3DserfHealth"
AGENTS_URL = f"{CONSUL_API}/health/service/{NODE_SERVICE}?stale"
ENGINES_URL = f"{CONSUL_API}/health/service/{ENGINE_SERVICE}?stale"
MANAGERS_URL = f"{CONSUL_API}/health/service/{MANAGER_SERVICE}?stale"
GOSSIP_URL = f"{CONSUL_API}/agent/members"
LEADER_URL = f"{CONSUL_API}/status/leader?stale"
SERVICES_URL = f"{CONSUL_API}/catalog/services?stale"
CRITICAL_CHECKS_URL = f"{CONSUL_API}/health/state/critical?stale"

NODES_URL = f"unix:{paths.ENGINE_SOCKET}:/nodes"
_WANTED = quote('{"desired-state":["running"]}')
TASKS_URL = f"unix:{paths.ENGINE_SOCKET}:/tasks?filters={_WANTED}"
ALL_TASKS_URL = f"unix:{paths.ENGINE_SOCKET}:/tasks"
SWARM_SERVICES_URL = f"unix:{paths.ENGINE_SOCKET}:/services"
TIMEOUT_S = 1.0  # for each request
LIST_TIMEOUT_S = 10.0  # for lists that grow with the Swarm, once it has shown that it has a leader
MAX_CHARACTERS = 20  # of a role, a version and a build
MAX_REPORT_LENGTH = 4096  # Consul truncates a TTL check's output to this, but not other output
# What Consul puts before the output of a check whose last report is too old.
TTL_EXPIRED_PREFIX = re.compile(r"TTL expired(?: \(last output before timeout follows\): )?")

Registrations = Mapping[str, JsonObject]  # the entries of /v1/health/service/NAME, by node


@frozen_dataclass
class ManagerView:
    """The Swarm as a manager sees it. The mappings are by the Swarm's node ids."""

    leader: str = ""  # its name
    availability: Mapping[str, str] = field(default_factory=dict)  # active | pause | drain
    running_tasks: Mapping[str, int] = field(default_factory=dict)
    #: Unless a service has data, it lacks the tasks that have ended.
    listing: SwarmListing | None = None


def read(probes: Probes) -> JsonObject:
    """Return the state of every node, as `--json` prints it (docs/cluster.schema.json).

    If Consul does not answer, the list of nodes is empty, and the key `sentence` says why.
    """
    nodes: list[JsonObject] = []
    services: list[JsonObject] = []
    swarm = None
    consul_leader = ""
    manager_view = ManagerView()
    try:
        members, has_leader = _get_from_consul(probes, MEMBERS_URL)
        gossip, _ = _get_from_consul(probes, GOSSIP_URL)
        agents = _registrations(probes, AGENTS_URL, NODE_SERVICE)
        engines = _registrations(probes, ENGINES_URL, ENGINE_SERVICE)
        managers = _registrations(probes, MANAGERS_URL, MANAGER_SERVICE)
        names, _ = _get_from_consul(probes, SERVICES_URL)
        critical_checks, _ = _get_from_consul(probes, CRITICAL_CHECKS_URL)
    except HostError as error:
        message = (
            f"Consul does not report the nodes' states: {error.cause}; sudo nodeagent diagnose"
        )
    else:
        manager_view = _ask_manager(probes)
        nodes = _node_entries(_alive_by_name(members, gossip), agents, engines, manager_view)
        swarm = _swarm_entry(managers, manager_view.leader)
        consul_leader = _consul_leader(probes, nodes) if has_leader else ""
        services = _service_entries(names, critical_checks)
        message = _summary(nodes, has_leader)
    return {
        "schema_version": SCHEMA_VERSION,
        "sentence": one_line(message),
        "nodes": one_line_each(nodes),
        "swarm": one_line_each(swarm),
        "consul_leader": one_line(consul_leader),
        "services": one_line_each(services),
        "backups": one_line_each(_backup_summary(probes)),
        "encryption": encryption_records.read_phase(probes),
        "heartbeat": one_line_each(_heartbeat(probes)),
        "data_faults": one_line_each(_data_faults(probes, manager_view.listing)),
        "maintenance": one_line_each(_maintenance(probes)) if consul_leader else None,
    }


def _keys_and_token(probes: Probes) -> tuple[KvKeys, dict[str, str]]:
    """Return the cluster's keys, and the header with this node's token, which needs root."""
    cluster = json_text.parse(probes.read(str(paths.IDENTITY)) or "")["cluster"]
    token = json_text.parse(probes.read(str(paths.CONSUL_TOKENS)) or "{}").get("token", "")
    return keys_of(cluster), {"X-Consul-Token": token}


def _data_faults(probes: Probes, swarm: SwarmListing | None) -> list[JsonObject] | None:
    """Return all faults of the data; None if they cannot be determined."""
    if swarm is None:
        return None
    if not any(map(has_data, swarm.services)):
        return []
    try:
        keys, headers = _keys_and_token(probes)
        answer = probes.get(f"{CONSUL_API}/kv/{keys.prefix}?recurse&stale", headers, LIST_TIMEOUT_S)
        entries = {each["Key"]: Entry.from_api(each) for each in answer.body}
    except (HostError, OSError, ValueError, KeyError, TypeError):
        return None
    from nodeagent.shared.volumes.locations import Locations
    from nodeagent.shared.volumes.problems import find_problems

    locations = Locations(swarm, keys, entries)
    return [
        {
            "kind": each.kind,
            "service": each.service,
            "volumes": list(each.volumes),
            "sentence": each.message,
        }
        for each in find_problems(locations, "CLUSTER")
        if each.is_fault
    ]


def _maintenance(probes: Probes) -> JsonObject | None:
    """Return who holds the maintenance lock; None if it is free, or this user cannot read it."""
    try:
        keys, headers = _keys_and_token(probes)
        entries = {}
        for key in (keys.restart_lock, keys.update_slot):
            answer = probes.get(f"{CONSUL_API}/kv/{key}?stale", headers, TIMEOUT_S)
            if answer.status == 200:
                entries[key] = Entry.from_api(answer.body[0])
    except (HostError, OSError, ValueError, KeyError, TypeError):
        return None
    holders = MaintenanceLock.among(keys, entries).holders
    if not holders:
        return None
    return {"sentence": holders[-1].summary, "node": holders[-1].node, "fix": holders[-1].fix}


def _heartbeat(probes: Probes) -> JsonObject | None:
    """Return this server's copy of the heartbeat's state; None on a worker, or without a URL."""
    try:
        text = probes.read(str(paths.HEARTBEAT))
    except (HostError, OSError):
        return None
    if not text:
        return None
    record = HeartbeatRecord.parse(text)
    return {
        "sentence": record.message(probes.clock()["now"]),
        "called_at": record.called_at or None,
    }


def _backup_summary(probes: Probes) -> JsonObject | None:
    """Return this agent's latest summary of the backups; None before the node was first ready."""
    try:
        summary = BackupSummary.parse(probes.read(str(paths.BACKUP_SUMMARY)))
    except (HostError, OSError):
        return None
    if summary is None:
        return None
    message = status_message.message(summary, probes.clock()["now"])
    return {
        "sentence": "; ".join(
            filter(None, (message, backup_volumes.describe_missing(summary.volumes)))
        ),
        "taken_at": summary.taken_at or None,
        "sent_at": summary.sent_at or None,
    }


def _get_from_consul(probes: Probes, url: str) -> tuple[Any, bool]:
    """Return Consul's response body, and whether Consul has a leader."""
    answer = probes.get(url, timeout_s=TIMEOUT_S)
    if answer.status != 200:
        raise HostError("ask", "Consul", f"{answer.status} {answer.body}")
    return answer.body, answer.headers.get("x-consul-knownleader") != "false"


def _registrations(probes: Probes, url: str, service: str) -> Registrations:
    """Return what the agents have registered as one of the cluster's own services."""
    entries, _ = _get_from_consul(probes, url)
    # Any worker can register more services of this name, on any node.
    own = [entry for entry in entries if entry["Service"]["ID"] == service_id(service)]
    return {entry["Node"]["Node"]: entry for entry in own}


def _meta(registration: JsonObject | None, key: str) -> str:
    """Return a value of a registration's metadata; "" if there is none."""
    if registration is None:
        return ""
    return str((registration["Service"]["Meta"] or {}).get(key, ""))


def _swarm_entry(managers: Registrations, native_leader: str) -> JsonObject | None:
    """Return the Swarm's id and leader; None before a manager is registered."""
    if not managers:
        return None
    ids = Counter(_meta(manager, "swarm") for manager in managers.values())
    [(swarm_id, _)] = ids.most_common(1)
    leader = native_leader
    for name, manager in managers.items():
        is_passing = all(check["Status"] == "passing" for check in manager["Checks"])
        if is_passing and "primary" in (manager["Service"]["Tags"] or ()):  # of a classic Swarm
            leader = name
    return {"id": swarm_id, "leader": leader}


def _consul_leader(probes: Probes, nodes: list[JsonObject]) -> str:
    """Return the name of Consul's leader, or else its address; "" if that is not known."""
    try:
        endpoint, _ = _get_from_consul(probes, LEADER_URL)
    except HostError:  # the leader has been lost just now
        return ""
    address = str(endpoint).rpartition(":")[0]
    for node in nodes:
        if node["role"] == "server" and node["address"] == address:
            return str(node["name"])
    return address


def _service_entries(
    names: Iterable[str], critical_checks: Iterable[JsonObject]
) -> list[JsonObject]:
    """Return the entries of `services`: the users' services, sorted by name."""
    critical = {check["ServiceName"] for check in critical_checks}
    return [
        {"name": name, "is_critical": name in critical}
        for name in sorted(set(names) - set(RESERVED_SERVICE_NAMES))
    ]


def _summary(nodes: list[JsonObject], has_leader: bool) -> str:
    """Return the line below the table: how many nodes are ready, missing, or on an old release."""
    ready_count = 0
    missing = []
    old = []
    for node in nodes:
        name = node["name"]
        if node["state"] == "ready":
            ready_count += 1
        if node["state"] == "missing":
            missing.append(name)
        if node["is_old"]:
            old.append(f"{name} ({node['version']})")

    parts = [f"{ready_count} of {len(nodes)} nodes are ready"]
    if missing:
        parts.append(f"missing: {', '.join(missing)}")
    if old:
        parts.append(f"old: {', '.join(old)}")
    parts += _describe_differing_builds(nodes)
    if not has_leader:
        parts.append("Consul has no leader; these are the last known states")
    return "; ".join(parts)


def _describe_differing_builds(nodes: list[JsonObject]) -> list[str]:
    """List the nodes on the newest version whose builds differ; `updates` does not align them."""
    newest = [node for node in nodes if node["build"] and not node["is_old"]]
    counts = Counter(node["build"] for node in newest)
    if len(counts) < 2:
        return []
    [(usual, _)] = counts.most_common(1)
    others = [f"{node['name']} ({node['build']})" for node in newest if node["build"] != usual]
    return [f"builds differ from {usual}: {', '.join(others)}"]


def _alive_by_name(members: list[JsonObject], gossip: list[JsonObject]) -> dict[str, bool]:
    """Return whether each node in the catalogue is alive, both there and in gossip.

    The catalogue lags behind: without a leader it does not change, and after a restore it shows the
    nodes as they were in the backup, until the leader has compared it with gossip.
    """
    in_gossip = {member.name for member in parse_members(gossip) if member.alive}
    return {
        member["Node"]: member["Status"] == "passing" and member["Node"] in in_gossip
        for member in members
    }


def _node_entries(
    alive_by_name: Mapping[str, bool],
    agents: Registrations,
    engines: Registrations,
    manager_view: ManagerView,
) -> list[JsonObject]:
    """Return the entries of `nodes`, sorted by role and name; unknown roles come last."""
    nodes = []
    for name, is_alive in alive_by_name.items():
        agent = agents.get(name)
        node = _node_entry(name, is_alive, agent)
        node["engine_version"] = _meta(engines.get(name), "version")[:MAX_CHARACTERS]
        swarm_node_id = _meta(agent, "swarm_node")
        node["availability"] = manager_view.availability.get(swarm_node_id, "")
        node["tasks"] = manager_view.running_tasks.get(swarm_node_id)
        nodes.append(node)

    newest = max((version_numbers(node["version"]) for node in nodes), default=())
    for node in nodes:
        version = node["version"]
        node["is_old"] = version != "" and version_numbers(version) < newest

    nodes.sort(key=_role_and_name)
    return nodes


def _role_and_name(node: JsonObject) -> tuple[str, str]:
    role = node["role"] or "~"  # which comes after any letter
    return role, node["name"]


def _node_entry(name: str, is_alive: bool, agent: JsonObject | None) -> JsonObject:
    """Return one entry of `nodes`; `agent` is its agent's registration, None if there is none."""
    address = ""
    role = ""
    report = ""
    if agent is not None:
        service = agent["Service"]
        first_tag = "".join((service["Tags"] or ())[:1])
        address = agent["Node"]["Address"]
        role = first_tag[:MAX_CHARACTERS]
        report = _last_report(agent)[:MAX_REPORT_LENGTH]
    state, message = _state_and_message(is_alive, report)
    return {
        "name": name,
        "address": address,
        "role": role,
        "version": _meta(agent, "version")[:MAX_CHARACTERS],
        "build": _meta(agent, "build")[:MAX_CHARACTERS],
        "state": state,
        "sentence": message,
    }


def _last_report(agent: JsonObject) -> str:
    """Return the agent's last report, including any prefix from Consul; "" if there is none."""
    check_id = f"service:{service_id(NODE_SERVICE)}"
    for check in agent["Checks"] or ():
        if check["CheckID"] == check_id:
            return str(check["Output"])
    return ""


def _state_and_message(is_alive: bool, report: str) -> tuple[str, str]:
    """Return a node's state, and the message that explains it."""
    last_report = TTL_EXPIRED_PREFIX.sub("", report)
    is_overdue = last_report != report
    last_status = ""
    if last_report and not last_report.startswith("ready"):
        last_status = f"; the last status was: {last_report}"
    if not is_alive:
        return "missing", f"not reachable from the other nodes{last_status}"
    if is_overdue:
        return "silent", f"the agent has stopped reporting{last_status}"
    if not report:
        return "starting", "the agent has not reported its status yet"

    # The check's output is the only status that Consul stores. Agents of all releases begin it with
    # the state, so these words are a protocol and cannot be reworded.
    first_word = re.split(r"\W", report)[0]
    if first_word in ("ready", "paused", "blocked"):
        return first_word, report
    return "waiting", report


def _ask_manager(probes: Probes) -> ManagerView:
    """Ask the local Engine. The view is empty on a worker, without a quorum, or without access."""
    try:
        # A connection to its socket would start an Engine that is stopped.
        probes.run("systemctl", "is-active", "--quiet", paths.ENGINE_UNIT)
        nodes = [SwarmNode.from_api(entry) for entry in _list(probes, NODES_URL, TIMEOUT_S)]
    except (HostError, PermissionError):
        return ManagerView()
    view = ManagerView(
        leader=next((node.name for node in nodes if node.is_leader), ""),
        availability={node.id: node.availability for node in nodes},
    )
    try:
        services = list(map(SwarmService, _list(probes, SWARM_SERVICES_URL, LIST_TIMEOUT_S)))
        url = ALL_TASKS_URL if any(map(has_data, services)) else TASKS_URL
        tasks = list(map(SwarmTask, _list(probes, url, LIST_TIMEOUT_S)))
    except HostError:
        return view
    counts = Counter(task.node_id for task in tasks if task.is_running)
    running_tasks = {node.id: counts[node.id] for node in nodes}
    return replace(view, running_tasks=running_tasks, listing=SwarmListing(services, tasks, nodes))


def _list(probes: Probes, url: str, timeout_s: float) -> list[JsonObject]:
    answer = probes.get(url, timeout_s=timeout_s)
    if answer.status != 200:
        raise HostError("ask", "the Docker Engine", f"{answer.status} {answer.body}")
    return list(answer.body)

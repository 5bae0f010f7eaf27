"""How every node of the cluster stands, for `nodeagent status --cluster`.

Each agent registers the service `nodeagent` in Consul, and the output of that service's check is
the sentence which `nodeagent status` shows on the node. Consul adds when such a report is overdue,
and gossip knows who is a member. So any node can tell how all of them stand, without a token of its
own and without reaching them.

Root on a worker writes what Consul has of that worker, so all of it is made plain words.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable
from typing import Any

from nodeagent import paths
from nodeagent.agent.status import MARKS, SCHEMA_VERSION, paragraph, wrapped
from nodeagent.errors import HostError
from nodeagent.features.backups import status_text
from nodeagent.machine.model import NODE_SERVICE, OWN_SERVICES, JsonObject, service_id
from nodeagent.machine.probe_protocol import Probes
from nodeagent.machine.terminal_text import one_line, one_line_each
from nodeagent.machine.versions import numbers
from nodeagent.steps.records.backup_records import Summary

HTTP = f"http://127.0.0.1:{paths.CONSUL_HTTP_PORT}/v1"
# Stale answers are a server's own, and come without a leader, too.
MEMBERS = f"{HTTP}/health/state/any?stale&filter=CheckID%3D%3DserfHealth"
AGENTS = f"{HTTP}/health/service/{NODE_SERVICE}?stale"
SERVICES = f"{HTTP}/catalog/services?stale"
CRITICAL = f"{HTTP}/health/state/critical?stale"
TIMEOUT_S = 1.0  # of each question
MAX_CHARACTERS = 20  # of a role, a version and a build
LONGEST_REPORT = 4096  # Consul cuts what an agent reports there, and no other registration
# What Consul puts before the output of a check whose last report is too old.
EXPIRED = re.compile(r"TTL expired(?: \(last output before timeout follows\): )?")
# A node's state here, and the state of a step that has the same mark in the table.
STATES = {
    "ready": "done",
    "paused": "due",
    "blocked": "blocked",
    "waiting": "waiting",
    "starting": "waiting",
    "silent": "unknown",
    "missing": "failing",
}


def read(probes: Probes) -> JsonObject:
    """Return how every node stands, as `--json` prints it (docs/cluster.schema.json).

    Without an answer from Consul there are no nodes in it, and `sentence` says why.
    """
    nodes: list[JsonObject] = []
    services: list[JsonObject] = []
    try:
        members, has_leader = _ask(probes, MEMBERS)
        agents, _ = _ask(probes, AGENTS)
        names, _ = _ask(probes, SERVICES)
        critical_checks, _ = _ask(probes, CRITICAL)
    except HostError as error:
        sentence = (
            f"Consul does not report the nodes' states: {error.cause}; sudo nodeagent diagnose"
        )
    else:
        nodes = _nodes(members, agents)
        services = _services(names, critical_checks)
        sentence = _summary(nodes, has_leader)
    return {
        "schema_version": SCHEMA_VERSION,
        "sentence": one_line(sentence),
        "nodes": one_line_each(nodes),
        "services": one_line_each(services),
        "backups": one_line_each(_backups(probes)),
    }


def _backups(probes: Probes) -> JsonObject | None:
    """What this node's agent has last heard of the backups; None before it was first ready."""
    try:
        summary = Summary.parse(probes.read(str(paths.BACKUP_SUMMARY)))
    except (HostError, OSError):
        return None
    if summary is None:
        return None
    return {
        "sentence": status_text.message(summary, probes.clock()["now"]),
        "taken_at": summary.taken_at or None,
        "sent_at": summary.sent_at or None,
    }


def _ask(probes: Probes, url: str) -> tuple[Any, bool]:
    """The answer, and whether Consul has a leader."""
    answer = probes.get(url, timeout_s=TIMEOUT_S)
    if answer.status != 200:
        raise HostError("ask", "Consul", f"{answer.status} {answer.body}")
    return answer.body, answer.headers.get("x-consul-knownleader") != "false"


def _services(names: Iterable[str], critical_checks: Iterable[JsonObject]) -> list[JsonObject]:
    """The entries of `services`: those that people run, by name."""
    critical = {check["ServiceName"] for check in critical_checks}
    return [
        {"name": name, "is_critical": name in critical}
        for name in sorted(set(names) - set(OWN_SERVICES))
    ]


def _summary(nodes: list[JsonObject], has_leader: bool) -> str:
    """The line above the table: who is missing, and whose release is older than the newest one."""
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
    parts += _other_builds(nodes)
    if not has_leader:
        parts.append("Consul has no leader; these are the last known states")
    return "; ".join(parts)


def _other_builds(nodes: list[JsonObject]) -> list[str]:
    """Words for nodes of the newest version whose builds differ: `updates` leaves them so."""
    newest = [node for node in nodes if node["build"] and not node["is_old"]]
    counts = Counter(node["build"] for node in newest)
    if len(counts) < 2:
        return []
    [(usual, _)] = counts.most_common(1)
    others = [f"{node['name']} ({node['build']})" for node in newest if node["build"] != usual]
    return [f"builds differ from {usual}: {', '.join(others)}"]


def _nodes(members: list[JsonObject], agents: list[JsonObject]) -> list[JsonObject]:
    """The entries of `nodes`, by role and name; those whose role is not known are the last."""
    agent_by_name = {}
    for agent in agents:
        # Any worker can register more services of this name, on any node.
        if agent["Service"]["ID"] == service_id(NODE_SERVICE):
            agent_by_name[agent["Node"]["Node"]] = agent
    nodes = []
    for member in members:
        name = member["Node"]
        is_alive = member["Status"] == "passing"
        nodes.append(_node(name, is_alive, agent_by_name.get(name)))

    newest = max((numbers(node["version"]) for node in nodes), default=())
    for node in nodes:
        version = node["version"]
        node["is_old"] = version != "" and numbers(version) < newest

    nodes.sort(key=_role_and_name)
    return nodes


def _role_and_name(node: JsonObject) -> tuple[str, str]:
    role = node["role"] or "~"  # which comes after any letter
    return role, node["name"]


def _node(name: str, is_alive: bool, agent: JsonObject | None) -> JsonObject:
    """One entry of `nodes`; `agent` is what its agent has registered, None if it has not yet."""
    address = ""
    role = ""
    version = ""
    build = ""
    report = ""
    if agent is not None:
        service = agent["Service"]
        first_tag = "".join((service["Tags"] or ())[:1])
        meta = service["Meta"] or {}
        address = agent["Node"]["Address"]
        role = first_tag[:MAX_CHARACTERS]
        version = meta.get("version", "")[:MAX_CHARACTERS]
        build = meta.get("build", "")[:MAX_CHARACTERS]
        report = _report(agent)[:LONGEST_REPORT]
    state, sentence = _standing(is_alive, report)
    return {
        "name": name,
        "address": address,
        "role": role,
        "version": version,
        "build": build,
        "state": state,
        "sentence": sentence,
    }


def _report(agent: JsonObject) -> str:
    """What the agent has said last, with what Consul puts before it; "" if it has said nothing."""
    check_id = f"service:{service_id(NODE_SERVICE)}"
    for check in agent["Checks"] or ():
        if check["CheckID"] == check_id:
            return str(check["Output"])
    return ""


def _standing(is_alive: bool, report: str) -> tuple[str, str]:
    """A node's state, and the sentence that the table shows beside it."""
    last_report = EXPIRED.sub("", report)
    is_overdue = last_report != report
    last_words = ""
    if last_report:
        last_words = f"; its last status was: {last_report}"
    if not is_alive:
        return "missing", f"the others do not reach it{last_words}"
    if is_overdue:
        return "silent", f"its agent is silent{last_words}"
    if not report:
        return "starting", "its agent has not reported its status yet"

    first_word = re.split(r"\W", report)[0]
    if first_word in ("ready", "paused", "blocked"):
        return first_word, report
    return "waiting", report


def text(fleet: JsonObject, columns: int) -> str:
    """Return what `read` found as a table for a terminal `columns` wide."""
    lines = paragraph(fleet["sentence"], columns)
    nodes = fleet["nodes"]
    longest = max((len(node["name"]) for node in nodes), default=0)
    widest = max(columns - 52, 8)  # leaves 26: a Swarm's id
    width = min(longest, widest)
    for node in nodes:
        name = node["name"]
        role = node["role"]
        state = node["state"]
        mark = MARKS[STATES[state]]
        if len(name) > width:  # machines are numbered at the end
            name = f"…{name[1 - width :]}"
        head = f"  {mark}  {name:{width}}  {role:6}  {state:8}  "
        sentence = re.sub(rf"^{state}(: | at )", "", node["sentence"])  # the state stands before it
        lines += wrapped(head, sentence, "", columns)
    services = fleet["services"]
    if services:
        critical = [service["name"] for service in services if service["is_critical"]]
        tail = f"; critical on some node: {', '.join(critical)}" if critical else ""
        lines += paragraph(f"services: {len(services)}{tail}; see nodeagent services", columns)
    if fleet["backups"]:
        lines += paragraph(f"backups: {fleet['backups']['sentence']}", columns)
    return "\n".join(lines) + "\n"

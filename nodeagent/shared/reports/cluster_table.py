"""Formats the state of every node, which cluster_status.py collects, for a terminal."""

from __future__ import annotations

from collections.abc import Sequence

from nodeagent.core.tables import table_lines, wrap_row
from nodeagent.core.wrap_text import wrap_command, wrap_paragraph
from nodeagent.machine.model import JsonObject
from nodeagent.shared.records import encryption_records
from nodeagent.shared.records.recovery_records import laptop_command, restore_command
from nodeagent.shared.reports.node_status import notices_in

UNKNOWN = "-"
MAX_CELL_LENGTH = 253  # of a host name; what a worker has registered can be of any length


def lost_quorum_advice(directory: str, *, has_server: bool) -> str:
    """Return the next step for a cluster without a quorum. A recovery needs a server."""
    advice = "the quorum is lost; unless the missing servers can be started again"
    if has_server:
        return f"{advice}, run: {laptop_command(directory)}"
    return f"{advice}, list new machines in a FILE, and run: {restore_command(directory)}"


def format_table(
    cluster: JsonObject,
    columns: int,
    *,
    read_on: str = "",
    services_command: str = "nodeagent services",
    directory: str = "CLUSTER",
    diagnose_command: str = "sudo nodeagent diagnose",
) -> str:
    """Format the result of `cluster_status.read` for a terminal `columns` wide.

    The keyword arguments are for a table that is shown on another machine than it was `read_on`.
    The JSON may come from a node of an earlier release, which lacks some keys.
    """
    nodes = cluster["nodes"]
    summary = wrap_paragraph(cluster["sentence"], columns) + _node_notes(nodes, columns)
    alive = [node["state"] != "missing" for node in nodes if node["role"] == "server"]
    if alive and 2 * sum(alive) <= len(alive) and not cluster.get("consul_leader"):
        summary += wrap_paragraph(lost_quorum_advice(directory, has_server=any(alive)), columns)
    if fix := (cluster.get("maintenance") or {}).get("fix"):
        summary.append("if the command that holds the maintenance lock was interrupted, run:")
        summary += wrap_command(fix, columns, "  ")
    facts = _cluster_facts(cluster, read_on, services_command)
    paragraphs = (
        _node_rows(nodes, columns),
        summary,
        _data_fault_lines(cluster, diagnose_command, columns),
        _labelled_lines(facts, columns),
    )
    return "\n\n".join("\n".join(lines) for lines in paragraphs if lines) + "\n"


def _node_rows(nodes: Sequence[JsonObject], columns: int) -> list[str]:
    """Return the table of the nodes, without the columns that are unknown for all of them."""
    if not nodes:
        return []
    cells = [_cells(node) for node in nodes]
    titles = [title for title in cells[0] if any(each[title] for each in cells)]
    rows = [[each[title][:MAX_CELL_LENGTH] or UNKNOWN for title in titles] for each in cells]
    return table_lines(titles, rows, columns)


def _cells(node: JsonObject) -> dict[str, str]:
    state = node["state"]
    if node.get("availability") in ("pause", "drain"):
        state += f",{node['availability']}"
    tasks = node.get("tasks")
    return {
        "NAME": node["name"],
        "ROLE": node["role"],
        "STATE": state,
        "ADDRESS": node["address"],
        "AGENT": node["version"],
        "DOCKER": node.get("engine_version", "").partition("+")[0],  # Debian's: 26.1.5+dfsg1
        "TASKS": "" if tasks is None else str(tasks),
    }


def _node_notes(nodes: Sequence[JsonObject], columns: int) -> list[str]:
    """Return why nodes are not ready, and the notices of ready nodes; each message only once."""
    names_by_message: dict[str, list[str]] = {}
    for node in nodes:
        message = notices_in(node["sentence"]) if node["state"] == "ready" else node["sentence"]
        if message:
            names_by_message.setdefault(message, []).append(node["name"])
    lines = []
    for message, names in names_by_message.items():
        note = wrap_paragraph(f"{', '.join(names)}: {message}", columns - 2)
        lines += [f"  {line}" for line in note]
    return lines


def _data_fault_lines(cluster: JsonObject, command: str, columns: int) -> list[str]:
    """List the faults of the data, unless there is only the one that a server's notice has."""
    faults = cluster.get("data_faults") or ()
    notices = " ".join(node["sentence"] for node in cluster["nodes"])
    if all(fault["sentence"] in notices for fault in faults):
        return []
    lines = wrap_paragraph(f"Data is at risk; for the fix, run: {command}", columns)
    for fault in faults:
        lines += [f"  {line}" for line in wrap_paragraph(fault["sentence"], columns - 2)]
    return lines


def _cluster_facts(cluster: JsonObject, read_on: str, services_command: str) -> dict[str, str]:
    """Return what is known about the cluster as a whole, by its label."""
    facts = {}
    if swarm := cluster.get("swarm"):
        leader = f", leader {swarm['leader']}" if swarm["leader"] else ""
        facts["Swarm"] = f"{swarm['id'] or 'classic'}{leader}"
    if cluster.get("consul_leader"):
        facts["Consul"] = f"leader {cluster['consul_leader']}"
    if services := cluster["services"]:
        critical = [service["name"] for service in services if service["is_critical"]]
        tail = f"; critical on some node: {', '.join(critical)}" if critical else ""
        facts["Services"] = f"{len(services)} in Consul{tail}; see {services_command}"
    if cluster.get("encryption"):
        facts["Encryption"] = encryption_records.MESSAGES[cluster["encryption"]]
    if cluster["backups"]:
        facts["Backups"] = cluster["backups"]["sentence"]
    if cluster.get("maintenance"):
        facts["Maintenance"] = cluster["maintenance"]["sentence"]
    if cluster.get("heartbeat"):
        facts["Heartbeat"] = cluster["heartbeat"]["sentence"]
    if read_on:  # the messages above may have commands for that machine
        facts["Reported by"] = read_on
    return facts


def _labelled_lines(facts: dict[str, str], columns: int) -> list[str]:
    width = max(map(len, facts), default=0) + len(": ")
    lines = []
    for label, text in facts.items():
        lines += wrap_row(f"{label}:".ljust(width), text, "", columns)
    return lines

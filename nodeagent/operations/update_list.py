"""Which updates are due where, for `nodeagent update`."""

from __future__ import annotations

import itertools
from functools import partial

from nodeagent import paths
from nodeagent.agent.status import SCHEMA_VERSION, paragraph
from nodeagent.features.updates import rolling_update
from nodeagent.machine.model import JsonObject
from nodeagent.machine.protocols import Host
from nodeagent.spec.spec import NodeSpec
from nodeagent.steps.records.update_records import Work
from nodeagent.steps.swarm import manage_members

NOW = "sudo nodeagent update --now"


def read(spec: NodeSpec, host: Host) -> JsonObject:
    """Return what is due and what happens next, as `--json` prints it (docs/update.schema.json).

    Only servers can read what other nodes have due. Raises HostError where Consul has no leader.
    """
    own_name = host.network.hostname()
    work = Work.parse(host.files.read(paths.UPDATES))
    due = {own_name: work.due}
    sentence = f"the servers say when it is this node's turn; to have it now: {NOW}"
    turn = None
    if spec.is_server:
        state = rolling_update.look(spec, host, manage_members.observe_servers(host))
        for node in sorted({own_name, *state.reports}, key=partial(rolling_update.order, state)):
            is_own = node == own_name
            due.pop(node, None)  # so that the nodes stand in the order of their turns
            due[node] = work.due if is_own else state.reports[node].due
        sentence = _next(spec, state)
        turn = state.turn
    return {
        "schema_version": SCHEMA_VERSION,
        "node": own_name,
        "window": spec.updates.window,
        "sentence": sentence,
        "nodes": [{"name": name, "due": list(updates)} for name, updates in due.items()],
        "held": list(work.held),
        "trouble": work.trouble,
        "turn": turn.node if turn else None,
        "stopped": turn.trouble if turn else None,
    }


def text(listed: JsonObject, columns: int) -> str:
    """Return what `read` found as text for a terminal `columns` wide."""
    lines = []
    for updates, alike in itertools.groupby(listed["nodes"], key=lambda node: node["due"]):
        names = ", ".join(node["name"] for node in alike)
        lines += paragraph(f"{names}: {', '.join(updates) or 'nothing is due'}", columns)
    if listed["held"]:
        lines += paragraph(f"{listed['node']} goes without: {', '.join(listed['held'])}", columns)
    if listed["trouble"]:
        lines += paragraph(f"{listed['node']} could not look: {listed['trouble']}", columns)
    lines += paragraph(listed["sentence"].removesuffix(f" {NOW}"), columns)
    if listed["sentence"].endswith(NOW):  # on a line of its own, to be copied
        lines.append(f"  {NOW}")
    return "\n".join(lines) + "\n"


def _next(spec: NodeSpec, state: rolling_update.TurnsState) -> str:
    """Return what happens next, in one sentence."""
    turn = state.turn
    if turn.trouble:
        return f"updates have stopped: {turn.trouble}; once that is mended: {NOW}"
    if turn.node:
        return f"{turn.node} is updated now"
    if not any(report.due for report in state.reports.values()):
        return "nothing is to be done"
    return f"one node after another, window: {spec.updates.window} (UTC); to begin now: {NOW}"

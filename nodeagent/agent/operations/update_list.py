"""Lists the updates that are due on each node, for `nodeagent update`."""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from nodeagent.agent.features.updates import rolling_update
from nodeagent.agent.reporting.status import SCHEMA_VERSION, wrap_paragraph
from nodeagent.agent.steps.swarm import manage_members
from nodeagent.core import paths
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import JsonObject
from nodeagent.machine.protocols import Host
from nodeagent.shared.records.update_records import UpdateJobState
from nodeagent.spec.spec import NodeSpec

UPDATE_NOW_COMMAND = "sudo nodeagent update --now"


class NextAction(NamedTuple):
    """What happens next, and the command that the operator can run about it."""

    message: str
    command: str = ""


@frozen_dataclass
class UpdateList:
    """The updates that are due, as this node knows them."""

    node: str  # this machine's host name
    window: str | None  # as in its spec
    due_by_node: Mapping[str, Sequence[str]]  # in the order in which the nodes are updated
    held: Sequence[str]  # updates of this node that are held back until its owner allows them
    check_error: str  # why this node could not check for updates
    next_action: NextAction
    # None on a worker, which cannot read these:
    updating_node: str | None = None
    stop_reason: str | None = None  # why the rolling update has stopped

    def as_json(self) -> JsonObject:
        """Return what `--json` prints (docs/update.schema.json)."""
        message, command = self.next_action
        return {
            "schema_version": SCHEMA_VERSION,
            "node": self.node,
            "window": self.window,
            "sentence": f"{message} {command}" if command else message,
            "nodes": [{"name": name, "due": list(due)} for name, due in self.due_by_node.items()],
            "held": list(self.held),
            "trouble": self.check_error,
            "turn": self.updating_node,
            "stopped": self.stop_reason,
        }


def read(spec: NodeSpec, host: Host) -> UpdateList:
    """Return which updates are due, and what happens next.

    Only servers can read what is due on other nodes. Raises HostError if Consul has no leader.
    """
    own_name = host.network.hostname()
    work = UpdateJobState.parse(host.files.read(paths.UPDATES))
    message = "the servers decide when this node is updated; to update it now:"
    own_list = UpdateList(
        node=own_name,
        window=spec.updates.window,
        due_by_node={own_name: work.due},
        held=work.held,
        check_error=work.check_error,
        next_action=NextAction(message, UPDATE_NOW_COMMAND),
    )
    if not spec.is_server:
        return own_list

    state = rolling_update.observe_cluster(spec, host, manage_members.observe_servers(host))
    due_by_node = {}
    for node in sorted({own_name, *state.reports}, key=partial(rolling_update.update_order, state)):
        due_by_node[node] = work.due if node == own_name else state.reports[node].due
    return replace(
        own_list,
        due_by_node=due_by_node,
        next_action=_next_action(spec, state),
        updating_node=state.slot.node,
        stop_reason=_stop_reason(state),
    )


def text(updates: UpdateList, columns: int) -> str:
    """Return the list as text for a terminal `columns` wide."""
    lines = []
    for due, nodes in itertools.groupby(updates.due_by_node, key=updates.due_by_node.__getitem__):
        lines += wrap_paragraph(
            f"{', '.join(nodes)}: {', '.join(due) or 'nothing is due'}", columns
        )
    if updates.held:
        lines += wrap_paragraph(f"{updates.node} goes without: {', '.join(updates.held)}", columns)
    if updates.check_error:
        message = f"{updates.node} could not check for updates: {updates.check_error}"
        lines += wrap_paragraph(message, columns)
    lines += wrap_paragraph(updates.next_action.message, columns)
    if updates.next_action.command:  # on a line of its own, so that it can be copied
        lines.append(f"  {updates.next_action.command}")
    return "\n".join(lines) + "\n"


def _stop_reason(state: rolling_update.RollingUpdateState) -> str:
    """Return why the updates have stopped, with the node's own error; "" if they have not."""
    report = state.reports.get(state.slot.node)
    if state.slot.problem and report is not None and report.error:
        return f'{state.slot.problem} (it reports "{report.error}")'
    return state.slot.problem


def _next_action(spec: NodeSpec, state: rolling_update.RollingUpdateState) -> NextAction:
    slot = state.slot
    if slot.problem:
        message = f"updates have stopped: {_stop_reason(state)}; once that is fixed:"
        return NextAction(message, UPDATE_NOW_COMMAND)
    if slot.node:
        return NextAction(f"{slot.node} is updated now")
    if not any(report.due for report in state.reports.values()):
        return NextAction("nothing is to be done")
    message = f"one node after another, window: {spec.updates.window} (UTC); to begin now:"
    return NextAction(message, UPDATE_NOW_COMMAND)

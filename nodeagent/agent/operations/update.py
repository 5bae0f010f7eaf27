"""Lists the updates that are due on each node, for `nodeagent update`."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from nodeagent.agent.features.updates import coordinator
from nodeagent.agent.steps import acting_server
from nodeagent.core import paths
from nodeagent.core.advice import Advice, advise
from nodeagent.machine.protocols import Host
from nodeagent.shared.records.update_records import UpdateJobState
from nodeagent.shared.reports.update_list import UPDATE_NOW_COMMAND, UpdateList
from nodeagent.spec.spec import NodeSpec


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
        next_action=advise(message, UPDATE_NOW_COMMAND),
    )
    if not spec.is_server:
        return own_list

    state = coordinator.observe_cluster(spec, host, acting_server.observe_servers(host))
    due_by_node = {}
    for node in sorted({own_name, *state.reports}, key=partial(coordinator.update_order, state)):
        due_by_node[node] = work.due if node == own_name else state.reports[node].due
    return replace(
        own_list,
        due_by_node=due_by_node,
        next_action=_next_action(spec, state),
        updating_node=state.slot.node,
        stop_reason=_stop_reason(state),
    )


def _stop_reason(state: coordinator.RollingUpdateState) -> str:
    """Return why the updates have stopped, with the node's own error; "" if they have not."""
    report = state.reports.get(state.slot.node)
    if state.slot.problem and report is not None and report.error:
        return f'{state.slot.problem} (it reports "{report.error}")'
    return state.slot.problem


def _next_action(spec: NodeSpec, state: coordinator.RollingUpdateState) -> Advice:
    slot = state.slot
    if slot.problem:
        message = f"updates have stopped: {_stop_reason(state)}; once that is fixed:"
        return advise(message, UPDATE_NOW_COMMAND)
    if message := coordinator.describe_wait(spec, state):
        return advise(message)
    if slot.node:
        return advise(f"{slot.node} is being updated")
    if not any(report.due for report in state.reports.values()):
        return advise("there is nothing to do")
    message = f"nodes are updated one at a time, window: {spec.updates.window} (UTC); to start now:"
    return advise(message, UPDATE_NOW_COMMAND)

"""Takes the node that has the update slot through its phases, and says when it is overdue.

A slot goes through these phases:

- `drain`: the step `drain` moves the node's tasks to others, unless the updates stop no container;
- `update`: the node updates itself and reports when it has finished;
- `return`: its availability is restored, and the Swarm's services get all tasks that they had;
- `failed`, instead: no other node gets the slot until somebody requests updates again. It proves
  nothing that the node is ready and has nothing due: apt counts a package that could not be
  configured as up to date.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import replace

from nodeagent.agent.converge.changes import Change
from nodeagent.agent.converge.swarm_changes import ChangeSwarmNode
from nodeagent.agent.features.updates.rolling_update_state import (
    RollingUpdateState,
    objection_to_update,
    open_requests,
    write_slot,
)
from nodeagent.shared import swarm_nodes
from nodeagent.shared.records.drain_records import UPDATE, Cordon
from nodeagent.shared.records.update_records import UpdateReport
from nodeagent.spec.spec import NodeSpec

CONSUL_TIMEOUT_S = 180  # how long a newer Consul may take until it has a leader

OVERDUE_S = 1200  # for a node to come back: enough for a slow disk, updates and two reboots


def advance_slot(spec: NodeSpec, state: RollingUpdateState) -> Iterator[Change]:
    """Advance the current slot; yield nothing while it waits for the node or its tasks."""
    slot = state.slot
    report = state.reports.get(slot.node)
    if report is None:  # the node has left, or its spec asks for no updates any more
        yield from _undo_legacy_drain(state)
        yield _end_slot(spec, state)
    elif slot.phase == "drain":
        yield from _advance_drain_phase(spec, state)
    elif slot.phase == "update":
        yield from _advance_update_phase(spec, state, report)
    elif slot.phase == "return":
        yield from _advance_return_phase(spec, state)
    else:
        yield from _undo_legacy_drain(state)
        if open_requests(state, slot.node):
            yield _end_slot(spec, state)


def _advance_drain_phase(spec: NodeSpec, state: RollingUpdateState) -> Iterator[Change]:
    """Begin the phase `update` once the node is drained; fail if it cannot be drained."""
    slot = state.slot
    if objection_to_update(spec, state, slot.node):  # it has arisen since the slot began
        yield _end_slot(spec, state)
        return
    entry = state.slot_node_entry
    if slot.availability and entry is not None:
        cordon = Cordon.from_node(entry)
        is_for_this_slot = cordon is not None and cordon.id == str(slot.number)
        if (
            cordon is not None
            and is_for_this_slot
            and cordon.problem
            and cordon.availability == cordon.original_availability != "drain"
        ):
            yield _fail_slot(spec, state, cordon.problem)
            return
        if entry.availability != "drain" or state.tasks:
            return
    if state.restart_lock.session:
        return
    yield write_slot(spec, state, replace(slot, phase="update"), f"have {slot.node} update itself")


def _advance_update_phase(
    spec: NodeSpec, state: RollingUpdateState, report: UpdateReport
) -> Iterator[Change]:
    """Begin the phase `return` once the node has finished its update; report if it is overdue."""
    slot = state.slot
    if report.finished_slot >= slot.number:
        if report.error:
            yield _fail_slot(spec, state, "its update has failed")
            return
        slot = replace(slot, phase="return", problem="")
        yield write_slot(spec, state, slot, f"record that the update of {slot.node} has ended")
        return
    yield from _report_if_overdue(spec, state, f"{slot.node} has not come back from its update")


def _fail_slot(spec: NodeSpec, state: RollingUpdateState, cause: str) -> Change:
    node = state.slot.node
    # Only a new request resumes the updates.
    slot = replace(state.slot, phase="failed", problem=f"{node}: {cause}", requesting_nodes=())
    return write_slot(spec, state, slot, f"record that the update of {node} has failed")


def _advance_return_phase(spec: NodeSpec, state: RollingUpdateState) -> Iterator[Change]:
    """Restore the node's availability, and end the slot once the services have their tasks."""
    changes = list(_undo_legacy_drain(state))
    if changes:
        yield from changes
        return
    if _is_back(state) and state.missing_tasks <= state.slot.missing_tasks:
        yield _end_slot(spec, state)
        return
    problem = (
        f"{state.slot.node} is updated, and the Swarm's services lack {state.missing_tasks} tasks"
    )
    yield from _report_if_overdue(spec, state, problem)


def _is_back(state: RollingUpdateState) -> bool:
    """Whether the node is ready, by its own check and according to the Swarm."""
    entry = state.slot_node_entry
    cordon = Cordon.from_node(entry) if entry else None
    if cordon is not None and cordon.reason == UPDATE:
        return False
    is_ready_in_swarm = entry is None or entry.state == swarm_nodes.READY
    return is_ready_in_swarm and state.slot.node in state.cluster.passing


def _report_if_overdue(spec: NodeSpec, state: RollingUpdateState, problem: str) -> Iterator[Change]:
    """Publish the problem in the slot's record, once, when the slot has lasted for too long."""
    slot = state.slot
    if slot.problem or state.now - slot.since < OVERDUE_S:
        return
    began = time.strftime("%H:%M UTC", time.gmtime(slot.since))
    slot = replace(slot, problem=f"{problem} (since {began})")
    yield write_slot(spec, state, slot, f"report to all nodes that {slot.node} is overdue")


def _undo_legacy_drain(state: RollingUpdateState) -> Iterator[Change]:
    """Restore the node's availability, if a server of release 0.1.0 has drained it."""
    entry = state.slot_node_entry
    availability = state.slot.availability
    if entry is None or not availability or availability == "drain":
        return
    if entry.availability == "drain" and Cordon.from_node(entry) is None:
        reason = f"give {state.slot.node} its tasks back"
        yield ChangeSwarmNode(entry.id, reason, availability=availability)


def _end_slot(spec: NodeSpec, state: RollingUpdateState) -> Change:
    slot = replace(state.slot, node="", phase="", availability="", problem="")
    return write_slot(spec, state, slot, f"end the update slot of {state.slot.node}")

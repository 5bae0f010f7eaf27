"""Drains a node in three phases: it is paused, tasks move, and only then is it drained.

A paused node gets no new tasks, and keeps those that it has. Only the tasks of a start-first
service that runs nowhere else move first. All others are left to the Swarm's own drain.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from nodeagent.agent.converge.changes import Change
from nodeagent.agent.converge.service_and_node_updates import SetSwarmNode
from nodeagent.agent.features.drain.service_with_tasks import Workload
from nodeagent.agent.features.drain.which_tasks_move import (
    NO_SUITABLE_NODE,
    Drain,
)
from nodeagent.core.quantities import format_duration
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.shared import swarm_nodes
from nodeagent.shared.records import drain_records
from nodeagent.shared.records.drain_records import CORDON_LABEL, Cordon, DrainRequest, DrainStatus

_MAX_NAMES = 5


def plan(drains: Sequence[Drain], updated: Sequence[Workload]) -> list[Change]:
    """Return the changes of nodes that advance all drains.

    `updated` are the services that are about to be updated: a node waits for those of its drain.
    """
    # A task that finds no node never will, unless a node is about to become usable again.
    is_swarm_stable = all(drain.request is not None for drain in drains)
    changes: list[Change] = []
    for drain in drains:
        is_known = all(node.state != swarm_nodes.UNKNOWN for node in drain.swarm)
        changes += _plan_node(drain, updated, is_swarm_stable=is_swarm_stable and is_known)
    return changes


def _plan_node(
    drain: Drain, updated: Sequence[Workload], *, is_swarm_stable: bool
) -> Iterator[Change]:
    node, request, cordon = drain.node, drain.request, drain.cordon
    if request is None:
        if not drain.awaited_services:
            yield _uncordon(node)
        return
    if cordon is None:
        if drain.objection is None:
            yield _pause(node, request, drain.now)
        return
    if node.availability != cordon.availability:
        yield _accept_manual_availability(node, cordon)
        return
    if drain.is_paused and drain.objection and not cordon.problem:  # it has lost a constraint
        stopped = replace(cordon, problem=drain.objection.message)
        yield _write_cordon(node, stopped, f"record that {node.name} has to keep its tasks")
        return
    checked = _with_unmovable_services(drain, cordon, is_swarm_stable=is_swarm_stable)
    if checked != cordon:
        names = ", ".join(sorted(checked.unmovable.keys() - cordon.unmovable.keys()))
        yield _write_cordon(node, checked, f"record that {names} cannot move off {node.name}")
        return
    if drain.is_paused and not any(map(drain.has_moved, updated)):
        yield from _end_pause(drain, cordon)


def _end_pause(drain: Drain, cordon: Cordon) -> Iterator[Change]:
    """Drain a paused node once its services have moved, or let it keep its tasks."""
    node = drain.node
    availability = drain.final_availability
    if availability == cordon.availability or (drain.awaited_services and not drain.is_stopped):
        return
    reason = f"keep the tasks on {node.name}: {cordon.problem or 'it is only rebooted'}"
    if availability == "drain":
        reason = f"drain {node.name}"
    labels = replace(cordon, availability=availability).added_to(node.labels)
    yield SetSwarmNode(node, availability, labels, reason, drain.is_forced)


def _pause(node: SwarmNode, request: DrainRequest, now: float) -> Change:
    """Pause a node for a request; one that is drained stays so."""
    cordon = Cordon(
        id=request.id,
        reason=request.reason,
        original_availability=drain_records.availability_without_cordon(node),
        availability="drain" if node.availability == "drain" else "pause",
        since=now,
    )
    return _write_cordon(node, cordon, f"keep new tasks off {node.name} ({request.reason})")


def _accept_manual_availability(node: SwarmNode, cordon: Cordon) -> Change:
    """Accept an availability that somebody has set by hand as the node's own."""
    problem = ""
    if node.availability != "drain":
        problem = f"somebody has set its availability to {node.availability}"
    cordon = replace(
        cordon,
        original_availability=node.availability,
        availability=node.availability,
        problem=problem,
    )
    reason = f"record that somebody has set {node.name} to {node.availability}"
    return _write_cordon(node, cordon, reason)


def _uncordon(node: SwarmNode) -> Change:
    """Remove a node's cordon, and restore its availability."""
    labels = {name: value for name, value in node.labels.items() if name != CORDON_LABEL}
    availability = drain_records.availability_without_cordon(node)
    reason = f"give {node.name} its availability back: {availability}"
    return SetSwarmNode(node, availability, labels, reason)


def _write_cordon(node: SwarmNode, cordon: Cordon, reason: str) -> Change:
    return SetSwarmNode(node, cordon.availability, cordon.added_to(node.labels), reason)


def _with_unmovable_services(drain: Drain, cordon: Cordon, *, is_swarm_stable: bool) -> Cordon:
    """Return the cordon with the services added whose move is given up."""
    unmovable = dict(cordon.unmovable)
    problem = cordon.problem
    for workload in drain.services_to_move:
        has_target = any(map(workload.may_run_on, drain.target_nodes))
        if is_swarm_stable and (workload.has_no_suitable_node or not has_target):
            unmovable[workload.name] = NO_SUITABLE_NODE
        elif failure := _move_failure(drain, workload):
            unmovable[workload.name] = failure
            problem = problem or f"{workload.name} cannot move: {failure}"
    return replace(cordon, unmovable=unmovable, problem=problem)


def _move_failure(drain: Drain, workload: Workload) -> str:
    """Return why a service's move has failed; "" as long as it may still succeed.

    A worker reads this, so it does not quote the Swarm's errors, which may have a password.
    """
    assert drain.request is not None
    if workload.refusal:
        return "the Swarm refuses to update it"
    is_own_update = drain.has_moved(workload) and workload.valid_record is not None
    if is_own_update and workload.has_move_failed:
        return f"its new task fails (on a server: docker service ps --no-trunc {workload.name})"
    is_stuck = workload.service.is_paused or not drain.is_within_timeout
    if workload.is_being_deployed and is_stuck and not is_own_update:
        return "its deployment has not ended"
    if not drain.is_within_timeout:
        return f"its new task does not run after {format_duration(drain.request.timeout_s)}"
    return ""


def drain_status(drain: Drain, updated: Sequence[Workload]) -> DrainStatus | None:
    """Return the progress of a drain; None before it has begun."""
    cordon, node = drain.cordon, drain.node
    if cordon is None:
        objection = drain.objection
        if drain.request is None or objection is None:
            return None
        return DrainStatus(drain.request.id, "stopped", objection.message, objection.local_data)
    awaited = [workload for workload in updated if drain.has_moved(workload)]
    if drain.is_stopped:
        is_over = not awaited and node.availability == cordon.original_availability
        return DrainStatus(cordon.id, "stopped" if is_over else "moving", cordon.problem)
    if awaited := drain.awaited_services or awaited:
        names = _join_names([workload.name for workload in awaited])
        return DrainStatus(cordon.id, "moving", f"waiting for the new tasks of {names}")
    stopping = [each.name for each in drain.workloads if _has_task_stopping_on(each, node)]
    if stopping and node.state == swarm_nodes.READY:
        names = _join_names(stopping)
        return DrainStatus(cordon.id, "moving", f"waiting for the old tasks of {names} to end")
    messages = [
        f"{node.name} {'is drained' if cordon.availability == 'drain' else 'keeps its tasks'}"
    ]
    for name, reason in list(cordon.unmovable.items())[:_MAX_NAMES]:
        messages.append(f"{name} was not moved first: {reason}")
    return DrainStatus(cordon.id, "done", "; ".join(messages))


def _has_task_stopping_on(workload: Workload, node: SwarmNode) -> bool:
    """Whether a task of the service still runs on the node, although it is to stop."""
    for task in workload.tasks:
        is_to_end = node.availability == "drain" or task.is_wanted_by_job or not task.is_wanted
        if task.node_id == node.id and task.state == "running" and is_to_end:
            return True
    return False


def _join_names(names: Sequence[str]) -> str:
    """Return the first few names, and how many more there are."""
    more = len(names) - _MAX_NAMES
    return ", ".join(names[:_MAX_NAMES]) + (f" and {more} more" if more > 0 else "")

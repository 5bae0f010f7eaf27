"""Drains a node in three phases: it is paused, tasks move, and only then is it drained.

A paused node gets no new tasks, and keeps those that it has. Only the tasks of a start-first
service that runs nowhere else move first. All others are left to the Swarm's own drain.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import cached_property

from nodeagent.agent.converge.changes import Change
from nodeagent.agent.converge.service_and_node_updates import SetSwarmNode
from nodeagent.agent.features.drain.service_with_tasks import Workload
from nodeagent.agent.features.earlier_releases import legacy_moves
from nodeagent.core.durations import format_duration
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.shared import swarm_nodes
from nodeagent.shared.disruption import answer
from nodeagent.shared.disruption.local_data import LocalData
from nodeagent.shared.records import drain_records
from nodeagent.shared.records.drain_records import CORDON_LABEL, Cordon, DrainRequest, DrainStatus

# Stored in `Cordon.unmovable`, and compared by servers of all releases: it must not be reworded.
NO_SUITABLE_NODE = "no other node suits it"
_MAX_NAMES = 5


@frozen_dataclass
class Drain:
    """A node that is to be drained, or has been."""

    node: SwarmNode
    request: DrainRequest | None  # None: the drain has ended, so the cordon is to be removed
    swarm: Sequence[SwarmNode]
    workloads: Sequence[Workload]  # all of the Swarm
    now: float  # in s since 1970
    has_attachments: bool  # a standalone container on it is on an overlay network
    local_data: Sequence[LocalData]  # of this node

    @cached_property
    def cordon(self) -> Cordon | None:
        """The node's cordon, if it is for this request; None before the node is paused."""
        cordon = Cordon.from_node(self.node)
        is_ours = cordon is not None and self.request is not None and cordon.id == self.request.id
        return cordon if is_ours else None

    @property
    def is_forced(self) -> bool:
        return self.request is not None and self.request.is_forced

    @property
    def objection(self) -> answer.Objection | None:
        """Why the node must not be drained now; None if it may, or is drained already."""
        if self.node.availability == "drain":
            return None
        view = answer.ClusterView(local_data=self.local_data)
        return answer.objection(view, self.node.name, "drain", is_forced=self.is_forced)

    @property
    def cause(self) -> str:
        """The text that identifies this drain in a `MoveRecord`."""
        return f"{self.node.id}/{self.request.id if self.request else ''}"

    @property
    def is_within_timeout(self) -> bool:
        if self.cordon is None or self.request is None:
            return False
        return abs(self.now - self.cordon.since) < self.request.timeout_s

    @property
    def is_stopped(self) -> bool:
        """Whether the drain is abandoned, because it would degrade a service."""
        return self.cordon is not None and bool(self.cordon.problem) and not self.is_forced

    @property
    def is_paused(self) -> bool:
        return (
            self.cordon is not None
            and self.cordon.availability == self.node.availability == "pause"
        )

    @cached_property
    def target_nodes(self) -> list[SwarmNode]:
        """The other nodes that can get new tasks."""
        return [node for node in self.swarm if is_usable(node) and node.id != self.node.id]

    @cached_property
    def services_to_move(self) -> list[Workload]:
        """The start-first services that would be degraded if the node were drained now."""
        if self.cordon is None or not self.is_paused:
            return []
        keeping_tasks = {node.id for node in self.swarm if _keeps_its_tasks(node)}
        found = []
        for workload in self.workloads:
            running = workload.running_by_node
            has_gap = self.node.id in running and keeping_tasks.isdisjoint(running)
            has_gap = has_gap or self._would_lose_a_replica(workload)
            is_unmovable = workload.name in self.cordon.unmovable
            is_given_up = is_unmovable or self._stays_with_its_data(workload)
            if has_gap and workload.is_start_first and not is_given_up:
                found.append(workload)
        return found

    @property
    def awaited_services(self) -> list[Workload]:
        """The services that have to move, or whose tasks are being replaced for this drain."""
        names = {workload.name for workload in self.services_to_move}
        for workload in self.workloads:
            if legacy_moves.is_moving_off(workload, self.node.id) or self._is_moving(workload):
                names.add(workload.name)
        return [workload for workload in self.workloads if workload.name in names]

    @property
    def final_availability(self) -> str:
        """The availability that the node is to have when the moves are over.

        For a reboot it is not drained if its tasks had better wait for it, or if it has network
        attachments: the Swarm creates none on a drained node, and the Engine tries only once to
        start such a container at boot.
        """
        assert self.cordon is not None
        if self.is_stopped:
            return self.cordon.original_availability
        if self.cordon.reason != drain_records.REBOOT:
            return "drain"
        if self.has_attachments:
            return self.cordon.original_availability
        keeps_tasks = self.local_data or not self.target_nodes
        return self.cordon.original_availability if keeps_tasks else "drain"

    def has_moved(self, workload: Workload) -> bool:
        """Whether the service was updated for this drain."""
        return workload.record is not None and self.cause in workload.record.causes

    def _is_moving(self, workload: Workload) -> bool:
        """Whether an update for this drain is running, even if the owner has made another since."""
        if self.cordon is None or not self.is_paused or not self.is_within_timeout:
            return False
        if not self.has_moved(workload) or workload.name in self.cordon.unmovable:
            return False
        is_stuck = workload.service.is_paused or workload.has_no_suitable_node
        return not (is_stuck or workload.is_converged)

    def _would_lose_a_replica(self, workload: Workload) -> bool:
        """Whether an update by the owner has failed before the move has reached all replicas.

        Docker's own drain would have started them all elsewhere before that update.
        """
        if not self.has_moved(workload) or workload.valid_record or not workload.service.is_paused:
            return False
        running = workload.running_tasks
        moved = {task.slot for task in running if task.node_id != self.node.id}
        return any(task.slot not in moved for task in running)

    def _stays_with_its_data(self, workload: Workload) -> bool:
        """Whether the node is only rebooted, and the service would start elsewhere without data."""
        if self.cordon is None or self.cordon.reason != drain_records.REBOOT:
            return False
        return any(each.service == workload.name for each in self.local_data)


def is_usable(node: SwarmNode) -> bool:
    """Whether the Swarm can schedule new tasks on a node."""
    return (node.state, node.availability) == (swarm_nodes.READY, "active")


def _keeps_its_tasks(node: SwarmNode) -> bool:
    """Whether a node's tasks will stay: it is usable, or was paused by hand."""
    if node.availability == "pause":
        return CORDON_LABEL not in node.labels
    return is_usable(node)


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

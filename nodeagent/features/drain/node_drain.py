"""How a node is drained: it is paused, tasks move, and only then is it drained.

A paused node gets no new tasks, and keeps those that it has. Only the tasks of a start-first
service that runs nowhere else move first. All others are left to the Swarm's own drain.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

from nodeagent.converge.changes import Change
from nodeagent.converge.swarm_changes import SetSwarmNode
from nodeagent.features.drain import legacy_moves
from nodeagent.features.drain.workloads import Workload
from nodeagent.machine.durations import span
from nodeagent.machine.model import SwarmNode
from nodeagent.steps.records import drain_records
from nodeagent.steps.records.drain_records import HOLD_LABEL, Answer, Hold, Request
from nodeagent.steps.swarm import swarm_nodes

NO_SUITABLE_NODE = "no other node suits it"
_MAX_NAMES = 5


@dataclass(frozen=True)
class Drain:
    """A node that is to be drained, or has been."""

    node: SwarmNode
    request: Request | None  # None: it gets its availability back
    swarm: Sequence[SwarmNode]
    workloads: Sequence[Workload]  # all of the Swarm
    now: float  # in s since 1970
    has_attachments: bool  # a standalone container on it is on an overlay network

    @cached_property
    def hold(self) -> Hold | None:
        """What has been done for this very request; None before anything has."""
        hold = Hold.of(self.node)
        is_ours = hold is not None and self.request is not None and hold.id == self.request.id
        return hold if is_ours else None

    @property
    def cause(self) -> str:
        """What stands for this drain in the record of a move."""
        return f"{self.node.id}/{self.request.id if self.request else ''}"

    @property
    def is_in_time(self) -> bool:
        if self.hold is None or self.request is None:
            return False
        return abs(self.now - self.hold.since) < self.request.within_s

    @property
    def is_stopped(self) -> bool:
        """Whether it is not drained, since that would make a service worse."""
        is_forced = self.request is not None and self.request.is_forced
        return self.hold is not None and bool(self.hold.trouble) and not is_forced

    @property
    def is_paused(self) -> bool:
        return self.hold is not None and self.hold.has == self.node.availability == "pause"

    @cached_property
    def targets(self) -> list[SwarmNode]:
        """The other nodes that can get new tasks."""
        return [node for node in self.swarm if is_usable(node) and node.id != self.node.id]

    @cached_property
    def to_move(self) -> list[Workload]:
        """The start-first services that would be worse off if the node were drained now."""
        if self.hold is None or not self.is_paused:
            return []
        staying = {node.id for node in self.swarm if _keeps_its_tasks(node)}
        found = []
        for workload in self.workloads:
            has_gap = self.node.id in workload.running and staying.isdisjoint(workload.running)
            has_gap = has_gap or self._would_lose_a_replica(workload)
            is_given_up = workload.name in self.hold.stay or self._stays_with_its_data(workload)
            if has_gap and workload.may_run_twice and not is_given_up:
                found.append(workload)
        return found

    @property
    def awaited(self) -> list[Workload]:
        """The services that have to move, or whose tasks are being replaced for this drain."""
        names = {workload.name for workload in self.to_move}
        for workload in self.workloads:
            if legacy_moves.is_moving_off(workload, self.node.id) or self._is_moving(workload):
                names.add(workload.name)
        return [workload for workload in self.workloads if workload.name in names]

    @property
    def last_availability(self) -> str:
        """The availability that the node is to have when the moves are over.

        For a reboot it is not drained if its tasks are better off waiting for it, or if it has
        network attachments: the Swarm makes none on a drained node, and the Engine tries only once
        to start such a container at boot.
        """
        assert self.hold is not None
        if self.is_stopped:
            return self.hold.had
        if self.hold.why != drain_records.REBOOT:
            return "drain"
        if self.has_attachments:
            return self.hold.had
        here = [each for each in self.workloads if self.node.id in each.running]
        has_data = any(map(self._stays_with_its_data, here))
        return self.hold.had if has_data or not self.targets else "drain"

    def has_moved(self, workload: Workload) -> bool:
        """Whether the service was updated for this drain."""
        return workload.record is not None and self.cause in workload.record.causes

    def _is_moving(self, workload: Workload) -> bool:
        """Whether an update for this drain goes on, also if the owner has made another since."""
        if self.hold is None or not self.is_paused or not self.is_in_time:
            return False
        if not self.has_moved(workload) or workload.name in self.hold.stay:
            return False
        is_stuck = workload.service.is_paused or workload.has_no_suitable_node
        return not (is_stuck or workload.is_converged)

    def _would_lose_a_replica(self, workload: Workload) -> bool:
        """Whether an update of its owner has failed before the move has reached all replicas.

        Docker's own drain would have started them all elsewhere before that update.
        """
        if not self.has_moved(workload) or workload.valid_record or not workload.service.is_paused:
            return False
        running = [task for task in workload.tasks if task.is_running]
        moved = {task.slot for task in running if task.node_id != self.node.id}
        return any(task.slot not in moved for task in running)

    def _stays_with_its_data(self, workload: Workload) -> bool:
        """Whether the node is only rebooted, and the service would start elsewhere without data."""
        if self.hold is None or self.hold.why != drain_records.REBOOT:
            return False
        return workload.is_replicated and workload.writes_to_its_node and not workload.constraints


def is_usable(node: SwarmNode) -> bool:
    return (node.state, node.availability) == (swarm_nodes.READY, "active")


def _keeps_its_tasks(node: SwarmNode) -> bool:
    if node.availability == "pause":
        return HOLD_LABEL not in node.labels
    return is_usable(node)


def plan(drains: Sequence[Drain], updated: Sequence[Workload]) -> list[Change]:
    """Return the changes of nodes that bring all drains further.

    `updated` are the services that are about to be updated: a node waits for those of its drain.
    """
    # That a task finds no node is final, unless one is about to be usable again.
    is_swarm_settled = all(drain.request is not None for drain in drains)
    changes: list[Change] = []
    for drain in drains:
        is_known = all(node.state != swarm_nodes.UNKNOWN for node in drain.swarm)
        changes += _change_node(drain, updated, is_swarm_settled=is_swarm_settled and is_known)
    return changes


def _change_node(
    drain: Drain, updated: Sequence[Workload], *, is_swarm_settled: bool
) -> Iterator[Change]:
    node, request, hold = drain.node, drain.request, drain.hold
    if request is None:
        if not drain.awaited:
            yield _release(node)
        return
    if hold is None:
        yield _pause(node, request, drain.now)
        return
    if node.availability != hold.has:
        yield _give_way(node, hold)
        return
    judged = _judge(drain, hold, is_swarm_settled=is_swarm_settled)
    if judged != hold:
        names = ", ".join(sorted(judged.stay.keys() - hold.stay.keys()))
        yield _write(node, judged, f"note that {names} cannot move off {node.name}")
        return
    if not drain.is_paused or any(map(drain.has_moved, updated)):
        return
    availability = drain.last_availability
    if availability == hold.has or (drain.awaited and not drain.is_stopped):
        return
    reason = f"keep the tasks on {node.name}: {hold.trouble or 'it is only rebooted'}"
    if availability == "drain":
        reason = f"drain {node.name}"
    yield _write(node, replace(hold, has=availability), reason)


def _pause(node: SwarmNode, request: Request, now: float) -> Change:
    """Pause a node for a request; one that is drained stays so."""
    hold = Hold(
        id=request.id,
        why=request.why,
        had=drain_records.owners_availability(node),
        has="drain" if node.availability == "drain" else "pause",
        since=now,
    )
    return _write(node, hold, f"keep new tasks off {node.name} ({request.why})")


def _give_way(node: SwarmNode, hold: Hold) -> Change:
    """Take what somebody has set by hand for the node's own availability."""
    trouble = ""
    if node.availability != "drain":
        trouble = f"somebody has set its availability to {node.availability}"
    hold = replace(hold, had=node.availability, has=node.availability, trouble=trouble)
    return _write(node, hold, f"note that somebody has set {node.name} to {node.availability}")


def _release(node: SwarmNode) -> Change:
    labels = {name: value for name, value in node.labels.items() if name != HOLD_LABEL}
    availability = drain_records.owners_availability(node)
    reason = f"give {node.name} its availability back: {availability}"
    return SetSwarmNode(node, availability, labels, reason)


def _write(node: SwarmNode, hold: Hold, reason: str) -> Change:
    return SetSwarmNode(node, hold.has, hold.among(node.labels), reason)


def _judge(drain: Drain, hold: Hold, *, is_swarm_settled: bool) -> Hold:
    """Return the hold with the services whose move is given up."""
    stay = dict(hold.stay)
    trouble = hold.trouble
    for workload in drain.to_move:
        has_target = any(map(workload.may_run_on, drain.targets))
        if is_swarm_settled and (workload.has_no_suitable_node or not has_target):
            stay[workload.name] = NO_SUITABLE_NODE
        elif failure := _failure(drain, workload):
            stay[workload.name] = failure
            trouble = trouble or f"{workload.name} cannot move: {failure}"
    return replace(hold, stay=stay, trouble=trouble)


def _failure(drain: Drain, workload: Workload) -> str:
    """Return why a service gets no new task that runs; "" as long as it may."""
    assert drain.request is not None
    if workload.refusal:
        return f"the Swarm refuses to update it ({workload.refusal})"
    is_own_update = drain.has_moved(workload) and workload.valid_record is not None
    if is_own_update and workload.move_error:
        return f"its new task fails ({workload.move_error})"
    is_stuck = workload.service.is_paused or not drain.is_in_time
    if workload.is_being_deployed and is_stuck and not is_own_update:
        return "its deployment has not ended"
    if not drain.is_in_time:
        return f"its new task does not run after {span(drain.request.within_s)}"
    return ""


def answer(drain: Drain, updated: Sequence[Workload]) -> Answer | None:
    """Return how far a drain has come; None before it has begun."""
    hold, node = drain.hold, drain.node
    if hold is None:
        return None
    awaited = [workload for workload in updated if drain.has_moved(workload)]
    if drain.is_stopped:
        is_over = not awaited and node.availability == hold.had
        return Answer(hold.id, "stopped" if is_over else "moving", hold.trouble)
    if awaited := drain.awaited or awaited:
        names = _some([workload.name for workload in awaited])
        return Answer(hold.id, "moving", f"waiting for the new tasks of {names}")
    ending = [each.name for each in drain.workloads if _is_ending_on(each, node)]
    if ending and node.state == swarm_nodes.READY:
        return Answer(hold.id, "moving", f"waiting for the old tasks of {_some(ending)} to end")
    sentences = [f"{node.name} {'is drained' if hold.has == 'drain' else 'keeps its tasks'}"]
    for name, reason in list(hold.stay.items())[:_MAX_NAMES]:
        sentences.append(f"{name} was not moved first: {reason}")
    return Answer(hold.id, "done", "; ".join(sentences))


def _is_ending_on(workload: Workload, node: SwarmNode) -> bool:
    for task in workload.tasks:
        is_to_end = node.availability == "drain" or not task.is_wanted
        if task.node_id == node.id and task.state == "running" and is_to_end:
            return True
    return False


def _some(names: Sequence[str]) -> str:
    more = len(names) - _MAX_NAMES
    return ", ".join(names[:_MAX_NAMES]) + (f" and {more} more" if more > 0 else "")

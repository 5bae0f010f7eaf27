"""How a node is drained: it is paused, its tasks move, and only then is it drained.

A paused node gets no new tasks, and the Swarm leaves alone those that it has, whatever their
constraints say (swarmkit constraint_enforcer.go). So it stays paused as long as any service has a
constraint of ours against it, and until that has its own spec back: see `Workload.unplaced`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from nodeagent.converge.changes import Change
from nodeagent.converge.swarm_changes import SetSwarmNode
from nodeagent.machine.durations import span
from nodeagent.machine.model import SwarmNode
from nodeagent.steps import swarm_nodes
from nodeagent.steps.drain import moves, records
from nodeagent.steps.drain.moves import Workload
from nodeagent.steps.drain.records import HOLD_LABEL, Answer, Hold, Request

_NO_ROOM = "no other node suits it"
_MOST_NAMES = 5


@dataclass(frozen=True)
class Drain:
    """A node that is to be drained, or has been."""

    node: SwarmNode
    request: Request | None  # None: it gets its availability back
    workloads: Sequence[Workload]  # all of the Swarm
    now: float  # in s since 1970

    @property
    def hold(self) -> Hold | None:
        """What has been done for this very request; None before anything has."""
        hold = Hold.of(self.node)
        is_ours = hold is not None and self.request is not None and hold.id == self.request.id
        return hold if is_ours else None

    @property
    def is_in_time(self) -> bool:
        if self.hold is None or self.request is None:
            return False
        return abs(self.now - self.hold.since) < self.request.within_s

    @property
    def to_move(self) -> list[Workload]:
        """The services whose tasks have yet to leave it without a gap."""
        hold = self.hold
        if hold is None or (hold.has, self.node.availability) != ("pause", "pause"):
            return []
        found = []
        for workload in self.workloads:
            is_meant = hold.service in ("", workload.service.id) and workload.name not in hold.stay
            if is_meant and workload.running[self.node.id] > hold.keep and workload.may_run_twice:
                found.append(workload)
        return found

    @property
    def is_constrained(self) -> bool:
        return any(workload.is_moving_from(self.node.id) for workload in self.workloads)

    @property
    def is_stopped(self) -> bool:
        """Whether it is not drained, since that would make a service worse."""
        is_forced = self.request is not None and self.request.is_forced
        return self.hold is not None and bool(self.hold.trouble) and not is_forced


def plan(
    drains: Sequence[Drain], swarm: Sequence[SwarmNode], workloads: Sequence[Workload], now: float
) -> list[Change]:
    """Return what brings all drains further; the nodes first, for the services go by them."""
    # That a successor finds no node is final, unless one is about to be usable again.
    is_room_known = all(node.state != swarm_nodes.UNKNOWN for node in swarm)
    is_room_known &= all(drain.request is not None for drain in drains)
    changes: list[Change] = []
    for drain in drains:
        changes += _change_node(drain, is_room_known=is_room_known)
    if changes:
        return changes
    leaving: dict[str, list[Drain]] = {}
    for drain in drains:
        for workload in drain.to_move:
            leaving.setdefault(workload.name, []).append(drain)
    for workload in workloads:
        changes += _change_service(workload, leaving.get(workload.name, []), now)
    return changes


def _change_service(workload: Workload, drains: Sequence[Drain], now: float) -> Iterator[Change]:
    if workload.is_marked:
        next_change = moves.go_on(workload, [drain.node.id for drain in drains], now)
        if next_change is not None:
            yield next_change
        return
    nodes = {drain.node.id: drain.node.name for drain in drains if not drain.is_stopped}
    is_at_rest = not (workload.is_being_deployed or workload.successors or workload.unplaced)
    if nodes and is_at_rest:
        keep = min(drain.hold.keep for drain in drains if drain.hold)
        yield moves.begin(workload, nodes, keep, now)


def _change_node(drain: Drain, *, is_room_known: bool) -> Iterator[Change]:
    node, request, hold = drain.node, drain.request, drain.hold
    if request is None:
        if not drain.is_constrained:
            yield _release(node)
        return
    if hold is None:
        yield take(node, request, drain.now)
        return
    if node.availability != hold.has:
        yield _give_way(node, hold)
        return
    judged = _judge(drain, hold, is_room_known=is_room_known)
    if judged != hold:
        names = ", ".join(sorted(judged.stay.keys() - hold.stay.keys()))
        yield _write(node, judged, f"note that {names} cannot move off {node.name}")
        return
    if drain.is_constrained or hold.has != "pause":
        return
    if drain.is_stopped:
        if hold.had != hold.has:
            reason = f"keep the tasks on {node.name}: {hold.trouble}"
            yield _write(node, replace(hold, has=hold.had), reason)
    elif not drain.to_move and request.why not in (records.REBOOT, records.BALANCE):
        yield _write(node, replace(hold, has="drain"), f"drain {node.name}")


def take(node: SwarmNode, request: Request, now: float, service: str = "", keep: int = 0) -> Change:
    """Pause a node for a request; one that is drained stays so."""
    hold = Hold(
        id=request.id,
        why=request.why,
        had=records.owners_availability(node),
        has="drain" if node.availability == "drain" else "pause",
        since=now,
        service=service,
        keep=keep,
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
    availability = records.owners_availability(node)
    reason = f"give {node.name} its availability back: {availability}"
    return SetSwarmNode(node, availability, labels, reason)


def _write(node: SwarmNode, hold: Hold, reason: str) -> Change:
    return SetSwarmNode(node, hold.has, hold.among(node.labels), reason)


def _judge(drain: Drain, hold: Hold, *, is_room_known: bool) -> Hold:
    """Return the hold with the services whose move is given up."""
    stay = dict(hold.stay)
    trouble = hold.trouble
    for workload in drain.to_move:
        failure = _failure(drain, workload)
        is_tried = workload.is_moving_from(drain.node.id) or bool(workload.unplaced)
        if is_room_known and is_tried and workload.has_no_room:
            stay[workload.name] = _NO_ROOM
        elif failure:
            stay[workload.name] = failure
            trouble = trouble or f"{workload.name} cannot move: {failure}"
    return replace(hold, stay=stay, trouble=trouble)


def _failure(drain: Drain, workload: Workload) -> str:
    """Return why a service gets no successors that run; "" as long as it may."""
    assert drain.request is not None
    if workload.is_being_deployed and (workload.is_paused or not drain.is_in_time):
        return "its deployment has not ended"
    if workload.is_moving_from(drain.node.id) and workload.is_paused:
        return f"its new task fails ({workload.last_error})"
    if not drain.is_in_time:
        return f"its new task does not run after {span(drain.request.within_s)}"
    return ""


def answer(drain: Drain) -> Answer | None:
    """Return how far a drain has come; None before it has begun."""
    hold, node = drain.hold, drain.node
    if hold is None:
        return None
    if drain.is_stopped:
        is_over = not drain.is_constrained and node.availability == hold.had
        return Answer(hold.id, "stopped" if is_over else "moving", hold.trouble)
    if drain.to_move or drain.is_constrained:
        awaited = drain.to_move or [each for each in drain.workloads if each.is_busy]
        names = _some([workload.name for workload in awaited])
        return Answer(hold.id, "moving", f"waiting for the new tasks of {names}")
    ending = [each.name for each in drain.workloads if _is_ending_on(each, node)]
    if ending and node.state == swarm_nodes.READY:
        return Answer(hold.id, "moving", f"waiting for the old tasks of {_some(ending)} to end")
    sentences = [f"{node.name} is {'drained' if node.availability == 'drain' else 'paused'}"]
    for name, reason in list(hold.stay.items())[:_MOST_NAMES]:
        sentences.append(f"{name} has no successor: {reason}")
    return Answer(hold.id, "done", "; ".join(sentences))


def _is_ending_on(workload: Workload, node: SwarmNode) -> bool:
    for task in workload.tasks:
        is_to_end = node.availability == "drain" or not task.is_wanted
        if task.node_id == node.id and task.state == "running" and is_to_end:
            return True
    return False


def _some(names: Sequence[str]) -> str:
    more = len(names) - _MOST_NAMES
    return ", ".join(names[:_MOST_NAMES]) + (f" and {more} more" if more > 0 else "")

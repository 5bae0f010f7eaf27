"""The step `drain`: one server moves tasks off the nodes that are to be without.

A node asks for it (`records.Request`), or has its turn to be updated. `nodes.py` says what happens
to the node, and `services.py` what happens to a service. `balance.py` spreads tasks at other times.
All that is under way stands in the node's labels and in Consul, so another server can go on.

Each node takes back what it asked for when it went down, once it is up again.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from nodeagent import paths
from nodeagent.converge.changes import Change, RemoveFile
from nodeagent.converge.cluster_changes import DeleteKeys, UpdateRecord
from nodeagent.converge.plan import Plan, Step, change, done
from nodeagent.features.drain import (
    legacy_move_label,
    legacy_moves,
    node_drain,
    rebalance,
    service_selection,
    workloads,
)
from nodeagent.features.drain.move_records import MoveRecord
from nodeagent.features.drain.workloads import Workload
from nodeagent.machine.model import ABSENT, Entry, SwarmNode
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm_services import SwarmService
from nodeagent.spec.spec import NodeSpec
from nodeagent.steps.records import drain_records
from nodeagent.steps.records.drain_records import HOLD_LABEL, Answer, Hold, Request
from nodeagent.steps.records.kv_keys import Keys
from nodeagent.steps.records.update_records import Turn
from nodeagent.steps.swarm import manage_members, swarm_nodes
from nodeagent.steps.swarm.members_state import MembersState, is_disposable, node_names

IDLE = "nothing is moved from here"


@dataclass(frozen=True)
class DrainState:
    """What this node has asked for; and on the one server, the Swarm."""

    node: str
    is_up_again: bool  # since it went down and asked for a drain
    own_request: Entry = ABSENT
    cluster: MembersState | None = None
    workloads: Sequence[Workload] = ()
    has_tasks: bool = False  # they are listed only where there may be something to do
    attached_nodes: frozenset[str] = frozenset()  # ids; listed only while a node is being drained
    now: float = 0.0  # in s since 1970
    boot_id: str = ""


def observe(spec: NodeSpec, host: Host) -> DrainState:
    node = host.network.hostname()
    boot_of_request = host.files.read(paths.DRAINED_AT_SHUTDOWN)
    boot_id = host.files.read(paths.BOOT_ID) or ""
    state = DrainState(node, is_up_again=boot_of_request not in (None, boot_id))
    if state.is_up_again:
        key = Keys(spec.key_prefix).drain(node)
        state = replace(state, own_request=host.consul.get(key).get(key, ABSENT))
    cluster = manage_members.observe_as_able(spec, host)
    if cluster is None:
        return state
    keys, now = Keys(spec.key_prefix), host.clock.now()
    listed = host.engine.swarm_services()
    is_held = any(HOLD_LABEL in entry.labels for entry in cluster.swarm)
    has_work = spec.balance or is_held or bool(_requests(spec, cluster))
    has_tasks = has_work or any(_may_need_update(keys, cluster, each, now) for each in listed)
    tasks = host.engine.swarm_service_tasks() if has_tasks else ()
    return replace(
        state,
        cluster=cluster,
        workloads=workloads.collect(listed, tasks, keys, cluster.entries),
        has_tasks=has_tasks,
        attached_nodes=host.engine.swarm_attached_nodes() if is_held else frozenset(),
        now=now,
        boot_id=boot_id,
    )


def _may_need_update(keys: Keys, cluster: MembersState, service: SwarmService, now: float) -> bool:
    """Whether a move of this release or of 0.2.0 may have left something to do."""
    if keys.no_earlier_moves not in cluster.entries:
        return True
    if legacy_move_label.has_label(service.spec) or legacy_move_label.has_label(service.previous):
        return True
    record = MoveRecord.parse(cluster.entry(keys.move_record(service.id)).value)
    if record is None:
        return False
    return service.update != "completed" or abs(now - record.since) < drain_records.LONGEST_MOVE_S


def diff(spec: NodeSpec, state: DrainState) -> Plan:
    keys = Keys(spec.key_prefix)
    if state.is_up_again:
        return change(*_take_back(keys, state))
    cluster = state.cluster
    if cluster is None:
        return done(IDLE)
    drains = _drains(spec, state, cluster)
    updates: list[Change] = []
    updated = []
    for workload in state.workloads if state.has_tasks else ():
        if changes := service_selection.plan(keys, workload, drains, state.now):
            updates += changes
            updated.append(workload)
    # Services come last, so that one whose update fails keeps no node from its answer.
    changes = node_drain.plan(drains, updated) or list(_answer(spec, cluster, drains, updated))
    changes = changes or updates or list(_update_records(keys, state, cluster, drains))
    if changes:
        return change(*changes)
    return _plan_without_changes(spec, state, cluster, drains)


def _plan_without_changes(
    spec: NodeSpec, state: DrainState, cluster: MembersState, drains: Sequence[node_drain.Drain]
) -> Plan:
    """Say what is waited for; if nothing is, tasks may be spread."""
    keys = Keys(spec.key_prefix)
    answers = [answer for drain in drains if (answer := node_drain.answer(drain, ()))]
    moving = [answer.message for answer in answers if answer.state == "moving"]
    is_moving = any(
        service_selection.is_moving(workload, state.now) for workload in state.workloads
    )
    if moving or is_moving or any(drain.request is None for drain in drains):
        return done("; ".join(moving) or "a move of tasks ends", is_pending=True)
    is_updating = bool(Turn.parse(cluster.entry(keys.update_turn).value).node)
    if spec.balance and not is_updating:
        entry = cluster.entry(keys.balance)
        return rebalance.Balance(
            keys, entry, cluster.swarm, state.workloads, state.boot_id, state.now
        ).plan()
    sentences = [answer.message for answer in answers]
    for workload in state.workloads:
        if workload.refusal:
            sentences.append(f"the Swarm refuses to update {workload.name}: {workload.refusal}")
    return done("; ".join(sentences) or IDLE)


def _update_records(
    keys: Keys, state: DrainState, cluster: MembersState, drains: Sequence[node_drain.Drain]
) -> Iterator[Change]:
    yield from service_selection.delete_outdated_records(
        keys, cluster.entries, state.workloads, drains
    )
    if not (state.has_tasks and state.workloads):
        return
    key = keys.no_earlier_moves
    has_moved_tasks = any(map(legacy_moves.moved_tasks, state.workloads))
    if has_moved_tasks and key in cluster.entries:
        yield DeleteKeys((key,), "note that release 0.2.0 has moved tasks")
    if not has_moved_tasks and key not in cluster.entries:
        yield UpdateRecord(key, "yes", 0, "note that all tasks follow their services' ports")


def _take_back(keys: Keys, state: DrainState) -> Iterator[Change]:
    request = Request.parse(state.own_request.value)
    if request is not None and request.why in drain_records.GOING_DOWN:
        yield DeleteKeys((keys.drain(state.node),), "tell the servers that this node is up again")
    yield RemoveFile(paths.DRAINED_AT_SHUTDOWN)


def _requests(spec: NodeSpec, cluster: MembersState) -> dict[str, Request]:
    """Return what nodes are to be drained for, by their ids in the Swarm."""
    keys = Keys(spec.key_prefix)
    requests = {}
    turn = Turn.parse(cluster.entry(keys.update_turn).value)
    if turn.availability and turn.phase in ("drain", "update"):
        request = Request(str(turn.number), drain_records.UPDATE)
        if entry := _entry_for(cluster, turn.node, request):
            requests[entry.id] = request
    for node in node_names(spec, cluster):
        asked = Request.parse(cluster.entry(keys.drain(node)).value)
        answer = Answer.parse(cluster.entry(keys.drained(node)).value)
        if asked is None or (answer and (answer.id, answer.state) == (asked.id, "stopped")):
            continue
        if entry := _entry_for(cluster, node, asked):
            requests[entry.id] = asked
    return requests


def _entry_for(cluster: MembersState, node: str, request: Request) -> SwarmNode | None:
    """Return the entry in the Swarm that a request is about; None for one of an earlier machine."""
    machines = [each.node_id for each in cluster.members if each.alive and each.name == node]
    if machines and request.machine not in ("", *machines):
        return None
    registration = cluster.registered.get(node)
    if registration is not None:
        return swarm_nodes.by_id(cluster.in_swarm(node), swarm_nodes.registered_id(registration))
    for entry in cluster.in_swarm(node):  # a Consul that ends takes its registrations along
        hold = Hold.of(entry)
        if hold is not None and hold.id == request.id:
            return entry
    return None


def _drains(spec: NodeSpec, state: DrainState, cluster: MembersState) -> list[node_drain.Drain]:
    requests = _requests(spec, cluster)
    drains = []
    for entry in cluster.swarm:
        request = requests.get(entry.id)
        if request is not None or HOLD_LABEL in entry.labels:
            is_attached = entry.id in state.attached_nodes
            drains.append(
                node_drain.Drain(
                    entry, request, cluster.swarm, state.workloads, state.now, is_attached
                )
            )
    return drains


def _answer(
    spec: NodeSpec,
    cluster: MembersState,
    drains: Sequence[node_drain.Drain],
    updated: Sequence[Workload],
) -> Iterator[Change]:
    """Tell each node how far its request has come, and remove those that are over."""
    keys = Keys(spec.key_prefix)
    for node in node_names(spec, cluster):
        request = Request.parse(cluster.entry(keys.drain(node)).value)
        told = cluster.entry(keys.drained(node))
        own_drains = [drain for drain in drains if drain.node.name == node]
        if request is None:
            is_held = any(drain.request is None for drain in own_drains)
            if keys.drained(node) in cluster.entries and not is_held:
                yield DeleteKeys((keys.drained(node),), f"tell {node} that its drain is over")
            continue
        is_going_down = request.why in drain_records.GOING_DOWN and not is_disposable(
            spec, cluster, node
        )
        if is_going_down and cluster.is_gone(node):  # it need not ask for its tasks when it is back
            yield DeleteKeys((keys.drain(node),), f"{node} has gone down")
            continue
        for drain in own_drains:
            answer = node_drain.answer(drain, updated) if drain.request == request else None
            if answer is not None and answer.dump() != told.value:
                yield _tell(keys.drained(node), told, answer, node)


def _tell(key: str, told: Entry, answer: Answer, node: str) -> Change:
    return UpdateRecord(key, answer.dump(), told.index, f"tell {node}: {answer.message}")


STEP = Step("drain", requires=("services",), observe=observe, diff=diff, is_vital=False)

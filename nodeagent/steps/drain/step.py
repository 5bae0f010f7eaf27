"""The step `drain`: one server moves tasks off the nodes that are to be without.

A node asks for it (`records.Request`), has its turn to be updated, or has more than its share
(`balance.py`). `nodes.py` says what happens to the node, `moves.py` and `marks.py` what happens to
a service. All that is under way stands in labels in the Swarm, so another server can go on.

Each node takes back what it asked for when it went down, once it is up again.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from nodeagent import paths
from nodeagent.converge.changes import Change, RemoveFile
from nodeagent.converge.cluster_changes import DeleteKeys, UpdateRecord
from nodeagent.converge.plan import Plan, Step, change, done
from nodeagent.machine.model import ABSENT, Entry, SwarmNode
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm_services import MOVE_LABEL
from nodeagent.spec.spec import Spec
from nodeagent.steps import members, swarm_nodes
from nodeagent.steps.drain import balance, moves, nodes, records
from nodeagent.steps.drain.moves import Workload
from nodeagent.steps.drain.records import HOLD_LABEL, Answer, Hold, Request
from nodeagent.steps.kv_keys import Keys
from nodeagent.steps.members_state import MembersState, is_disposable, node_names
from nodeagent.steps.updates.records import Turn

IDLE = "nothing is moved from here"


@dataclass(frozen=True)
class DrainState:
    """What this node has asked for; and on the one server, the Swarm."""

    node: str
    is_up_again: bool  # since it went down and asked for a drain
    own_request: Entry = ABSENT
    cluster: MembersState | None = None
    workloads: Sequence[Workload] = ()  # only where there is something to do
    now: float = 0.0  # in s since 1970
    boot_id: str = ""


def observe(spec: Spec, host: Host) -> DrainState:
    node = host.network.hostname()
    boot_of_request = host.files.read(paths.WENT_DOWN)
    boot_id = host.files.read(paths.BOOT_ID) or ""
    state = DrainState(node, is_up_again=boot_of_request not in (None, boot_id))
    if state.is_up_again:
        key = Keys(spec.key_prefix).drain(node)
        state = replace(state, own_request=host.consul.get(key).get(key, ABSENT))
    cluster = members.observe_as_able(spec, host)
    if cluster is None:
        return state
    state = replace(state, cluster=cluster, now=host.clock.now(), boot_id=boot_id)
    is_held = any(HOLD_LABEL in entry.labels for entry in cluster.swarm)
    has_work = spec.balance or is_held or _requests(spec, cluster)
    if has_work or host.engine.swarm_services(MOVE_LABEL):
        services = host.engine.swarm_services()
        tasks = host.engine.swarm_service_tasks()
        state = replace(state, workloads=moves.workloads(services, tasks))
    return state


def diff(spec: Spec, state: DrainState) -> Plan:
    keys = Keys(spec.key_prefix)
    if state.is_up_again:
        return change(*_take_back(keys, state))
    cluster = state.cluster
    if cluster is None:
        return done(IDLE)
    drains = _drains(spec, state, cluster)
    changes = nodes.plan(drains, cluster.swarm, state.workloads, state.now)
    changes = changes or list(_answer(spec, cluster, drains))
    if changes:
        return change(*changes)
    answers = [answer for answer in map(nodes.answer, drains) if answer is not None]
    moving = [answer.sentence for answer in answers if answer.state == "moving"]
    if moving or any(workload.is_busy for workload in state.workloads):
        return done("; ".join(moving) or "a move of tasks ends", is_pending=True)
    is_updating = bool(Turn.parse(cluster.entry(keys.update_turn).value).node)
    if spec.balance and not is_updating:
        entry = cluster.entry(keys.balance)
        return balance.Balance(
            keys.balance, entry, cluster.swarm, state.workloads, state.boot_id, state.now
        ).plan()
    return done("; ".join(answer.sentence for answer in answers) or IDLE)


def _take_back(keys: Keys, state: DrainState) -> Iterator[Change]:
    request = Request.parse(state.own_request.value)
    if request is not None and request.why in records.GOING_DOWN:
        yield DeleteKeys((keys.drain(state.node),), "tell the servers that this node is up again")
    yield RemoveFile(paths.WENT_DOWN)


def _requests(spec: Spec, cluster: MembersState) -> dict[str, Request]:
    """Return what nodes are to be drained for, by their ids in the Swarm."""
    keys = Keys(spec.key_prefix)
    requests = {}
    turn = Turn.parse(cluster.entry(keys.update_turn).value)
    if turn.availability and turn.phase in ("drain", "update"):
        request = Request(str(turn.number), records.UPDATE)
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


def _drains(spec: Spec, state: DrainState, cluster: MembersState) -> list[nodes.Drain]:
    requests = _requests(spec, cluster)
    drains = []
    for entry in cluster.swarm:
        request = requests.get(entry.id)
        if request is None and spec.balance:
            request = balance.request_of(entry, state.workloads)
        if request is not None or HOLD_LABEL in entry.labels:
            drains.append(nodes.Drain(entry, request, state.workloads, state.now))
    return drains


def _answer(spec: Spec, cluster: MembersState, drains: Sequence[nodes.Drain]) -> Iterator[Change]:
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
        is_going_down = request.why in records.GOING_DOWN and not is_disposable(spec, cluster, node)
        if is_going_down and cluster.is_gone(node):  # it need not ask for its tasks when it is back
            yield DeleteKeys((keys.drain(node),), f"{node} has gone down")
            continue
        for drain in own_drains:
            answer = nodes.answer(drain) if drain.request == request else None
            if answer is not None and answer.dump() != told.value:
                yield _tell(keys.drained(node), told, answer, node)


def _tell(key: str, told: Entry, answer: Answer, node: str) -> Change:
    return UpdateRecord(key, answer.dump(), told.index, f"tell {node}: {answer.sentence}")


STEP = Step("drain", requires=("services",), observe=observe, diff=diff, is_vital=False)

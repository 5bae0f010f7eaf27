"""The step `drain`: one server moves tasks off the nodes that are to be drained.

A node requests that (`DrainRequest`), or has the update slot. `pause_then_drain.py` decides what
happens to the node, and `schedule_service_updates.py` what happens to a service. `rebalance.py`
spreads tasks at other times. All progress is kept in the node's labels and in Consul, so another
server can continue.

`agent/steps/disruption/` may object to a drain, and `publish_local_data.py` publishes what it
needs.

A node that requested a drain at its shutdown cancels the request once it has booted again.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from dataclasses import field, replace

from nodeagent.agent.converge.changes import Change, RemoveFile
from nodeagent.agent.converge.consul_changes import DeleteKeys, UpdateRecord
from nodeagent.agent.converge.plan import Plan, Step, change, done
from nodeagent.agent.features.drain import (
    pause_then_drain,
    publish_local_data,
    rebalance,
    schedule_service_updates,
    service_with_tasks,
    which_tasks_move,
)
from nodeagent.agent.features.drain.move_record import MoveRecord
from nodeagent.agent.features.drain.service_with_tasks import Workload
from nodeagent.agent.features.earlier_releases import legacy_move_label, legacy_moves
from nodeagent.agent.steps.disruption.observe_quorums_and_data import (
    own_shared_storage,
    swarm_local_data,
)
from nodeagent.agent.steps.members import choose_acting_server
from nodeagent.agent.steps.members.members_state import MembersState, is_disposable, node_names
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import ABSENT, Entries, Entry
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared import swarm_nodes
from nodeagent.shared.disruption import LocalData, SharedStorage
from nodeagent.shared.records import drain_records
from nodeagent.shared.records.drain_records import CORDON_LABEL, Cordon, DrainRequest, DrainStatus
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.update_records import UpdateSlot
from nodeagent.spec.spec import NodeSpec

IDLE_SUMMARY = "nothing is moved from here"


@frozen_dataclass
class DrainState:
    """This node's own request, and on the server that handles drains, the whole Swarm."""

    node: str
    has_rebooted: bool  # it requested a drain at its shutdown, and has booted since
    own_entries: Entries = field(default_factory=dict)  # this node's keys in Consul
    shared_storage: SharedStorage | None = None  # None: it is not known
    cluster: MembersState | None = None
    workloads: Sequence[Workload] = ()
    local_data: Sequence[LocalData] = ()
    are_tasks_listed: bool = False  # tasks are listed only if there may be something to do
    attached_nodes: frozenset[str] = frozenset()  # ids; listed only while a node is being drained
    now: float = 0.0  # in s since 1970
    boot_id: str = ""

    def own_value(self, key: str) -> str:
        return self.own_entries.get(key, ABSENT).value


def observe(spec: NodeSpec, host: Host) -> DrainState:
    node = host.network.hostname()
    boot_of_request = host.files.read(paths.DRAINED_AT_SHUTDOWN)
    boot_id = host.files.read(paths.BOOT_ID) or ""
    state = DrainState(node, has_rebooted=boot_of_request not in (None, boot_id))
    keys, now = KvKeys(spec.key_prefix), host.clock.now()
    state = replace(state, own_entries=host.consul.get(keys.node_prefix(node)))
    with contextlib.suppress(HostError):  # a volume plugin that hangs must not stop the drains
        state = replace(state, shared_storage=own_shared_storage(host))
    cluster = choose_acting_server.observe_on_drain_server(spec, host)
    if cluster is None:
        return state
    services = host.engine.swarm_services()
    is_cordoned = any(CORDON_LABEL in entry.labels for entry in cluster.swarm)
    has_work = spec.balance or is_cordoned or bool(_requests_by_swarm_id(spec, cluster))
    are_tasks_listed = has_work or any(
        _may_need_update(keys, cluster, each, now) for each in services
    )
    tasks = host.engine.swarm_service_tasks() if are_tasks_listed else ()
    return replace(
        state,
        cluster=cluster,
        workloads=service_with_tasks.collect(services, tasks, keys, cluster.entries),
        local_data=swarm_local_data(spec, host, cluster.swarm, services),
        are_tasks_listed=are_tasks_listed,
        attached_nodes=host.engine.swarm_attached_nodes() if is_cordoned else frozenset(),
        now=now,
        boot_id=boot_id,
    )


def _may_need_update(
    keys: KvKeys, cluster: MembersState, service: SwarmService, now: float
) -> bool:
    """Whether a move of this release or of 0.2.0 may have left something to do."""
    if keys.no_legacy_moves not in cluster.entries:
        return True
    if legacy_move_label.has_label(service.spec) or legacy_move_label.has_label(service.previous):
        return True
    record = MoveRecord.parse(cluster.entry(keys.move_record(service.id)).value)
    if record is None:
        return False
    return (
        service.update_state != "completed"
        or abs(now - record.since) < drain_records.MAX_MOVE_TIMEOUT_S
    )


def diff(spec: NodeSpec, state: DrainState) -> Plan:
    keys = KvKeys(spec.key_prefix)
    if state.has_rebooted:
        return change(*_cancel_shutdown_request(keys, state))
    if records := list(_publish_storage(keys, state)):
        return change(*records)
    plan = done(IDLE_SUMMARY) if state.cluster is None else _plan_drains(spec, state, state.cluster)
    return replace(plan, notice=_own_drain_notice(keys, state))


def _publish_storage(keys: KvKeys, state: DrainState) -> Iterator[Change]:
    if state.shared_storage is not None:
        yield from publish_local_data.publish_shared_storage(
            keys, state.own_entries, state.node, state.shared_storage
        )
    if state.cluster is not None:
        yield from publish_local_data.publish_local_data(
            keys, state.cluster.entries, state.local_data
        )


def _own_drain_notice(keys: KvKeys, state: DrainState) -> str:
    """Say that this node is drained, if it stays so until somebody ends that."""
    request = DrainRequest.parse(state.own_value(keys.drain_request(state.node)))
    status = DrainStatus.parse(state.own_value(keys.drain_status(state.node)))
    if request is None or request.reason in drain_records.SHUTDOWN_REASONS:
        return ""
    is_drained = status is not None and status.id == request.id and status.state != "stopped"
    return "it is drained, until: nodeagent drain --back" if is_drained else ""


def _plan_drains(spec: NodeSpec, state: DrainState, cluster: MembersState) -> Plan:
    """Advance all drains, on the server that handles them."""
    keys = KvKeys(spec.key_prefix)
    drains = _collect_drains(spec, state, cluster)
    updates: list[Change] = []
    updated = []
    for workload in state.workloads if state.are_tasks_listed else ():
        if changes := schedule_service_updates.plan(keys, workload, drains, state.now):
            updates += changes
            updated.append(workload)
    # Services come last, so that one whose update fails does not delay any node's status.
    changes = (
        pause_then_drain.plan(drains, updated)
        or list(_report_progress(spec, cluster, drains, updated))
        or updates
        or list(_update_records(keys, state, cluster, drains))
    )
    if changes:
        return change(*changes)
    return _plan_without_changes(spec, state, cluster, drains)


def _plan_without_changes(
    spec: NodeSpec,
    state: DrainState,
    cluster: MembersState,
    drains: Sequence[which_tasks_move.Drain],
) -> Plan:
    """Report what the drains wait for; if there is nothing, tasks may be rebalanced."""
    keys = KvKeys(spec.key_prefix)
    statuses = [status for drain in drains if (status := pause_then_drain.drain_status(drain, ()))]
    moving = [status.message for status in statuses if status.state == "moving"]
    is_moving = any(
        schedule_service_updates.is_moving(workload, state.now) for workload in state.workloads
    )
    if moving or is_moving or any(drain.request is None for drain in drains):
        return done("; ".join(moving) or "a move of tasks ends", is_pending=True)
    is_updating = bool(UpdateSlot.parse(cluster.entry(keys.update_slot).value).node)
    if spec.balance and not is_updating:
        entry = cluster.entry(keys.balance)
        return rebalance.Rebalancer(
            keys, entry, cluster.swarm, state.workloads, state.local_data, state.boot_id, state.now
        ).plan()
    messages = [status.message for status in statuses]
    for workload in state.workloads:
        if workload.refusal:
            messages.append(f"the Swarm refuses to update {workload.name}: {workload.refusal}")
    return done("; ".join(messages) or IDLE_SUMMARY)


def _update_records(
    keys: KvKeys, state: DrainState, cluster: MembersState, drains: Sequence[which_tasks_move.Drain]
) -> Iterator[Change]:
    """Delete outdated move records, and record whether tasks moved by release 0.2.0 remain."""
    yield from schedule_service_updates.delete_outdated_records(
        keys, cluster.entries, state.workloads, drains
    )
    if not (state.are_tasks_listed and state.workloads):
        return
    key = keys.no_legacy_moves
    has_moved_tasks = any(map(legacy_moves.moved_tasks, state.workloads))
    if has_moved_tasks and key in cluster.entries:
        yield DeleteKeys((key,), "record that release 0.2.0 has moved tasks")
    if not has_moved_tasks and key not in cluster.entries:
        yield UpdateRecord(key, "yes", 0, "record that all tasks follow their services' ports")


def _cancel_shutdown_request(keys: KvKeys, state: DrainState) -> Iterator[Change]:
    """Delete the request that this node made at its shutdown, and its marker file."""
    request = DrainRequest.parse(state.own_value(keys.drain_request(state.node)))
    if request is not None and request.reason in drain_records.SHUTDOWN_REASONS:
        reason = "report to the servers that this node is up again"
        yield DeleteKeys((keys.drain_request(state.node),), reason)
    yield RemoveFile(paths.DRAINED_AT_SHUTDOWN)


def _requests_by_swarm_id(spec: NodeSpec, cluster: MembersState) -> dict[str, DrainRequest]:
    """Return the drain requests that are in force, by the nodes' ids in the Swarm."""
    keys = KvKeys(spec.key_prefix)
    requests = {}
    slot = UpdateSlot.parse(cluster.entry(keys.update_slot).value)
    if slot.availability and slot.phase in ("drain", "update"):
        request = DrainRequest(str(slot.number), drain_records.UPDATE, is_forced=slot.is_forced)
        if entry := _swarm_entry_for_request(cluster, slot.node, request):
            requests[entry.id] = request
    for node in node_names(spec, cluster):
        requested = DrainRequest.parse(cluster.entry(keys.drain_request(node)).value)
        status = DrainStatus.parse(cluster.entry(keys.drain_status(node)).value)
        if requested is None or (status and (status.id, status.state) == (requested.id, "stopped")):
            continue
        if entry := _swarm_entry_for_request(cluster, node, requested):
            requests[entry.id] = requested
    return requests


def _swarm_entry_for_request(
    cluster: MembersState, node: str, request: DrainRequest
) -> SwarmNode | None:
    """Return the entry in the Swarm that a request is about; None for one of an earlier machine."""
    machine_ids = [each.node_id for each in cluster.members if each.alive and each.name == node]
    if machine_ids and request.machine_id not in ("", *machine_ids):
        return None
    registration = cluster.registered.get(node)
    if registration is not None:
        return swarm_nodes.by_id(
            cluster.swarm_entries(node), swarm_nodes.registered_id(registration)
        )
    for entry in cluster.swarm_entries(node):  # a Consul that stops loses its registrations
        cordon = Cordon.from_node(entry)
        if cordon is not None and cordon.id == request.id:
            return entry
    return None


def _collect_drains(
    spec: NodeSpec, state: DrainState, cluster: MembersState
) -> list[which_tasks_move.Drain]:
    """Return a `Drain` for each node that has a request or a cordon."""
    requests = _requests_by_swarm_id(spec, cluster)
    drains = []
    for entry in cluster.swarm:
        request = requests.get(entry.id)
        if request is not None or CORDON_LABEL in entry.labels:
            is_attached = entry.id in state.attached_nodes
            local_data = [each for each in state.local_data if each.node == entry.name]
            drains.append(
                which_tasks_move.Drain(
                    entry,
                    request,
                    cluster.swarm,
                    state.workloads,
                    state.now,
                    is_attached,
                    local_data,
                )
            )
    return drains


def _report_progress(
    spec: NodeSpec,
    cluster: MembersState,
    drains: Sequence[which_tasks_move.Drain],
    updated: Sequence[Workload],
) -> Iterator[Change]:
    """Report the progress of each node's request, and delete the requests that have ended."""
    keys = KvKeys(spec.key_prefix)
    for node in node_names(spec, cluster):
        request = DrainRequest.parse(cluster.entry(keys.drain_request(node)).value)
        stored = cluster.entry(keys.drain_status(node))
        own_drains = [drain for drain in drains if drain.node.name == node]
        if request is None:
            is_cordoned = any(drain.request is None for drain in own_drains)
            if keys.drain_status(node) in cluster.entries and not is_cordoned:
                yield DeleteKeys(
                    (keys.drain_status(node),), f"report to {node} that its drain is over"
                )
            continue
        is_shutdown = request.reason in drain_records.SHUTDOWN_REASONS
        if is_shutdown and not is_disposable(spec, cluster, node) and cluster.is_gone(node):
            # So the node gets tasks as soon as it is back, without having to cancel its request.
            yield DeleteKeys((keys.drain_request(node),), f"{node} has gone down")
            continue
        for drain in own_drains:
            status = (
                pause_then_drain.drain_status(drain, updated) if drain.request == request else None
            )
            if status is not None and status.dump() != stored.value:
                yield _write_status(keys.drain_status(node), stored, status, node)


def _write_status(key: str, stored: Entry, status: DrainStatus, node: str) -> Change:
    return UpdateRecord(key, status.dump(), stored.index, f"report to {node}: {status.message}")


STEP = Step("drain", requires=("services",), observe=observe, diff=diff, is_vital=False)

"""Coordinates a rolling update: gives the update slot to one node at a time, managers last.

This runs in the step `updates` of the acting server (agent/steps/acting_server.py). Every decision
follows from the state in Consul and in the Swarm, so another server can take over at any point.

No node gets the slot while another node is down, so an update never takes a second node out of
service. A node whose services could lose their data is skipped, and reports that in its status.
A node that a move, a restore or a job is using is skipped until that has ended.

A slot goes through these phases:

- `drain`: the step `drain` moves the node's tasks away, unless the updates stop no container.
- `update`: the node updates itself, and reports when it has finished.
- `return`: the node's availability is restored, and the services that were up come up again.
- `failed`: no other node gets the slot until updates are requested again. A node that is ready and
  has nothing due may still be broken: apt counts a package that it could not configure as up to
  date.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator, Mapping
from dataclasses import field, replace

from nodeagent.agent.converge.changes import Change
from nodeagent.agent.converge.cluster_changes import UpdateRecord
from nodeagent.agent.features.updates.due import choose_release
from nodeagent.agent.features.updates.window import is_window_open
from nodeagent.agent.steps import acting_server, members, swarm_mode
from nodeagent.agent.steps.disruption import swarm_local_data
from nodeagent.core import json_records
from nodeagent.core.control_characters import one_line
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import Op, Service
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.shared import disruption, swarm_nodes
from nodeagent.shared.findings import join_first
from nodeagent.shared.jobs import running_jobs
from nodeagent.shared.maintenance_lock import MaintenanceLock
from nodeagent.shared.records.drain_records import UPDATE, Cordon, availability_without_cordon
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.update_records import (
    FORCED_SUFFIX,
    OLDEST_RELEASE,
    ServicesBeforeUpdate,
    UpdateReport,
    UpdateSlot,
    is_too_old,
)
from nodeagent.shared.service_state import ServiceState, states_of
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes.local_data import LocalData
from nodeagent.shared.volumes.locks import nodes_in_use
from nodeagent.spec.spec import NodeSpec

WINDOW_DELAY_S = 90  # for all nodes to notice the open window, so that workers go first
OVERDUE_S = 1200  # for a node to come back: enough for a slow disk, updates and two reboots
MAX_NAMES = 5  # of services in one message


@frozen_dataclass
class RollingUpdateState:
    """The cluster as the acting server sees it."""

    cluster: acting_server.MembersState
    now: float  # in s since 1970
    slot: UpdateSlot
    lock: MaintenanceLock  # the slot is part of this lock
    reports: Mapping[str, UpdateReport] = field(default_factory=dict)  # by node
    tasks: int = 0  # left on the node that has the slot
    missing_tasks: int = 0  # of all the Swarm's services
    services: Mapping[str, ServiceState] = field(default_factory=dict)  # by their ids
    in_use: Mapping[str, str] = field(default_factory=dict)  # `nodes_in_use` and `running_jobs`
    local_data: tuple[LocalData, ...] = ()  # only while a node holds the slot, or is due for it

    @property
    def slot_node_entry(self) -> SwarmNode | None:
        """The Swarm node that holds the slot; None in a classic Swarm."""
        return self.swarm_entry(self.slot.node)

    def swarm_entry(self, node: str) -> SwarmNode | None:
        """Return the Swarm node with the id that `node` has registered; None if there is none."""
        service = self.cluster.registered.get(node)
        if service is None:
            return None
        own_id = swarm_nodes.registered_id(service)
        return swarm_nodes.by_id(self.cluster.swarm_entries(node), own_id)


def observe_rolling_update(spec: NodeSpec, host: Host) -> RollingUpdateState | None:
    """Return the state of the rolling update; None on all nodes except the acting server."""
    if not spec.is_server:
        return None
    cluster = acting_server.observe_servers(host)
    if cluster.acting != cluster.node:
        return None
    return observe_cluster(spec, host, cluster)


def observe_cluster(
    spec: NodeSpec, host: Host, cluster: acting_server.MembersState
) -> RollingUpdateState:
    """Read the slot and the nodes' reports; `cluster` is what `observe_servers` returned."""
    is_classic = swarm_mode.decide(spec, host, host.engine.info()).is_classic
    cluster = acting_server.observe_nodes(spec, host, cluster, is_classic=is_classic)
    keys = KvKeys(spec.key_prefix)
    slot_entry = cluster.entry(keys.update_slot)
    reports = {}
    for node in _expected_nodes(spec, cluster):
        report = UpdateReport.parse(cluster.entry(keys.update_report(node)).value)
        if report is not None:
            reports[node] = report
    state = RollingUpdateState(
        cluster=cluster,
        now=host.clock.now(),
        slot=UpdateSlot.parse(slot_entry.value),
        lock=MaintenanceLock.among(keys, cluster.entries),
        reports=reports,
        in_use=nodes_in_use(keys, cluster.entries),
    )
    if is_classic or not (state.slot.node or _due_nodes(spec, state)):
        return state
    entry = state.slot_node_entry
    if state.slot.phase in ("", "drain", "return"):
        swarm = SwarmListing.read(host)
        returned_by = {entry.id: state.slot.returned_at} if entry else {}
        services = states_of(swarm, state.now, returned_by)
        stopping = {node for node, report in reports.items() if report.stops_containers}
        jobs = {node: str(job) for node, job in running_jobs(swarm).items() if node in stopping}
        state = replace(state, services=services, in_use={**jobs, **state.in_use})
    return replace(
        state,
        tasks=host.engine.swarm_active_task_count(entry.id) if entry else 0,
        missing_tasks=host.engine.swarm_missing_task_count(),
        local_data=swarm_local_data(spec, host, cluster.swarm),
    )


def plan_rolling_update(spec: NodeSpec, state: RollingUpdateState) -> list[Change]:
    """Return the changes that advance the current slot, or begin the next one."""
    newest_release = choose_release(spec, state.cluster, state.slot.release)
    if newest_release != state.slot.release:
        slot = replace(state.slot, release=newest_release)
        return [_write_slot(spec, state, slot, "publish the servers' newest release of nodeagent")]
    new_requesters = _nodes_with_new_request(state)
    if new_requesters:
        return [_accept_requests(spec, state, new_requesters)]
    if state.slot.node:
        return list(_advance_slot(spec, state))
    return list(_begin_next_slot(spec, state))


# -- Requests from `update --now`


def _nodes_with_new_request(state: RollingUpdateState) -> list[str]:
    """Return the nodes whose last request has not been accepted yet."""
    return [
        node
        for node, report in state.reports.items()
        if report.request not in ("", state.slot.requests.get(node))
    ]


def _accept_requests(
    spec: NodeSpec, state: RollingUpdateState, requesters: Collection[str]
) -> Change:
    """Record who has requested updates. After a server's request, all nodes check for them."""
    slot = state.slot
    is_for_all = any(node in state.cluster.voters for node in requesters)
    slot = replace(
        slot,
        requests={node: each.request for node, each in state.reports.items() if each.request},
        requesting_nodes=tuple(sorted({*slot.requesting_nodes, *requesters})),
        check_serial=slot.check_serial + is_for_all,
    )
    reason = f"accept the request for updates from {', '.join(requesters)}"
    return _write_slot(spec, state, slot, reason)


# -- Choosing the next node


def _begin_next_slot(spec: NodeSpec, state: RollingUpdateState) -> Iterator[Change]:
    """Give the slot to the next node, unless a node is down or has yet to check for updates."""
    if _is_check_outstanding(state):
        return
    due_nodes = _due_nodes(spec, state)
    if not due_nodes:
        if state.slot.requesting_nodes:
            slot = replace(state.slot, requesting_nodes=())
            yield _write_slot(spec, state, slot, "record that all requested updates are installed")
        return
    if awaited_before_next_slot(spec, state):
        return
    node = _next_node(spec, state)
    report = state.reports[node]
    entry = state.swarm_entry(node)
    slot = replace(
        state.slot,
        # Nodes recognise a new slot by its higher number, even if Consul has lost the last slot.
        number=max(state.slot.number + 1, int(state.now)),
        node=node,
        phase="drain",
        since=state.now,
        availability=availability_without_cordon(entry)
        if entry and report.stops_containers
        else "",
        missing_tasks=state.missing_tasks,
        problem="",
        is_forced=_is_forced(state, node),
    )
    keys = state.lock.keys
    up_ids = tuple(sorted(id_ for id_, each in state.services.items() if each.has_its_tasks))
    before = json_records.dump(ServicesBeforeUpdate(slot.number, up_ids))
    # A command that takes its lock after this transaction sees the slot, and waits.
    no_new_lock = state.cluster.entry(keys.data_lock_serial).unchanged(keys.data_lock_serial)
    ops = no_new_lock, Op("set", keys.services_before_update, before)
    yield _write_slot(spec, state, slot, f"give {node} the update slot", *ops)


def _next_node(spec: NodeSpec, state: RollingUpdateState) -> str:
    """Return the first due node that is not in use; else the first due node."""
    return min(_due_nodes(spec, state), key=lambda node: node in state.in_use)


def _is_check_outstanding(state: RollingUpdateState) -> bool:
    """Whether a ready node has yet to run the check for updates that a server requested."""
    serials = [
        report.check_serial
        for node, report in state.reports.items()
        if node in state.cluster.passing
    ]
    return min(serials, default=state.slot.check_serial) < state.slot.check_serial


def _due_nodes(spec: NodeSpec, state: RollingUpdateState) -> list[str]:
    """Return the nodes that can be updated now: workers, then managers, the leader last."""
    due = []
    for node in sorted(state.reports, key=lambda node: update_order(state, node)):
        if state.reports[node].due and _may_update_now(spec, state, node):
            objection = _objection_to_update(spec, state, node)
            if objection is None or not objection.local_data:  # a missing server may come back
                due.append(node)
    return due


def update_order(state: RollingUpdateState, node: str) -> tuple[bool, bool, str]:
    """Return the key by which nodes are sorted for their updates."""
    entry = state.swarm_entry(node)
    is_leader = entry is not None and entry.is_leader
    return node in state.cluster.voters, is_leader, node


def _may_update_now(spec: NodeSpec, state: RollingUpdateState, node: str) -> bool:
    """Whether the node may be updated: the window is open, or an update was requested.

    With one or two servers, any update of a server loses the quorum, so they are updated only on
    request.
    """
    if _open_requests(state, node):
        return True
    voters = state.cluster.voters
    if node in voters and len(voters) < disruption.MIN_REDUNDANT_SERVERS:
        return False
    hours = spec.updates.window or "never"
    is_open = is_window_open(hours, state.now)
    was_open = is_window_open(hours, state.now - WINDOW_DELAY_S)
    return is_open and was_open and state.reports[node].is_window_open


def awaited_before_next_slot(spec: NodeSpec, state: RollingUpdateState) -> str:
    """Return what has to happen before any node can get the slot; "" if nothing."""
    cluster = state.cluster
    if old := too_old_nodes(cluster.registered):
        return f"{old[0]} to run nodeagent {OLDEST_RELEASE}"
    if away := awaited_nodes(spec, state):
        return f"{', '.join(away)} to be back"
    if state.lock.entry.session:
        return f"{state.lock.holders[0].node} to be in service again"
    first = _next_node(spec, state)
    if first in state.in_use:
        return state.in_use[first]
    if first not in cluster.passing:
        return f"{first} to be ready"
    objection = _objection_to_update(spec, state, first)
    return objection.message if objection else ""


def awaited_nodes(spec: NodeSpec, state: RollingUpdateState) -> list[str]:
    """Return the nodes that are away, and have to be back before the next update."""
    away = []
    for node in _expected_nodes(spec, state.cluster):
        entry = state.swarm_entry(node)
        is_in_swarm = entry is None or not swarm_nodes.is_missing(entry.state)
        if node not in state.cluster.alive or not is_in_swarm:
            away.append(node)
    return away


def _expected_nodes(spec: NodeSpec, cluster: acting_server.MembersState) -> list[str]:
    """Return all nodes but those that would have been removed, if it were not for their data."""
    keys, nodes = KvKeys(spec.key_prefix), acting_server.node_names(spec, cluster)
    return [node for node in nodes if not members.is_kept(keys, cluster.entries, node)]


def too_old_nodes(registered: Mapping[str, Service]) -> list[str]:
    """Return the nodes beside which no update may start, by their entries in the catalogue."""
    versions = {node: service.meta.get("version", "") for node, service in registered.items()}
    return sorted(node for node, version in versions.items() if is_too_old(version))


def describe_wait(spec: NodeSpec, state: RollingUpdateState) -> str:
    """Return a message if updates wait for services, a move, a restore or an upgrade; else ""."""
    slot = state.slot
    if slot.phase == "return" and (names := _awaited_services(state)):
        return one_line(
            f"{slot.node} is updated, and these services are not up: {join_first(names, MAX_NAMES)}"
        )
    if not slot.node and (old := too_old_nodes(state.cluster.registered)):
        return one_line(
            f"updates are waiting: first upgrade {join_first(old, MAX_NAMES)} to nodeagent "
            f"{OLDEST_RELEASE}, with that release's push --upgrade"
        )
    if slot.node or not _due_nodes(spec, state):
        return ""
    work = state.in_use.get(_next_node(spec, state))
    return f"updates are waiting, because {work}" if work else ""


# -- Phases of a slot


def _advance_slot(spec: NodeSpec, state: RollingUpdateState) -> Iterator[Change]:
    """Advance the current slot; yield nothing while it waits for the node or its tasks."""
    slot = state.slot
    report = state.reports.get(slot.node)
    if report is None:  # the node has left, or has turned updates off
        yield end_slot(spec, state)
    elif slot.phase == "drain":
        yield from _advance_drain_phase(spec, state)
    elif slot.phase == "update":
        yield from _advance_update_phase(spec, state, report)
    elif slot.phase == "return":
        yield from _advance_return_phase(spec, state)
    elif _open_requests(state, slot.node):
        yield end_slot(spec, state)


def _advance_drain_phase(spec: NodeSpec, state: RollingUpdateState) -> Iterator[Change]:
    """Begin the phase `update` once the node is drained; fail if it cannot be drained."""
    slot = state.slot
    # Either is new since the slot began. A move may be waiting for the slot, so it is given back.
    if slot.node in state.in_use or _objection_to_update(spec, state, slot.node):
        yield end_slot(spec, state)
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
    if state.lock.entry.session:
        return
    yield _write_slot(spec, state, replace(slot, phase="update"), f"have {slot.node} update itself")


def _advance_update_phase(
    spec: NodeSpec, state: RollingUpdateState, report: UpdateReport
) -> Iterator[Change]:
    """Begin the phase `return` once the node has finished its update; report if it is overdue."""
    slot = state.slot
    if report.finished_slot >= slot.number:
        if report.error:
            yield _fail_slot(spec, state, "its update has failed")
            return
        slot = replace(slot, phase="return", problem="", returned_at=state.now)
        yield _write_slot(spec, state, slot, f"record that the update of {slot.node} has ended")
        return
    yield from _report_if_overdue(spec, state, f"{slot.node} has not come back from its update")


def _fail_slot(spec: NodeSpec, state: RollingUpdateState, cause: str) -> Change:
    node = state.slot.node
    # Only a new request resumes the updates.
    slot = replace(state.slot, phase="failed", problem=f"{node}: {cause}", requesting_nodes=())
    return _write_slot(spec, state, slot, f"record that the update of {node} has failed")


def _advance_return_phase(spec: NodeSpec, state: RollingUpdateState) -> Iterator[Change]:
    """End the slot once the node and the services are up again."""
    if _is_back(state) and not _awaited_services(state):
        yield end_slot(spec, state)
        return
    problem = describe_wait(spec, state) or f"{state.slot.node} is updated, but is not ready"
    yield from _report_if_overdue(spec, state, problem)


def _awaited_services(state: RollingUpdateState) -> list[str]:
    """Return the names of the services that have to come up before the slot ends.

    These are the services that were up when it began. If more tasks are missing than at that time,
    the others count too: a service that lacked one task must not lose another with each node.
    """
    not_up = {id_: each for id_, each in state.services.items() if each.is_awaited}
    text = state.cluster.entry(state.lock.keys.services_before_update).value
    before = json_records.parse(ServicesBeforeUpdate, text)
    ids: Collection[str]
    if state.missing_tasks > state.slot.missing_tasks:
        ids = not_up.keys()
    elif before is not None and before.slot_number == state.slot.number:
        ids = before.service_ids
    else:  # the record is missing or damaged
        ids = [id_ for id_, each in not_up.items() if each.has_its_tasks]
    return sorted(each.name for id_, each in not_up.items() if id_ in ids)


def _is_back(state: RollingUpdateState) -> bool:
    """Whether the node is ready, by its own check and according to the Swarm."""
    entry = state.slot_node_entry
    cordon = Cordon.from_node(entry) if entry else None
    if cordon is not None and cordon.reason == UPDATE:
        return False
    is_ready_in_swarm = entry is None or entry.state == swarm_nodes.READY
    return is_ready_in_swarm and state.slot.node in state.cluster.passing


def _report_if_overdue(spec: NodeSpec, state: RollingUpdateState, problem: str) -> Iterator[Change]:
    """Record the problem in the slot, once, if the slot has lasted too long."""
    slot = state.slot
    if slot.problem or state.now - slot.since < OVERDUE_S:
        return
    began = time.strftime("%H:%M UTC", time.gmtime(slot.since))
    slot = replace(slot, problem=f"{problem} (since {began})")
    yield _write_slot(spec, state, slot, f"report to all nodes that {slot.node} is overdue")


def end_slot(spec: NodeSpec, state: RollingUpdateState) -> Change:
    slot = replace(state.slot, node="", phase="", availability="", problem="")
    forget = Op("delete", state.lock.keys.services_before_update)
    return _write_slot(spec, state, slot, f"end the update slot of {state.slot.node}", forget)


# -- Helpers


def _write_slot(
    spec: NodeSpec, state: RollingUpdateState, slot: UpdateSlot, reason: str, *ops: Op
) -> Change:
    """Return the change that writes the slot, in one transaction with `ops`."""
    key, lock = KvKeys(spec.key_prefix).update_slot, state.lock
    checks = lock.checks_for_slot if slot.node else ()
    return UpdateRecord(key, slot.dump(), lock.slot_entry.index, reason, (*checks, *ops))


def _open_requests(state: RollingUpdateState, node: str) -> list[str]:
    """Return the requests for this node's updates, made on the node or on a server."""
    slot = state.slot
    requesters = [each for each in slot.requesting_nodes if each in (node, *state.cluster.voters)]
    return [slot.requests.get(requester, "") for requester in requesters]


def _is_forced(state: RollingUpdateState, node: str) -> bool:
    return any(request.endswith(FORCED_SUFFIX) for request in _open_requests(state, node))


def disruption_of_update(*, stops_containers: bool) -> disruption.Disruption:
    """Return the worst disruption that a node's updates can cause."""
    return "reboot" if stops_containers else "restart-consul"


def _objection_to_update(
    spec: NodeSpec, state: RollingUpdateState, node: str
) -> disruption.Objection | None:
    """Return why this node must not be updated now; None if it may."""
    cluster = state.cluster
    view = disruption.ClusterView.of(
        voters=cluster.voters,
        alive=cluster.alive,
        nodes=cluster.swarm,
        local_data=state.local_data,
        servers=spec.servers,
    )
    kind = disruption_of_update(stops_containers=state.reports[node].stops_containers)
    return disruption.objection(view, node, kind, is_forced=_is_forced(state, node))

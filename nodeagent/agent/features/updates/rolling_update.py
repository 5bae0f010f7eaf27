"""The acting server gives the update slot to one node at a time, managers last.

The step `members` says which server acts. All that it does follows from what is in Consul and in
the Swarm, so another server can continue at any point. `phases_and_timeouts.py` does the rest.

No node gets the slot while any node is away, so at most one node is missing for an update. A node
whose services could lose their data is passed over, and says so in its own status.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import replace

from nodeagent.agent.converge.changes import Change
from nodeagent.agent.features.updates import schedule_and_window
from nodeagent.agent.features.updates.phases_and_timeouts import advance_slot
from nodeagent.agent.features.updates.rolling_update_state import (
    RollingUpdateState,
    is_forced,
    objection_to_update,
    open_requests,
    write_slot,
)
from nodeagent.agent.features.updates.schedule_and_window import WINDOW_DELAY_S
from nodeagent.agent.features.updates.which_updates_are_due import (
    choose_release,
)
from nodeagent.agent.steps.disruption.observe_quorums_and_data import swarm_local_data
from nodeagent.agent.steps.members import choose_acting_server
from nodeagent.agent.steps.members.members_state import MembersState, node_names
from nodeagent.agent.steps.swarm import native_or_classic
from nodeagent.machine.protocols import Host
from nodeagent.shared import disruption, swarm_nodes
from nodeagent.shared.records.drain_records import availability_without_cordon
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.update_records import UpdateReport, UpdateSlot
from nodeagent.spec.spec import NodeSpec


def observe(spec: NodeSpec, host: Host) -> RollingUpdateState | None:
    """Return None on all nodes but the acting server."""
    if not spec.is_server:
        return None
    cluster = choose_acting_server.observe_servers(host)
    if cluster.acting != cluster.node:
        return None
    return observe_cluster(spec, host, cluster)


def observe_cluster(spec: NodeSpec, host: Host, cluster: MembersState) -> RollingUpdateState:
    """Read the slot and the nodes' reports; `cluster` is what `observe_servers` returned."""
    is_classic = native_or_classic.decide(spec, host, host.engine.info()).is_classic
    cluster = choose_acting_server.observe_nodes(spec, host, cluster, is_classic=is_classic)
    keys = KvKeys(spec.key_prefix)
    slot_entry = cluster.entry(keys.update_slot)
    reports = {}
    for node in node_names(spec, cluster):
        report = UpdateReport.parse(cluster.entry(keys.update_report(node)).value)
        if report is not None:
            reports[node] = report
    state = RollingUpdateState(
        cluster=cluster,
        now=host.clock.now(),
        slot=UpdateSlot.parse(slot_entry.value),
        slot_index=slot_entry.index,
        reports=reports,
        restart_lock=cluster.entry(keys.restart_lock),
    )
    if is_classic or not (state.slot.node or _due_nodes(spec, state)):
        return state
    entry = state.slot_node_entry
    return replace(
        state,
        tasks=host.engine.swarm_active_task_count(entry.id) if entry else 0,
        missing_tasks=host.engine.swarm_missing_task_count(),
        local_data=swarm_local_data(spec, host, cluster.swarm),
    )


def plan(spec: NodeSpec, state: RollingUpdateState) -> list[Change]:
    """Return the changes that advance the current slot, or begin the next one."""
    newest_release = choose_release(spec, state.cluster, state.slot.release)
    if newest_release != state.slot.release:
        slot = replace(state.slot, release=newest_release)
        return [write_slot(spec, state, slot, "publish the servers' newest release of nodeagent")]
    new_requesters = _nodes_with_new_request(state)
    if new_requesters:
        return [_accept_requests(spec, state, new_requesters)]
    if state.slot.node:
        return list(advance_slot(spec, state))
    return list(_begin_next_slot(spec, state))


# -- requests from `nodeagent update --now`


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
    return write_slot(spec, state, slot, reason)


# -- the next slot


def _begin_next_slot(spec: NodeSpec, state: RollingUpdateState) -> Iterator[Change]:
    """Give the slot to the next node, unless a node is away or has yet to check for updates."""
    if _is_check_outstanding(state):
        return
    due_nodes = _due_nodes(spec, state)
    if not due_nodes:
        if state.slot.requesting_nodes:
            slot = replace(state.slot, requesting_nodes=())
            yield write_slot(spec, state, slot, "record that all requested updates are installed")
        return
    if awaited_before_next_slot(spec, state):
        return
    node = due_nodes[0]
    report = state.reports[node]
    entry = state.swarm_entry(node)
    slot = replace(
        state.slot,
        # Nodes recognise a new slot by a higher number, also if Consul has lost the last one.
        number=max(state.slot.number + 1, int(state.now)),
        node=node,
        phase="drain",
        since=state.now,
        availability=availability_without_cordon(entry)
        if entry and report.stops_containers
        else "",
        missing_tasks=state.missing_tasks,
        problem="",
        is_forced=is_forced(state, node),
    )
    yield write_slot(spec, state, slot, f"give {node} the update slot")


def _is_check_outstanding(state: RollingUpdateState) -> bool:
    """Whether a ready node has yet to check for updates since a server has requested that."""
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
            objection = objection_to_update(spec, state, node)
            if objection is None or not objection.local_data:  # a missing server may come back
                due.append(node)
    return due


def update_order(state: RollingUpdateState, node: str) -> tuple[bool, bool, str]:
    """Return the key by which nodes are sorted for their updates."""
    entry = state.swarm_entry(node)
    is_leader = entry is not None and entry.is_leader
    return node in state.cluster.voters, is_leader, node


def _may_update_now(spec: NodeSpec, state: RollingUpdateState, node: str) -> bool:
    """Whether the node may be updated: the window is open, or somebody has requested it.

    With one or two servers, any update loses the quorum, so they are updated only on request.
    """
    if open_requests(state, node):
        return True
    voters = state.cluster.voters
    if node in voters and len(voters) < disruption.MIN_REDUNDANT_SERVERS:
        return False
    hours = spec.updates.window or "never"
    is_open = schedule_and_window.is_open(hours, state.now)
    was_open = schedule_and_window.is_open(hours, state.now - WINDOW_DELAY_S)
    return is_open and was_open and state.reports[node].is_window_open


def awaited_before_next_slot(spec: NodeSpec, state: RollingUpdateState) -> str:
    """Return what has to happen before any node gets the slot; "" for nothing."""
    cluster = state.cluster
    away = []
    for node in node_names(spec, cluster):
        entry = state.swarm_entry(node)
        is_in_swarm = entry is None or not swarm_nodes.is_missing(entry.state)
        if node not in cluster.alive or not is_in_swarm:
            away.append(node)
    if away:
        return f"{', '.join(away)} to be back"
    if state.restart_lock.session:
        return "an Engine to be restarted"
    first = _due_nodes(spec, state)[0]
    if first not in cluster.passing:
        return f"{first} to be ready"
    objection = objection_to_update(spec, state, first)
    return objection.message if objection else ""

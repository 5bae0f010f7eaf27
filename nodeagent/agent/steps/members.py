"""The step `members`: one server removes, drains and promotes the cluster's other nodes.

`acting_server.py` chooses that server, and observes the nodes. There is no lock, because every
change here can be made twice without harm. The acting server

- removes old entries of running machines from the Swarm, and demotes dead managers that were
  replaced,
- drains nodes that leave,
- promotes workers that have become servers,
- removes nodes that left, or that were gone for the whole grace period, unless they have the only
  copy of a volume.

Every server, acting or not, restores the labels and availability of a node that joins the Swarm
again (`saved_labels.py`), makes nodes register again that the Swarm wrongly lists as down, and
reports workers whose tokens Consul has lost.

The problems that this step sees belong to other nodes, so after an error its own node stays ready,
and the step is retried. Root on a worker must not be able to have other nodes promoted, demoted or
removed: hostnames and registrations count only if `MembersState.is_at_node_address` confirms them.

The reasons are in `docs/decisions.md#dead-nodes`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Annotated

from nodeagent.agent.converge import dispatcher_heartbeat
from nodeagent.agent.converge.changes import Change, CutConnections
from nodeagent.agent.converge.cluster_changes import (
    ChangeSwarmNode,
    DeleteKeys,
    DeregisterFormerNode,
    PublishSwarm,
    RemoveFromConsul,
    RemoveSwarmNode,
    SetMinQuorum,
    UpdateRecord,
)
from nodeagent.agent.converge.markers import GracePeriod
from nodeagent.agent.converge.plan import Plan, Step, change, done, wait
from nodeagent.agent.steps import acls, mtu, saved_labels, swarm_mode
from nodeagent.agent.steps.acting_server import (
    MembersState,
    departures,
    is_disposable,
    node_names,
    observe_nodes,
    observe_servers,
)
from nodeagent.agent.steps.deferred import ADOPTED_META_KEY
from nodeagent.core import json_records, paths, port_numbers
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import HostError, Secret
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import format_duration, majority
from nodeagent.core.redaction import safe_line
from nodeagent.machine.model import ABSENT, Entries
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.shared import state_transfer, swarm_nodes
from nodeagent.shared.backups.restore_advice import directory_name
from nodeagent.shared.findings import join_first
from nodeagent.shared.records import swarm_records
from nodeagent.shared.records.drain_records import SHUTDOWN, TERMINATION_NOTICE, DrainRequest
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.recovery_records import LostServers, laptop_command
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes.locations import Locations
from nodeagent.shared.volumes.only_copies import only_copies
from nodeagent.spec.spec import NodeSpec
from nodeagent.spec.value_types import NODE_NAME_PATTERN

# How long the Swarm may list a node wrongly. A node that has just started is also briefly `down`.
WRONG_STATUS_GRACE_S = 60.0

# For a worker whose token Consul has lost. Its agent then requests a new token.
NEW_TOKEN_COMMAND = f"rm {paths.NODE_TOKEN}"
MAX_NAMES = 5  # in one message
MAX_VOLUME_NAMES = 2

# Absence records: see `_update_absence_records`.
WRITES_PER_GRACE_PERIOD = 100
MIN_INTERVAL_S = 10.0  # between two writes of a record, however short the grace period is
MAX_ADDED_S = 60.0  # the most that one update adds, or two intervals if that is longer
DISPOSABLE_GRACE_S = 120  # if the machine has not announced its shutdown; enough for a reboot
ENDS_SOON_S = 60.0  # this close to its end, a grace period is checked more often


@frozen_dataclass
class Absence:
    """How long a node had been gone when a server last recorded its absence."""

    gone_s: Annotated[json_records.Seconds, json_records.Key("for_s")]
    # By that server's clock, in s since 1970.
    recorded_at: Annotated[json_records.Seconds, json_records.Key("at_s")]
    is_kept: bool = False  # beyond its grace period, because it has the only copy of a volume

    def dump(self) -> str:
        # The time is rounded down: one in the future would look like a clock that was set back.
        return json_records.dump(Absence(round(self.gone_s), int(self.recorded_at), self.is_kept))


def is_kept(keys: KvKeys, entries: Entries, node: str) -> bool:
    """Whether a node stays a member only for its data. Nothing should wait for it to return."""
    absence = json_records.parse(Absence, entries.get(keys.absence(node), ABSENT).value)
    return absence is not None and absence.is_kept


def observe(spec: NodeSpec, host: Host) -> MembersState | None:
    """Return None on a worker. The acting server observes more than the other servers do."""
    if not spec.is_server:
        return None
    state = observe_servers(host)
    if not state.acting:
        return state
    engine = host.engine.info()
    is_classic = swarm_mode.decide(spec, host, engine).is_classic
    state = observe_nodes(spec, host, state, is_classic=is_classic)
    if spec.is_secured:
        tokens = host.consul.tokens().values()  # the step `access` has asked for them, too
        state = replace(state, token_holders=frozenset(map(acls.node_token_holder, tokens)))
    state = replace(state, stale_status=GracePeriod.observe(host, paths.STALE_NODE_STATUS))
    if state.acting != state.node:
        return state
    if engine is not None:
        period_ns = dispatcher_heartbeat.original_period_ns(engine.swarm)
        grace = GracePeriod.observe(host, paths.LONG_HEARTBEAT)
        state = replace(state, original_heartbeat_ns=period_ns, long_heartbeat=grace)
    return _observe_on_acting_server(spec, host, state, is_classic=is_classic)


def _observe_on_acting_server(
    spec: NodeSpec, host: Host, state: MembersState, *, is_classic: bool
) -> MembersState:
    join_tokens = () if is_classic else host.engine.swarm_tokens()
    state = replace(
        state,
        now=host.clock.now(),
        catalogue=host.consul.node_ids(),
        join_tokens=tuple(map(Secret, join_tokens)),
        min_quorum=host.consul.min_quorum(),
    )
    tasks = _count_tasks_on_leaving_nodes(spec, host, state)
    foreign_members = _failed_foreign_members(spec, host, state)
    state = replace(state, tasks=tasks, failed_foreign_members=foreign_members)
    state = replace(state, only_copies=_find_only_copies(spec, host, state))
    objections = {}
    for node in _overdue_nodes(spec, state):
        objections[node] = _provider_objection(spec, host, node)
    state = replace(state, provider_objections=objections)
    if not spec.is_secured:
        return state
    is_removing = any(_nodes_to_remove(spec, state))
    if not is_removing:
        return state
    return replace(
        state,
        tokens=host.consul.tokens(),
        policies=host.consul.policies(),
    )


def _count_tasks_on_leaving_nodes(
    spec: NodeSpec, host: Host, state: MembersState
) -> dict[str, int]:
    """Count the tasks that are left on nodes which ask to be drained, by their ids in the Swarm."""
    listed_ids = {entry.id for entry in state.swarm}
    tasks = {}
    for departure in departures(spec, state):
        swarm_id = departure.swarm_id
        if departure.is_to_be_drained and swarm_id in listed_ids:
            tasks[swarm_id] = host.engine.swarm_active_task_count(swarm_id)
    return tasks


def diff(spec: NodeSpec, state: MembersState | None) -> Plan:
    if state is None:
        return done("the servers manage the members")
    if not state.has_vote:  # a rolling replacement of servers waits for this
        return wait("Consul to give this server a vote")
    # This comes before old entries are removed, because they have the labels to restore.
    changes = [*_restore_labels_and_report_removals(spec, state)]
    changes += reconnect_falsely_down(state)
    if state.acting != state.node:
        if changes:
            return change(*changes)
        acting = state.acting or "nobody yet"
        return _with_notice(spec, state, done(f"{acting} manages the members"))
    if state.min_quorum != spec.servers:
        changes.append(SetMinQuorum(spec.servers))
    changes += _publish_new_join_tokens(spec, state)
    changes += dispatcher_heartbeat.restore_if_abandoned(
        state.original_heartbeat_ns, state.long_heartbeat
    )
    changes += mtu.record_smallest(spec, state.registered, state.entries)
    changes += _update_absence_records(spec, state)
    changes += _forget_lost_servers(spec, state)
    changes += _deregister_replaced(state)
    changes += map(RemoveFromConsul, state.failed_foreign_members)
    changes += _remove_old_entries(state)
    changes += list(_demote_dead_managers(spec, state)) or _demote_kept_manager(state)
    changes += _drain_leaving_nodes(spec, state)
    changes += _promote_server(spec, state)
    for node in _nodes_to_remove(spec, state):
        if not _removal_obstacle(state, node):
            changes += _remove_node(spec, state, node)
    if changes:
        return change(*changes)
    plan = done(_summary(spec, state), is_pending=_is_change_expected(spec, state))
    return _with_notice(spec, state, plan)


def _with_notice(spec: NodeSpec, state: MembersState, plan: Plan) -> Plan:
    """Add the most urgent notice: about lost tokens, lost servers, or a node that is kept."""
    if problem := _describe_lost_tokens(state):
        notice = (
            f"{problem}; restore its snapshot, or run `{laptop_command(spec.cluster)}` on your "
            f"computer, or on each of them: {NEW_TOKEN_COMMAND}"
        )
        return replace(plan, notice=notice, detail=problem)
    lost = json_records.parse(LostServers, state.entry(KvKeys(spec.key_prefix).lost_servers).value)
    if lost is not None and lost.missing(state.voters):
        notice = f"{lost.describe(state.voters)} (nodeagent diagnose explains this)"
        return replace(plan, notice=notice, code="servers-missing")
    for node in state.only_copies:
        remove = shell_command("nodeagent", "remove", directory_name(spec), node, "--destroyed")
        notice = f"{_describe_kept(state, node)}; start it, or if it is permanently lost: {remove}"
        return replace(plan, notice=notice, code="node-kept")
    return plan


def _summary(spec: NodeSpec, state: MembersState) -> str:
    messages = [*_absence_summaries(spec, state)]
    for departure in departures(spec, state):
        if departure.is_to_be_drained:
            tasks = state.tasks.get(departure.swarm_id, 0)
            messages.append(f"{departure.node} is leaving, and tasks are left on it: {tasks}")
    if messages:
        return "; ".join(messages)
    nodes = node_names(spec, state)
    return f"nodes: {len(nodes)}, and none is gone"


def _is_change_expected(spec: NodeSpec, state: MembersState) -> bool:
    """Whether something here is about to change, so that the step should run again soon."""
    for departure in departures(spec, state):
        if departure.is_to_be_drained:
            return True
        if (departure.has_left or departure.is_released) and departure.node in state.alive:
            return True
    return _is_removal_near(spec, state)


# -- Leaving nodes


def _drain_leaving_nodes(spec: NodeSpec, state: MembersState) -> Iterator[Change]:
    """Drain each node that requests it in order to leave, and report when no task is left."""
    keys = KvKeys(spec.key_prefix)
    for departure in departures(spec, state):
        node = departure.node
        key = keys.leaving(node)
        is_back = node in state.alive and node in state.passing
        if departure.has_left and is_back:
            yield DeleteKeys((key,), f"{node} has left, and is back")
        if not departure.is_to_be_drained:
            continue
        entries = state.swarm_entries(node)
        entry = swarm_nodes.by_id(entries, departure.swarm_id)
        if entry is not None and entry.availability != "drain":
            reason = f"drain {node}, which leaves"
            # `leave` has checked the node's data before it wrote this record.
            yield ChangeSwarmNode(entry.id, reason, availability="drain", is_forced=True)
        elif entry is None or not state.tasks.get(entry.id):
            new_value = f"drained {departure.swarm_id}"
            seen_index = state.entry(key).index
            reason = f"report to {node} that it is drained"
            yield UpdateRecord(key, new_value, seen_index, reason)


# -- Outdated records


def _publish_new_join_tokens(spec: NodeSpec, state: MembersState) -> Iterator[Change]:
    """Publish the Swarm's join tokens again if the published ones are outdated or missing."""
    keys = swarm_records.SwarmKeys.from_spec(spec)
    record = state.entry(keys.state)
    worker_entry = state.entry(keys.worker_entry)
    manager_token = state.entry(keys.manager_token)
    if not state.join_tokens or not record.value:  # the step `swarm` publishes them first
        return
    new_worker_token, new_manager_token = state.join_tokens
    is_current = new_worker_token.reveal() in worker_entry.value
    is_current &= new_manager_token.reveal() in manager_token.value
    if not is_current:
        yield PublishSwarm(
            key=keys.state,
            value=record.value,
            seen_index=record.index,
            worker_entry=keys.worker_entry,
            manager_token=keys.manager_token,
        )


def _forget_lost_servers(spec: NodeSpec, state: MembersState) -> Iterator[Change]:
    key = KvKeys(spec.key_prefix).lost_servers
    lost = json_records.parse(LostServers, state.entry(key).value)
    if lost is not None and len(state.alive.intersection(state.voters)) >= lost.servers:
        yield DeleteKeys((key,), "record that the servers lost before `recover` are replaced")


def _restore_labels_and_report_removals(spec: NodeSpec, state: MembersState) -> Iterator[Change]:
    """Save and restore each node's labels and availability, and report removals to the nodes."""
    if not state.swarm:
        return
    machine_ids = {}
    for member in state.members:
        if member.alive:
            machine_ids[member.name] = member.node_id
    listed_ids = {entry.id for entry in state.swarm}
    ids_in_use = swarm_nodes.ids_in_use(state.registered)
    for node, machine_id in machine_ids.items():
        service = state.registered.get(node)  # a removed node has none until it has rejoined
        own_id = swarm_nodes.registered_id(service) if service else ""
        removal_report = saved_labels.report_removal(spec, state.entries, node, own_id, listed_ids)
        if removal_report is not None:
            yield removal_report
        own_entry = state.own_entry(node) if service else None
        if own_entry is None:
            continue
        former = swarm_nodes.former_entries(state.swarm, node, ids_in_use)
        if service and ADOPTED_META_KEY in service.meta:
            former = []  # on an adopted node, nothing is restored from old entries
        yield from saved_labels.restore_and_save(spec, state.entries, own_entry, machine_id, former)


# -- Promotion


def _promote_server(spec: NodeSpec, state: MembersState) -> Iterator[Change]:
    """Promote a worker that has become a server to manager.

    Workers are promoted one at a time, and only while every ready manager is reachable: each
    promotion enlarges the quorum.
    """
    ready_nodes = [node for node in state.swarm if node.state == swarm_nodes.READY]
    ready_managers = swarm_nodes.managers(ready_nodes)
    if not all(manager.is_reachable for manager in ready_managers):
        return
    if state_transfer.obstacle(KvKeys(spec.key_prefix), state.entries, state.alive):
        return
    ready_workers = [node for node in ready_nodes if node.role == "worker"]
    for worker in ready_workers:
        if _is_new_server(spec, state, worker):
            reason = f"promote {worker.name.lower()}: it is a server now"
            yield ChangeSwarmNode(worker.id, reason, role="manager")
            return


def _is_new_server(spec: NodeSpec, state: MembersState, entry: SwarmNode) -> bool:
    """Whether this worker's entry belongs to a server of the cluster that is not about to leave.

    The decision rests on keys that only servers can write, because root on a worker can register
    anything.
    """
    name = entry.name.lower()
    keys = KvKeys(spec.key_prefix)
    if name not in state.voters or name not in state.alive:
        return False
    if spec.is_secured and keys.server(name) not in state.entries:
        return False
    if keys.leaving(name) in state.entries:
        return False
    claimed = state.entry(keys.server_swarm_id(name))
    return claimed.value == entry.id and state.is_at_node_address(name, entry)


# -- Wrongly listed nodes


def reconnect_falsely_down(state: MembersState) -> Iterator[Change]:
    """Yield the changes that make wrongly listed nodes register again, once per grace period.

    When an Engine returns about 15 s after it went away, its manager can mistake the end of the old
    session for that of the new one (swarmkit manager/dispatcher, `register`). The node then gets no
    tasks until it registers again. It does that when its connection breaks, so each manager cuts
    its connections from such a node. Nothing else is disturbed, and the Engine reconnects at once.
    This also corrects a manager that the leader has mistaken for another node (`restart.py`).
    """
    reasons = dict(sorted(_wrongly_listed_nodes(state)))
    addresses = " ".join(reasons)
    grace_period = state.stale_status
    if addresses == grace_period.fault:
        elapsed_s = grace_period.elapsed_s(addresses)
        if not addresses or (elapsed_s is not None and elapsed_s < WRONG_STATUS_GRACE_S):
            return
        for address, reason in reasons.items():
            yield CutConnections(address, port_numbers.SWARM_MANAGER_PORT, reason)
    yield grace_period.start(addresses)


def _wrongly_listed_nodes(state: MembersState) -> Iterator[tuple[str, str]]:
    """Yield the address of each healthy node that the Swarm lists wrongly, and what is wrong."""
    for node, service in state.registered.items():
        entry = swarm_nodes.by_id(state.swarm, swarm_nodes.registered_id(service))
        if entry is None or node not in state.passing or not state.is_at_node_address(node, entry):
            continue
        # If another entry is not down, the node has just joined again.
        is_down = all(each.state == swarm_nodes.DOWN for each in state.swarm_entries(node))
        is_ready_manager = entry.role == "manager" and entry.state == swarm_nodes.READY
        if entry.name == node and is_down:
            yield entry.address, "the Swarm calls it down"
        elif entry.name != node and is_ready_manager:
            yield entry.address, f"the Swarm calls it {entry.name}"


# -- Lost tokens


def _describe_lost_tokens(state: MembersState) -> str:
    """Return a message that lists the workers without a token; "" for none.

    Workers can still be in the Swarm after Consul has lost their tokens. A server whose Consul is
    empty continues as on a new machine: it records the Swarm that it is in, and creates the tokens
    that derive from the cluster's secrets. Only a worker knows its own token, and it does not
    request a new one automatically, because servers delete tokens to keep nodes out. So an operator
    has to trigger that, and each server shows a notice until then.

    This cannot be detected in a classic Swarm, where only Consul knows the nodes.
    """
    workers = _workers_without_token(state)
    if not workers:
        return ""
    return f"Consul has lost its data, or these workers' tokens: {join_first(workers, MAX_NAMES)}"


def _workers_without_token(state: MembersState) -> list[str]:
    """Return the workers that lack a token, but are alive in gossip and the Swarm at one address.

    A new worker has its token before it joins the Swarm. A server needs none, even if it is a
    worker in the Swarm while its role changes.
    """
    if state.token_holders is None:
        return []
    servers = {member.name for member in state.members if member.server}
    workers = []
    for entry in state.swarm:
        name = entry.name.lower()
        is_ready_worker = entry.role == "worker" and entry.state == swarm_nodes.READY
        has_name = re.fullmatch(NODE_NAME_PATTERN, name) is not None
        has_token = name in state.token_holders or name in servers
        if is_ready_worker and has_name and not has_token and state.is_at_node_address(name, entry):
            workers.append(name)
    return sorted(workers)


# -- Removal


def _failed_foreign_members(spec: NodeSpec, host: Host, state: MembersState) -> tuple[str, ...]:
    """Return the failed members of the gossip pool that are not nodes of the cluster.

    A removed node reappears in gossip if another has not yet learnt of its removal, and Consul then
    lists it as failed for three days. A member with services is the owner's, and stays.
    """
    known_names = {*node_names(spec, state), *state.alive}
    names = []
    for member in state.members:
        name = member.name
        if member.server or name in known_names or state.swarm_entries(name):
            continue
        is_listed = name in state.catalogue and re.fullmatch(NODE_NAME_PATTERN, name)
        if is_listed and not host.consul.has_services(name):
            names.append(name)
    return tuple(names)


def _find_only_copies(
    spec: NodeSpec, host: Host, state: MembersState
) -> dict[str, tuple[str, ...]]:
    """Return `MembersState.only_copies`. The services are listed only if a node is overdue."""
    nodes = [node for node, _, _ in _beyond_grace_period(spec, state)]
    if not nodes:
        return {}
    swarm = SwarmListing.read(host) if state.swarm else SwarmListing((), (), ())
    locations = Locations(swarm, KvKeys(spec.key_prefix), state.entries)
    found = {}
    for node in nodes:
        if names := only_copies(locations, node, is_disposable=is_disposable(spec, state, node)):
            found[node] = names
    return found


def _provider_objection(spec: NodeSpec, host: Host, node: str) -> str:
    """Ask the provider whether it still has a machine; return its objection to removal, or "".

    The owner's program (`reaper.evidence`) succeeds when the machine is permanently gone.
    """
    if spec.reaper.evidence is None:
        return ""
    try:
        host.systemd.notify(WATCHDOG="1")  # many may be due at once, and each call is slow
        host.systemd.execute(spec.reaper.evidence, node)
    except HostError as error:
        return error.cause
    return ""


def _nodes_to_remove(spec: NodeSpec, state: MembersState) -> Iterator[str]:
    """Yield the nodes that left on purpose, and those gone for long enough without objection."""
    for departure in departures(spec, state):
        if departure.has_left and state.is_gone(departure.node):
            yield departure.node
        if departure.is_released and departure.node not in state.alive:
            yield departure.node
    for node in _overdue_nodes(spec, state):
        if not state.provider_objections.get(node):
            yield node


def _remove_node(spec: NodeSpec, state: MembersState, node: str) -> list[Change]:
    """Return the changes that remove a node from the cluster.

    A manager is demoted first, and the rest follows in a later round: the Swarm refuses to remove a
    manager.
    """
    is_released = any(each.is_released for each in departures(spec, state) if each.node == node)
    entries = []
    for entry in state.swarm_entries(node):
        if not is_released and not _is_renamed(state, node, entry):
            entries.append(entry)
    managers = swarm_nodes.managers(entries)
    if managers:
        return [_demote(manager) for manager in managers]
    removals = [RemoveSwarmNode(entry.id, node, can_wait=True) for entry in entries]
    changes: list[Change] = [*removals, RemoveFromConsul(node)]
    labels_key = saved_labels.labels_key(spec, node)
    if labels_key in state.entries:
        reason = f"forget the labels of {node}"
        changes.append(DeleteKeys((labels_key,), reason))
    changes += acls.forget_node(spec, node, state.entries, state.tokens, state.policies)
    return changes


def _is_renamed(state: MembersState, node: str, entry: SwarmNode) -> bool:
    """Whether this entry is in use by a machine that has another name now.

    The Swarm keeps listing the old name for a while.
    """
    for name, service in state.registered.items():
        if name == node:
            continue
        is_in_use = swarm_nodes.registered_id(service) == entry.id
        if is_in_use and state.is_at_node_address(name, entry):
            return True
    return False


def _demote(manager: SwarmNode) -> Change:
    reason = f"demote {manager.name}, which is gone"
    return ChangeSwarmNode(manager.id, reason, role="worker")


def _deregister_replaced(state: MembersState) -> Iterator[Change]:
    """Deregister former machines whose names now belong to new machines."""
    for member in state.members:
        if not member.alive or not member.node_id:
            continue
        registered_id = state.catalogue.get(member.name)
        if registered_id and registered_id != member.node_id:
            yield DeregisterFormerNode(member.name)


def _remove_old_entries(state: MembersState) -> Iterator[Change]:
    """Remove old entries of running machines that are in the Swarm under another id now.

    Only entries that are `down` and that no node has registered are removed: a newly elected leader
    lists some nodes as `unknown`, and under other nodes' hostnames (tested with Engine 26.1.5).
    """
    ids_in_use = swarm_nodes.ids_in_use(state.registered)
    for node in state.registered:
        if node not in state.alive:
            continue
        if state.own_entry(node) is None:
            continue
        for entry in state.swarm_entries(node):
            if entry.id in ids_in_use or entry.state != swarm_nodes.DOWN:
                continue
            if entry.role != "manager":
                yield RemoveSwarmNode(entry.id, node)
            elif not _demotion_obstacle(state, [entry]):
                yield _demote(entry)


def _demote_dead_managers(spec: NodeSpec, state: MembersState) -> Iterator[Change]:
    """Demote dead managers that have been replaced, without waiting for their grace period.

    Otherwise three servers that are replaced in one day under new names leave a majority of dead
    managers. Only managers with an absence record count: a manager that is just joining has no
    hostname yet.
    """
    managers = swarm_nodes.managers(state.swarm)
    reachable = [manager for manager in managers if manager.is_reachable]
    if len(reachable) < spec.servers:
        return
    absences = _absent_nodes(spec, state)
    recorded_absent = {node for node, record in absences if record}
    ids_of_alive_nodes = set()
    for node, service in state.registered.items():
        if node in state.alive:
            ids_of_alive_nodes.add(swarm_nodes.registered_id(service))
    for manager in managers:
        if manager.state != swarm_nodes.DOWN:
            continue
        is_in_use = manager.id in ids_of_alive_nodes
        if not is_in_use and manager.name in recorded_absent:
            yield _demote(manager)


def _demote_kept_manager(state: MembersState) -> Iterator[Change]:
    """Demote one manager that is kept for its data. It is promoted again when it returns."""
    for node in state.only_copies:
        managers = swarm_nodes.managers(state.swarm_entries(node))
        if managers and not _demotion_obstacle(state, managers):
            yield from map(_demote, managers)
            return


# -- Absence records


def _grace_period_s(spec: NodeSpec, state: MembersState, node: str) -> int | None:
    """Return how long a node may be gone before it is removed; None if it never is."""
    after_s = spec.reaper.after_s
    if not is_disposable(spec, state, node):
        return after_s
    request = DrainRequest.parse(state.entry(KvKeys(spec.key_prefix).drain_request(node)).value)
    if request is not None and request.reason in (SHUTDOWN, TERMINATION_NOTICE):
        return 0
    return min(DISPOSABLE_GRACE_S, after_s or DISPOSABLE_GRACE_S)


def _absent_nodes(spec: NodeSpec, state: MembersState) -> Iterator[tuple[str, Absence | None]]:
    """Yield each node that is gone without having left, with its record if it has a valid one."""
    keys = KvKeys(spec.key_prefix)
    leavers = departures(spec, state)
    left = {leaver.node for leaver in leavers if leaver.has_left}
    for node in node_names(spec, state):
        if state.is_gone(node) and node not in left:
            yield node, json_records.parse(Absence, state.entry(keys.absence(node)).value)


def _beyond_grace_period(spec: NodeSpec, state: MembersState) -> Iterator[tuple[str, Absence, int]]:
    """Yield each node that has been gone for its whole grace period, its record and that period."""
    for node, absence in _absent_nodes(spec, state):
        grace_s = _grace_period_s(spec, state, node)
        if absence and grace_s is not None and _gone_for_s(state, absence, grace_s) >= grace_s:
            yield node, absence, grace_s


def _overdue_nodes(spec: NodeSpec, state: MembersState) -> Iterator[str]:
    """Yield the nodes that have been gone for the whole grace period, and are not kept for data.

    If the provider is queried as well (`reaper.evidence`), a node is yielded only once per
    interval: that program is slow, and may object for days.
    """
    for node, absence, grace_s in _beyond_grace_period(spec, state):
        is_check_due = spec.reaper.evidence is None or _is_write_due(state, absence, grace_s)
        if is_check_due and node not in state.only_copies:
            yield node


def _is_removal_near(spec: NodeSpec, state: MembersState) -> bool:
    """Whether the grace period of any node ends within ENDS_SOON_S."""
    for node, absence in _absent_nodes(spec, state):
        grace_s = _grace_period_s(spec, state, node)
        if absence is None or grace_s is None:
            continue
        left_s = grace_s - _gone_for_s(state, absence, grace_s)
        if 0 < left_s <= ENDS_SOON_S:
            return True
    # A node without a grace period is removed as soon as the Swarm notices that it is gone.
    without_grace = [
        node for node in node_names(spec, state) if _grace_period_s(spec, state, node) == 0
    ]
    return any(node not in state.alive and not state.is_gone(node) for node in without_grace)


def _update_absence_records(spec: NodeSpec, state: MembersState) -> Iterator[Change]:
    """Yield the changes that bring the absence records in Consul up to date.

    The acting server records each absence in Consul's KV store (`gone/NODE`), so that another
    server can continue the count. It adds up what it has observed: each update adds the time since
    the last one, up to a limit. So a clock that is hours off, or agents that were paused for days,
    bring no node much closer to the end of its grace period (`reaper.after` in the spec).

    A node that left on purpose is not absent: see `Departure` in acting_server.py.
    """
    keys = KvKeys(spec.key_prefix)
    for node in node_names(spec, state):
        key = keys.absence(node)
        if key in state.entries and not state.is_gone(node):
            yield DeleteKeys((key,), f"{node} is back")
    for node, absence in _absent_nodes(spec, state):
        grace_s = _grace_period_s(spec, state, node)
        if grace_s is None:
            continue
        if absence is None:
            yield _write_absence(keys, state, node, 0, f"{node} is gone")
            continue
        if _is_being_removed(state, node):
            continue
        is_kept_now = node in state.only_copies
        is_count_due = not is_kept_now and _is_write_due(state, absence, grace_s)
        if is_count_due or is_kept_now != absence.is_kept:
            gone_s = _gone_for_s(state, absence, grace_s)
            reason = _describe_absence(spec, state, node, gone_s)
            yield _write_absence(keys, state, node, gone_s, reason)


def _is_being_removed(state: MembersState, node: str) -> bool:
    """Whether the step `members` removes the node now: it is overdue, and nothing prevents it."""
    objection = state.provider_objections.get(node)  # None: not overdue, so not queried
    return objection == "" and not _removal_obstacle(state, node)


def _describe_absence(spec: NodeSpec, state: MembersState, node: str, gone_s: float) -> str:
    """Describe how long a node has been gone, or why it is not removed."""
    if node in state.only_copies:
        return _describe_kept(state, node)
    objection = state.provider_objections.get(node)
    if not objection:
        return f"{node} has been gone for {format_duration(gone_s)}"
    reason = f"{node} is gone, and {spec.reaper.evidence} does not confirm it: "
    return reason + objection[:100]


def _describe_kept(state: MembersState, node: str) -> str:
    names = safe_line(join_first(state.only_copies[node], MAX_VOLUME_NAMES))
    return f"{node} is gone, and stays a member, because it has the only copy of {names}"


def _write_absence(
    keys: KvKeys, state: MembersState, node: str, gone_s: float, reason: str
) -> Change:
    key = keys.absence(node)
    seen_index = state.entry(key).index
    absence = Absence(gone_s, recorded_at=state.now, is_kept=node in state.only_copies)
    return UpdateRecord(key, absence.dump(), seen_index, reason)


def _absence_summaries(spec: NodeSpec, state: MembersState) -> Iterator[str]:
    """Yield a message for `status` about each node that is gone."""
    for node, absence in _absent_nodes(spec, state):
        grace_s = _grace_period_s(spec, state, node)
        if grace_s is None or absence is None:
            yield f"{node} is gone, and stays a member: reaper.after is never"
            continue
        if node in state.only_copies:
            yield _describe_kept(state, node)
            continue
        gone_s = _gone_for_s(state, absence, grace_s)
        summary = (
            f"{node} has been gone for {format_duration(gone_s)} of {format_duration(grace_s)}"
        )
        if gone_s >= grace_s:
            obstacle = _removal_obstacle(state, node)
            if not obstacle:
                obstacle = f"waiting for {spec.reaper.evidence} to confirm it"
            summary += f": {obstacle}"
        yield summary


def _write_interval_s(grace_s: int) -> float:
    """Return the time between two writes of an absence record."""
    return max(grace_s / WRITES_PER_GRACE_PERIOD, MIN_INTERVAL_S)


def _gone_for_s(state: MembersState, absence: Absence, grace_s: int) -> float:
    """Return how long a node has been gone by now."""
    since_recorded_s = max(state.now - absence.recorded_at, 0.0)
    max_added_s = max(2 * _write_interval_s(grace_s), MAX_ADDED_S)
    added_s = min(since_recorded_s, max_added_s)
    return absence.gone_s + added_s


def _is_write_due(state: MembersState, absence: Absence, grace_s: int) -> bool:
    """Whether an interval has passed since the last write, or the clock has been set back."""
    since_recorded_s = state.now - absence.recorded_at
    return since_recorded_s < 0 or since_recorded_s >= _write_interval_s(grace_s)


# -- Quorum checks


def _removal_obstacle(state: MembersState, node: str) -> str:
    """Return why a node cannot be removed now, or "".

    The other managers and the other voters that answer have to be a majority of the current
    members. They are then also a majority of the remaining members.
    """
    objection = _demotion_obstacle(state, state.swarm_entries(node))
    if objection or node not in state.voters:
        return objection
    other_voters = [voter for voter in state.voters if voter != node]
    answering = [voter for voter in other_voters if voter in state.alive]
    remaining = len(answering)
    voters = len(state.voters)
    if remaining >= majority(voters):
        return ""
    return f"only {remaining} of {voters} Consul servers answer without it"


def _demotion_obstacle(state: MembersState, entries: Sequence[SwarmNode]) -> str:
    """Return why these entries cannot be demoted now, or ""; workers among them do not matter."""
    managers = swarm_nodes.managers(state.swarm)
    if not any(entry in managers for entry in entries):
        return ""
    other_managers = [manager for manager in managers if manager not in entries]
    answering = [manager for manager in other_managers if manager.is_reachable]
    remaining = len(answering)
    if remaining >= majority(len(managers)):
        return ""
    return f"only {remaining} of {len(managers)} Swarm managers answer without it"


STEP = Step("members", requires=("services",), observe=observe, diff=diff, is_vital=False)

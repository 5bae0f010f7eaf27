"""The step `members`: one server removes, drains and promotes the cluster's other nodes.

The acting server is the first by name of those that have a vote and whose own check passes. There
is no lock, because every change here can be made twice without harm. The acting server

- removes old entries of running machines from the Swarm, and demotes dead managers that were
  replaced,
- drains nodes that leave,
- promotes workers that have become servers,
- removes nodes that left, or that were gone for the whole grace period.

Every server, acting or not, restores the labels and availability of a node that joins the Swarm
again (`restore_labels_on_rejoin.py`), makes nodes register again that the Swarm wrongly lists as
down (`reconnect_falsely_down.py`), and reports workers whose tokens Consul has lost
(`report_lost_acl_tokens.py`).

The problems that this step sees are other nodes', so after an error its own node stays ready, and
the step is retried. Root on a worker must not be able to have other nodes promoted, demoted or
removed: hostnames and registrations count only if `MembersState.is_at_node_address` confirms them.

`members_state.py` has what is observed, and `reaper_grace_period.py` the grace periods. The reasons
are in `docs/decisions/0015-who-is-gone.md`.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from dataclasses import replace

from nodeagent.agent.converge.changes import Change
from nodeagent.agent.converge.consul_changes import (
    DeleteKeys,
    DeregisterFormerNode,
    RemoveFromConsul,
    SetMinQuorum,
    UpdateRecord,
)
from nodeagent.agent.converge.grace_period import GracePeriod
from nodeagent.agent.converge.plan import Plan, Step, change, done, wait
from nodeagent.agent.converge.swarm_changes import ChangeSwarmNode, PublishSwarm, RemoveSwarmNode
from nodeagent.agent.steps.members import (
    reaper_grace_period,
    reconnect_falsely_down,
    report_lost_acl_tokens,
    restore_labels_on_rejoin,
)
from nodeagent.agent.steps.members.members_state import (
    MembersState,
    demotion_obstacle,
    departures,
    node_names,
    removal_obstacle,
)
from nodeagent.agent.steps.node.adopted_engine import ADOPTED_META_KEY
from nodeagent.agent.steps.secrets import admit_workers
from nodeagent.agent.steps.swarm import native_or_classic, overlay_mtu
from nodeagent.core import paths
from nodeagent.core.errors import HostError, Secret
from nodeagent.machine.consul.service_names import NODE_SERVICE
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.shared import swarm_nodes
from nodeagent.shared.records import swarm_record
from nodeagent.shared.records.drain_records import supports_drains
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec.spec import NodeSpec
from nodeagent.spec.value_types import NODE_NAME_PATTERN


def observe(spec: NodeSpec, host: Host) -> MembersState | None:
    """Return None on a worker. The acting server observes more than the other servers do."""
    if not spec.is_server:
        return None
    state = observe_servers(host)
    if not state.acting:
        return state
    engine = host.engine.info()
    is_classic = native_or_classic.decide(spec, host, engine).is_classic
    state = observe_nodes(spec, host, state, is_classic=is_classic)
    if spec.is_secured:
        tokens = host.consul.tokens().values()  # the step `access` has asked for them, too
        state = replace(
            state, token_holders=frozenset(map(admit_workers.node_token_holder, tokens))
        )
    state = replace(state, stale_status=GracePeriod.observe(host, paths.STALE_NODE_STATUS))
    if state.acting != state.node:
        return state
    return _observe_on_acting_server(spec, host, state, is_classic=is_classic)


def observe_nodes(
    spec: NodeSpec, host: Host, state: MembersState, *, is_classic: bool
) -> MembersState:
    """Add what the nodes have registered, the cluster's record and the Swarm's list of nodes."""
    return replace(
        state,
        registered=host.consul.registrations(NODE_SERVICE),
        entries=host.consul.get(spec.key_prefix),
        swarm=() if is_classic else host.engine.swarm_nodes(),
    )


def observe_on_drain_server(spec: NodeSpec, host: Host) -> MembersState | None:
    """Return the cluster's state on the server that handles drains and labels; else None.

    That server is chosen like the acting one, but among those whose release supports both. A
    classic Swarm has none.
    """
    if not spec.is_server:
        return None
    registered = host.consul.registrations(NODE_SERVICE)
    unsupported = {node for node, service in registered.items() if not supports_drains(service)}
    # Root on a worker can register anything. Then several servers act, which does no harm.
    unsupported.discard(host.network.hostname())
    state = observe_servers(host, excluded=unsupported)
    if (
        state.acting != state.node
        or native_or_classic.decide(spec, host, host.engine.info()).is_classic
    ):
        return None
    return observe_nodes(spec, host, state, is_classic=False)


def observe_servers(host: Host, excluded: Collection[str] = ()) -> MembersState:
    """Return a state with Consul's members and voters, and the acting server chosen among them."""
    node = host.network.hostname()
    passing = host.consul.passing_nodes(NODE_SERVICE)
    voters = host.consul.voters()  # names by node ids
    state = MembersState(
        node,
        acting="",
        members=host.consul.members(),
        voters=tuple(voters.values()),
        passing=passing,
    )
    own_members = [member for member in state.members if member.name == node]
    has_vote = any(member.node_id in voters for member in own_members)
    candidates = state.alive.intersection(state.voters).difference(excluded)
    if candidates & passing:  # else they may all be waiting for this very step
        candidates &= passing
    acting = min(candidates, default="")
    return replace(state, acting=acting, has_vote=has_vote)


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
    objections = {}
    for node in reaper_grace_period.overdue_nodes(spec, state):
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


def _provider_objection(spec: NodeSpec, host: Host, node: str) -> str:
    """Ask the provider whether it still has a machine; return its objection to removal, or "".

    The owner's program (`reaper.evidence`) succeeds when the machine is gone for good.
    """
    if spec.reaper.evidence is None:
        return ""
    try:
        host.systemd.notify(WATCHDOG="1")  # many may be due at once, and each call is slow
        host.systemd.execute(spec.reaper.evidence, node)
    except HostError as error:
        return error.cause
    return ""


def diff(spec: NodeSpec, state: MembersState | None) -> Plan:
    if state is None:
        return done("the servers manage the members")
    if not state.has_vote:  # a rolling replacement of servers waits for this
        return wait("Consul to give this server a vote")
    # This comes before old entries are removed, because they have the labels to restore.
    changes = [*_restore_labels_and_report_removals(spec, state)]
    changes += reconnect_falsely_down.reconnect(state)
    if state.acting != state.node:
        if changes:
            return change(*changes)
        acting = state.acting or "nobody yet"
        return done(f"{acting} manages the members", notice=report_lost_acl_tokens.notice(state))
    if state.min_quorum != spec.servers:
        changes.append(SetMinQuorum(spec.servers))
    changes += _publish_new_join_tokens(spec, state)
    changes += overlay_mtu.record_smallest(spec, state.registered, state.entries)
    changes += reaper_grace_period.update_absence_records(spec, state)
    changes += _deregister_replaced(state)
    changes += map(RemoveFromConsul, state.failed_foreign_members)
    changes += _remove_old_entries(state)
    changes += _demote_dead_managers(spec, state)
    changes += _drain_leaving_nodes(spec, state)
    changes += _promote_server(spec, state)
    for node in _nodes_to_remove(spec, state):
        if not removal_obstacle(state, node):
            changes += _remove_node(spec, state, node)
    if changes:
        return change(*changes)
    summary = _summary(spec, state)
    return done(
        summary,
        is_pending=_is_change_expected(spec, state),
        notice=report_lost_acl_tokens.notice(state),
    )


def _summary(spec: NodeSpec, state: MembersState) -> str:
    messages = [*reaper_grace_period.summaries(spec, state)]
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
    return reaper_grace_period.is_removal_near(spec, state)


# -- nodes that leave on purpose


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
            # `leave` has asked about its data before it wrote this record.
            yield ChangeSwarmNode(entry.id, reason, availability="drain", is_forced=True)
        elif entry is None or not state.tasks.get(entry.id):
            new_value = f"drained {departure.swarm_id}"
            seen_index = state.entry(key).index
            reason = f"report to {node} that it is drained"
            yield UpdateRecord(key, new_value, seen_index, reason)


# -- nodes that are removed


def _nodes_to_remove(spec: NodeSpec, state: MembersState) -> Iterator[str]:
    """Yield the nodes that left on purpose, and those gone for long enough without objection."""
    for departure in departures(spec, state):
        if departure.has_left and state.is_gone(departure.node):
            yield departure.node
        if departure.is_released and departure.node not in state.alive:
            yield departure.node
    for node in reaper_grace_period.overdue_nodes(spec, state):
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
    removals = [RemoveSwarmNode(entry.id, node) for entry in entries]
    changes: list[Change] = [*removals, RemoveFromConsul(node)]
    labels_key = restore_labels_on_rejoin.labels_key(spec, node)
    if labels_key in state.entries:
        reason = f"forget the labels of {node}"
        changes.append(DeleteKeys((labels_key,), reason))
    changes += admit_workers.forget_node(spec, node, state.entries, state.tokens, state.policies)
    return changes


def _is_renamed(state: MembersState, node: str, entry: SwarmNode) -> bool:
    """Whether this entry is in use by a machine that has another name now.

    The Swarm goes on listing the old name for a while.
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


# -- what is out of date


def _publish_new_join_tokens(spec: NodeSpec, state: MembersState) -> Iterator[Change]:
    """Publish the Swarm's join tokens again if the published ones are outdated or missing."""
    keys = swarm_record.SwarmKeys.from_spec(spec)
    record = state.entry(keys.state)
    worker_entry = state.entry(keys.worker_entry)
    manager_token = state.entry(keys.manager_token)
    if not state.join_tokens or not record.value:  # the step `swarm` publishes it all at first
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


def _deregister_replaced(state: MembersState) -> Iterator[Change]:
    """Deregister former machines whose names now belong to new machines."""
    for member in state.members:
        if not member.alive or not member.node_id:
            continue
        registered_id = state.catalogue.get(member.name)
        if registered_id and registered_id != member.node_id:
            yield DeregisterFormerNode(member.name)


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
        service = state.registered.get(node)  # one that was removed has none until it has joined
        own_id = swarm_nodes.registered_id(service) if service else ""
        removal_report = restore_labels_on_rejoin.report_removal(
            spec, state.entries, node, own_id, listed_ids
        )
        if removal_report is not None:
            yield removal_report
        own_entry = state.own_entry(node) if service else None
        if own_entry is None:
            continue
        former = swarm_nodes.former_entries(state.swarm, node, ids_in_use)
        if (
            service and ADOPTED_META_KEY in service.meta
        ):  # what its owner has not set again is not restored
            former = []
        yield from restore_labels_on_rejoin.restore_and_save(
            spec, state.entries, own_entry, machine_id, former
        )


def _remove_old_entries(state: MembersState) -> Iterator[Change]:
    """Remove old entries of running machines that are in the Swarm under another id now.

    Only entries that are `down` and that no node has registered are removed: a newly elected leader
    lists some nodes as `unknown`, and under other nodes' hostnames (tried with Engine 26.1.5).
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
            elif not demotion_obstacle(state, [entry]):
                yield _demote(entry)


def _demote_dead_managers(spec: NodeSpec, state: MembersState) -> Iterator[Change]:
    """Demote dead managers that have been replaced, without waiting for their grace period.

    Otherwise three servers that are replaced in one day under new names leave a majority of dead
    ones. Only managers with an absence record count: one that is just joining has no hostname yet.
    """
    managers = swarm_nodes.managers(state.swarm)
    reachable = [manager for manager in managers if manager.is_reachable]
    if len(reachable) < spec.servers:
        return
    absences = reaper_grace_period.absent_nodes(spec, state)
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


# -- workers that became servers


def _promote_server(spec: NodeSpec, state: MembersState) -> Iterator[Change]:
    """Promote a worker that has become a server to manager.

    One at a time, and only while every ready manager is reachable: each promotion enlarges the
    quorum.
    """
    ready_nodes = [node for node in state.swarm if node.state == swarm_nodes.READY]
    ready_managers = swarm_nodes.managers(ready_nodes)
    if not all(manager.is_reachable for manager in ready_managers):
        return
    ready_workers = [node for node in ready_nodes if node.role == "worker"]
    for worker in ready_workers:
        if _is_new_server(spec, state, worker):
            reason = f"promote {worker.name.lower()}: it is a server now"
            yield ChangeSwarmNode(worker.id, reason, role="manager")
            return


def _is_new_server(spec: NodeSpec, state: MembersState, entry: SwarmNode) -> bool:
    """Whether this worker's entry belongs to a server of the cluster that is not about to leave.

    Keys that only servers can write decide, not what root on a worker can register.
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


STEP = Step("members", requires=("services",), observe=observe, diff=diff, is_vital=False)

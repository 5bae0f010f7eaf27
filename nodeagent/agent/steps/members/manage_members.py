"""The step `members`: one server removes, drains and promotes the cluster's other nodes.

`choose_acting_server.py` says which server that is. There is no lock, because every change here can
be made twice without harm. The acting server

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

from collections.abc import Iterator
from dataclasses import replace

from nodeagent.agent.converge.changes import Change
from nodeagent.agent.converge.consul_changes import (
    DeleteKeys,
    RemoveFromConsul,
    SetMinQuorum,
    UpdateRecord,
)
from nodeagent.agent.converge.grace_period import GracePeriod
from nodeagent.agent.converge.plan import Plan, Step, change, done, wait
from nodeagent.agent.converge.swarm_changes import ChangeSwarmNode, PublishSwarm
from nodeagent.agent.steps.members import (
    reaper_grace_period,
    reconnect_falsely_down,
    report_lost_acl_tokens,
    restore_labels_on_rejoin,
)
from nodeagent.agent.steps.members.block_unsafe_removal import removal_obstacle
from nodeagent.agent.steps.members.choose_acting_server import (
    observe_nodes,
    observe_servers,
)
from nodeagent.agent.steps.members.members_state import MembersState, departures, node_names
from nodeagent.agent.steps.members.promote_to_manager import promote_server
from nodeagent.agent.steps.members.remove_nodes import (
    demote_dead_managers,
    deregister_replaced,
    failed_foreign_members,
    nodes_to_remove,
    provider_objection,
    remove_node,
    remove_old_entries,
)
from nodeagent.agent.steps.node.adopted_engine import ADOPTED_META_KEY
from nodeagent.agent.steps.secrets import acl_tokens
from nodeagent.agent.steps.swarm import native_or_classic, overlay_mtu
from nodeagent.core import paths
from nodeagent.core.errors import Secret
from nodeagent.machine.protocols import Host
from nodeagent.shared import swarm_nodes
from nodeagent.shared.records import swarm_records
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec.spec import NodeSpec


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
        state = replace(state, token_holders=frozenset(map(acl_tokens.node_token_holder, tokens)))
    state = replace(state, stale_status=GracePeriod.observe(host, paths.STALE_NODE_STATUS))
    if state.acting != state.node:
        return state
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
    foreign_members = failed_foreign_members(spec, host, state)
    state = replace(state, tasks=tasks, failed_foreign_members=foreign_members)
    objections = {}
    for node in reaper_grace_period.overdue_nodes(spec, state):
        objections[node] = provider_objection(spec, host, node)
    state = replace(state, provider_objections=objections)
    if not spec.is_secured:
        return state
    is_removing = any(nodes_to_remove(spec, state))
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
    changes += deregister_replaced(state)
    changes += map(RemoveFromConsul, state.failed_foreign_members)
    changes += remove_old_entries(state)
    changes += demote_dead_managers(spec, state)
    changes += _drain_leaving_nodes(spec, state)
    changes += promote_server(spec, state)
    for node in nodes_to_remove(spec, state):
        if not removal_obstacle(state, node):
            changes += remove_node(spec, state, node)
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


# -- what is out of date


def _publish_new_join_tokens(spec: NodeSpec, state: MembersState) -> Iterator[Change]:
    """Publish the Swarm's join tokens again if the published ones are outdated or missing."""
    keys = swarm_records.SwarmKeys.from_spec(spec)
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


STEP = Step("members", requires=("services",), observe=observe, diff=diff, is_vital=False)

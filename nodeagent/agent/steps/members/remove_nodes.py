"""Removes nodes that have left or are gone, their old entries, and the votes of dead managers."""

from __future__ import annotations

import re
from collections.abc import Iterator

from nodeagent.agent.converge.changes import Change
from nodeagent.agent.converge.consul_changes import (
    DeleteKeys,
    DeregisterFormerNode,
    RemoveFromConsul,
)
from nodeagent.agent.converge.swarm_changes import ChangeSwarmNode, RemoveSwarmNode
from nodeagent.agent.steps.members import (
    reaper_grace_period,
    restore_labels_on_rejoin,
)
from nodeagent.agent.steps.members.block_unsafe_removal import demotion_obstacle
from nodeagent.agent.steps.members.members_state import MembersState, departures, node_names
from nodeagent.agent.steps.secrets import forget_node_name
from nodeagent.core.errors import HostError
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.shared import swarm_nodes
from nodeagent.spec.spec import NodeSpec
from nodeagent.spec.value_types import NODE_NAME_PATTERN


def failed_foreign_members(spec: NodeSpec, host: Host, state: MembersState) -> tuple[str, ...]:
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


def provider_objection(spec: NodeSpec, host: Host, node: str) -> str:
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


def nodes_to_remove(spec: NodeSpec, state: MembersState) -> Iterator[str]:
    """Yield the nodes that left on purpose, and those gone for long enough without objection."""
    for departure in departures(spec, state):
        if departure.has_left and state.is_gone(departure.node):
            yield departure.node
        if departure.is_released and departure.node not in state.alive:
            yield departure.node
    for node in reaper_grace_period.overdue_nodes(spec, state):
        if not state.provider_objections.get(node):
            yield node


def remove_node(spec: NodeSpec, state: MembersState, node: str) -> list[Change]:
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
    changes += forget_node_name.forget_node(spec, node, state.entries, state.tokens, state.policies)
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


def deregister_replaced(state: MembersState) -> Iterator[Change]:
    """Deregister former machines whose names now belong to new machines."""
    for member in state.members:
        if not member.alive or not member.node_id:
            continue
        registered_id = state.catalogue.get(member.name)
        if registered_id and registered_id != member.node_id:
            yield DeregisterFormerNode(member.name)


def remove_old_entries(state: MembersState) -> Iterator[Change]:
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


def demote_dead_managers(spec: NodeSpec, state: MembersState) -> Iterator[Change]:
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

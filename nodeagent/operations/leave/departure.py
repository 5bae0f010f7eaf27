"""What `nodeagent leave` and a change of role or name have in common.

Each function returns a plan, or None where nothing is left to do. Callers ask one after the other
and return the first plan that they get.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from nodeagent import paths
from nodeagent.converge.changes import (
    Change,
    DaemonReload,
    DisableRestartPolicy,
    DisableUnit,
    RemoveContainer,
    RemoveFile,
    StartContainer,
    StartUnit,
    WriteFile,
)
from nodeagent.converge.cluster_changes import (
    ChangeSwarmNode,
    Deregister,
    LeaveConsul,
    UpdateRecord,
)
from nodeagent.converge.plan import Plan, block, change, wait
from nodeagent.machine.consul_api import majority
from nodeagent.machine.model import SwarmNode
from nodeagent.operations.leave.departure_state import DepartureState
from nodeagent.spec.spec import NodeSpec
from nodeagent.steps.consul import consul_config
from nodeagent.steps.records import kv_keys
from nodeagent.steps.swarm import swarm_nodes

NO_RESTART = "[Service]\nRestart=no\n"
DEMOTION = "the Swarm's managers to accept this node as a worker"  # what a demoted node waits for
MORE_SERVERS = "boot another server, or bring back one that is away"


# -- what this node and the servers tell each other


@dataclass(frozen=True)
class Notice:
    """What stands in Consul about this node's leaving."""

    key: str
    index: int  # the key's ModifyIndex, for compare-and-set
    phase: str  # asked (to be drained) | drained | left; "": nothing yet
    swarm_id: str  # the id of its Engine in the Swarm; "-" for none


def read_notice(spec: NodeSpec, state: DepartureState) -> Notice:
    """Read what has been told so far, but nothing about an earlier id of this Engine."""
    keys = kv_keys.Keys(spec.key_prefix)
    key = keys.leaving(state.node)
    entry = state.entry(key)
    phase, _, noted_id = entry.value.partition(" ")
    own_id = state.swarm.node_id if state.swarm else ""
    if own_id and own_id != noted_id:
        return Notice(key, entry.index, "", own_id)
    return Notice(key, entry.index, phase, noted_id or "-")


def write_notice(notice: Notice, phase: str, reason: str) -> Plan:
    """Go on from the notice that was read to another phase."""
    text = f"{phase} {notice.swarm_id}"
    return change(UpdateRecord(notice.key, text, notice.index, reason))


# -- the quorum


def keep_quorum(spec: NodeSpec, state: DepartureState, fix: str) -> Plan | None:
    """Block a node that cannot be spared, by the other servers that answer.

    A worker has no vote in Consul, but somebody may have made it a manager by hand.
    """
    loss = ""
    if state.was_server:
        loss = _loss_in_consul(spec, state)
    if not loss:
        loss = _loss_in_swarm(state)
    if not loss:
        return None
    return block(loss, fix=fix)


def _loss_in_consul(spec: NodeSpec, state: DepartureState) -> str:
    """Return why Consul's servers cannot spare this one; "" if they can.

    Those that answer have to be a majority of those that are left, and of the number in the spec:
    else the next failure would end the cluster, and its nodes would not be ready by their own spec.
    """
    if state.node not in state.voters:
        return ""
    remaining = [name for name in state.voters if name != state.node]
    answering = set(remaining).intersection(state.alive)
    quorum = majority(len(remaining))
    needed = max(spec.majority, quorum)
    if len(answering) >= needed:
        return ""
    return _describe_loss(state.node, answering, "Consul servers", needed)


def _loss_in_swarm(state: DepartureState) -> str:
    """Return why the Swarm's managers cannot spare this one; "" if they can."""
    if state.own is None or state.own.role != "manager":
        return ""
    if can_demote(state):
        return ""
    managers = _managers(state)
    answering = _other_answering_managers(state)
    needed = _managers_needed(managers)
    return _describe_loss(state.node, answering, "Swarm managers", needed)


def can_demote(state: DepartureState) -> bool:
    """Whether the Swarm's managers have a quorum now, and will have one without this node."""
    managers = _managers(state)
    remaining = len(_other_answering_managers(state))
    has_quorum = remaining + 1 >= majority(len(managers))
    return has_quorum and remaining >= _managers_needed(managers)


def _managers(state: DepartureState) -> list[SwarmNode]:
    if state.nodes is None:
        return []
    return swarm_nodes.managers(state.nodes)


def _managers_needed(managers: Sequence[SwarmNode]) -> int:
    """How many have to answer once one of these is demoted; the last manager cannot be."""
    remaining = len(managers) - 1
    return max(1, majority(remaining))


def _other_answering_managers(state: DepartureState) -> list[str]:
    """Return the names of the managers that take part in the quorum, without this node."""
    names = []
    for manager in _managers(state):
        if manager.is_reachable and manager.name != state.node:
            names.append(manager.name)
    return names


def _describe_loss(node: str, answering: Collection[str], kind: str, needed: int) -> str:
    count = len(answering)
    remaining = f"{count} {kind}"
    if answering:
        names = ", ".join(sorted(answering))
        remaining += f" ({names})"
    return f"without {node} there would be {remaining}, and a quorum takes {needed}"


def demote(own: SwarmNode) -> Plan:
    reason = f"demote {own.name}: others are the managers now"
    return change(ChangeSwarmNode(own.id, reason, role="worker"))


# -- Consul


def start_system_engine(state: DepartureState) -> Plan | None:
    """Get an answer from the System Engine: without it, the containers are not known."""
    if not state.is_hidden:
        return None
    if state.system_engine.active == "inactive":
        return change(StartUnit(paths.SYSTEM_ENGINE_UNIT))
    return wait("the System Engine to answer on its socket")


def start_consul(state: DepartureState, way_out: str = "") -> Plan | None:
    """Get a Consul with a leader: without it, the other nodes can be told nothing.

    `way_out` is added to what is waited for; it says how to go on without Consul.
    """
    if not state.has_consul:
        return None
    if state.consul_answers:
        if state.leader:
            return None
        return wait(f"Consul to have a leader, or no other node learns of this{way_out}")
    container_status = state.containers.get(consul_config.CONTAINER)
    if container_status in ("created", "exited"):
        return change(StartContainer(consul_config.CONTAINER))
    unit = state.consul_unit
    if unit.enabled == "enabled" and unit.active == "inactive":
        return change(StartUnit(paths.CONSUL_UNIT))
    return wait(f"Consul to answer on {paths.CONSUL_HTTP}{way_out}")


def deregister_services(state: DepartureState) -> Plan | None:
    if not state.services:
        return None
    changes = [Deregister(service) for service in state.services]
    return change(*changes)


def leave_consul(state: DepartureState) -> Plan | None:
    """End Consul for good, so that the other nodes do not count it as failed.

    Consul ends by itself when it has left. So its container or its unit is first kept from starting
    it again.
    """
    if not state.has_consul:
        return None
    if consul_config.CONTAINER in state.containers:
        return _end_container(state)
    return _end_unit(state)


def _end_container(state: DepartureState) -> Plan:
    name = consul_config.CONTAINER
    if not state.consul_answers:
        return change(RemoveContainer(name))
    return change(DisableRestartPolicy(name), LeaveConsul(), RemoveContainer(name))


def _end_unit(state: DepartureState) -> Plan:
    changes: list[Change] = [
        WriteFile(paths.CONSUL_MAY_END, NO_RESTART, 0o644),
        DaemonReload(),
    ]
    if state.consul_answers:
        changes.append(LeaveConsul())
    changes += [
        DisableUnit(paths.CONSUL_UNIT),
        RemoveFile(paths.CONSUL_MAY_END),
        DaemonReload(),
    ]
    return change(*changes)

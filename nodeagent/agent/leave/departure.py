"""The plans that `nodeagent leave` shares with a change of role or host name.

Each function returns a plan, or None if it has nothing left to do. They are called in order, and
the first plan is used.
"""

from __future__ import annotations

from dataclasses import replace

from nodeagent.agent.converge.changes import (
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
from nodeagent.agent.converge.consul_changes import DeregisterService, LeaveConsul, UpdateRecord
from nodeagent.agent.converge.plan import Plan, change, wait
from nodeagent.agent.converge.swarm_changes import DemoteThisNode
from nodeagent.agent.leave.observe_before_leaving import DepartureState
from nodeagent.agent.steps.consul import consul_config
from nodeagent.core import paths, port_numbers
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.shared import disruption as shared_disruption
from nodeagent.shared.disruption import Disruption, Objection
from nodeagent.shared.records import kv_keys
from nodeagent.spec.spec import NodeSpec

NO_RESTART_DROP_IN = "[Service]\nRestart=no\n"
# What a demoted node waits for.
AWAITED_DEMOTION = "the Swarm's managers to accept this node as a worker"


# -- the record that this node and the servers exchange


@frozen_dataclass
class LeavingRecord:
    """The key `nodes/NODE/leaving` in Consul, which records how far this node has left."""

    key: str
    index: int  # the key's ModifyIndex, for compare-and-set
    phase: str  # asked (to be drained) | drained | left; "": nothing yet
    swarm_id: str  # the id of its Engine in the Swarm; "-" for none


def read_leaving_record(spec: NodeSpec, state: DepartureState) -> LeavingRecord:
    """Read this node's record; one about an earlier Swarm id of this Engine counts as empty."""
    keys = kv_keys.KvKeys(spec.key_prefix)
    key = keys.leaving(state.node)
    entry = state.entry(key)
    phase, _, recorded_id = entry.value.partition(" ")
    own_id = state.swarm.node_id if state.swarm else ""
    if own_id and own_id != recorded_id:
        return LeavingRecord(key, entry.index, "", own_id)
    return LeavingRecord(key, entry.index, phase, recorded_id or "-")


def write_leaving_record(record: LeavingRecord, phase: str, reason: str) -> Plan:
    """Return the plan that advances the record to another phase, by compare-and-set."""
    text = f"{phase} {record.swarm_id}"
    return change(UpdateRecord(record.key, text, record.index, reason))


# -- the quorums, and the services' data


def objection(
    spec: NodeSpec, state: DepartureState, disruption: Disruption, *, has_quorums: bool = True
) -> Objection | None:
    """Return why this node must not leave or be demoted now; None if it may.

    A worker has no vote in Consul, but somebody may have promoted it to a manager by hand.
    """
    view = shared_disruption.ClusterView(local_data=state.local_data, servers=spec.servers)
    if has_quorums:
        alive = {*state.alive, state.node}
        servers = {name: name in alive for name in state.voters if state.was_server}
        view = replace(view, consul_servers=servers, managers=_managers(state))
    return shared_disruption.objection(view, state.node, disruption)


def can_demote(state: DepartureState) -> bool:
    """Whether the Swarm's managers will have a quorum without this node."""
    view = shared_disruption.ClusterView(managers=_managers(state))
    return shared_disruption.objection(view, state.node, "demote") is None


def _managers(state: DepartureState) -> shared_disruption.Voters:
    """This node is listed by its name in the cluster, and answers: its Engine gave the list."""
    own = state.own_swarm_node
    nodes = [
        replace(node, name=state.node, is_reachable=True) if node == own else node
        for node in state.nodes or ()
    ]
    return shared_disruption.reachable_managers(nodes)


def demote(own: SwarmNode) -> Plan:
    return change(DemoteThisNode(own.id, own.name))


# -- Consul


def start_system_engine(state: DepartureState) -> Plan | None:
    """Start the System Engine, or wait for it: its containers cannot be listed otherwise."""
    if not state.is_system_engine_unreachable:
        return None
    if state.system_engine.active == "inactive":
        return change(StartUnit(paths.SYSTEM_ENGINE_UNIT))
    return wait("the System Engine to answer on its socket")


def start_consul(state: DepartureState, hint: str = "") -> Plan | None:
    """Start Consul and wait for a leader, without which the other nodes cannot be informed.

    `hint` is appended to the waiting message, and says how to continue without Consul.
    """
    if not state.has_consul:
        return None
    if state.consul_answers:
        if state.leader:
            return None
        return wait(f"Consul to have a leader, or no other node learns of this{hint}")
    container_status = state.containers.get(consul_config.CONTAINER)
    if container_status in ("created", "exited"):
        return change(StartContainer(consul_config.CONTAINER))
    unit = state.consul_unit
    if unit.enabled == "enabled" and unit.active == "inactive":
        return change(StartUnit(paths.CONSUL_UNIT))
    return wait(f"Consul to answer on {port_numbers.CONSUL_HTTP}{hint}")


def deregister_services(state: DepartureState) -> Plan | None:
    if not state.services:
        return None
    changes = [DeregisterService(service) for service in state.services]
    return change(*changes)


def leave_consul(state: DepartureState) -> Plan | None:
    """Have Consul leave its cluster and stop, so that the other nodes do not count it as failed.

    Consul exits by itself when it has left, so restarts of its container or unit are disabled
    first.
    """
    if not state.has_consul:
        return None
    if consul_config.CONTAINER in state.containers:
        return _leave_and_remove_container(state)
    return _leave_and_disable_unit(state)


def _leave_and_remove_container(state: DepartureState) -> Plan:
    name = consul_config.CONTAINER
    if not state.consul_answers:
        return change(RemoveContainer(name))
    return change(DisableRestartPolicy(name), LeaveConsul(), RemoveContainer(name))


def _leave_and_disable_unit(state: DepartureState) -> Plan:
    changes: list[Change] = [
        WriteFile(paths.CONSUL_NO_RESTART_DROP_IN, NO_RESTART_DROP_IN, 0o644),
        DaemonReload(),
    ]
    if state.consul_answers:
        changes.append(LeaveConsul())
    changes += [
        DisableUnit(paths.CONSUL_UNIT),
        RemoveFile(paths.CONSUL_NO_RESTART_DROP_IN),
        DaemonReload(),
    ]
    return change(*changes)

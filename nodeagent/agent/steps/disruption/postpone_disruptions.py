"""Postpones any step's plan that would restart, reboot or drain a node while that does harm.

`agent/step_order.py` puts this before the steps, so that none of them has to remember it. A step
that first takes a lock or reports to somebody asks `answer.objection` earlier, too.
"""

from __future__ import annotations

from dataclasses import replace

from nodeagent.agent.converge.changes import (
    Change,
    DisableUnit,
    Reboot,
    RemoveContainer,
    RestartContainer,
    RestartUnit,
    RunContainer,
    StopUnit,
)
from nodeagent.agent.converge.plan import AnyStep, Plan, done, wait
from nodeagent.agent.converge.service_and_node_updates import SetSwarmNode
from nodeagent.agent.converge.swarm_changes import ChangeSwarmNode
from nodeagent.agent.steps.consul.consul_config import CONTAINER
from nodeagent.agent.steps.disruption import observe_quorums_and_data
from nodeagent.core import paths
from nodeagent.machine.protocols import Host
from nodeagent.shared import disruption
from nodeagent.shared.disruption import ClusterView, Disruption, Objection
from nodeagent.spec.spec import NodeSpec

_DISRUPTION_BY_UNIT: dict[str, Disruption] = {
    paths.ENGINE_UNIT: "restart-engine",
    paths.ENGINE_SOCKET_UNIT: "restart-engine",  # docker.service requires it
    paths.CONTAINERD_UNIT: "restart-engine",
    paths.CONSUL_UNIT: "restart-consul",
}
_NAMES: dict[Disruption, str] = {
    "drain": "the drain",
    "restart-consul": "the restart of Consul",
    "restart-engine": "the restart of the Engine",
    "reboot": "the reboot",
}


def guarded(step: AnyStep) -> AnyStep:
    return replace(step, guard=_postpone_if_harmful)


def disruption_of(change: Change) -> Disruption | None:
    """Return what a change does to a node's daemons or tasks; None if it leaves them running."""
    match change:
        case Reboot():
            return "reboot"
        case RestartUnit(unit=unit) | StopUnit(unit=unit) | DisableUnit(unit=unit):
            return _DISRUPTION_BY_UNIT.get(unit)
        case RestartContainer(name=name) | RemoveContainer(name=name) if name == CONTAINER:
            return "restart-consul"
        case RunContainer(container=container) if container.name == CONTAINER:
            return "restart-consul"
        case SetSwarmNode(availability="drain") if change.node.availability != "drain":
            return "drain"
        case ChangeSwarmNode(availability="drain"):
            return "drain"
    return None


def postponed(disruption: Disruption, objection: Objection) -> Plan:
    """Return the plan of a step whose change has to wait.

    A Consul whose restart waits has a leader, so the later steps go on: among them is the one that
    removes the server which is missing.
    """
    reason = objection.summary
    if disruption == "restart-consul":
        notice = f"{_NAMES[disruption]} is postponed: {reason}"
        return done(notice, notice=notice, code=objection.code)
    return wait(f"{_NAMES[disruption]}, which is postponed: {reason}", code=objection.code)


def _postpone_if_harmful(spec: NodeSpec, host: Host, plan: Plan) -> Plan:
    for change in plan.changes:
        disruption = disruption_of(change)
        if disruption is None:
            continue
        if isinstance(change, (SetSwarmNode, ChangeSwarmNode)):
            objection = _objection_to_drain(spec, host, change)
        else:
            objection = observe_quorums_and_data.own_objection(spec, host, disruption)
        if objection is not None:
            return postponed(disruption, objection)
    return plan


def _objection_to_drain(
    spec: NodeSpec, host: Host, change: SetSwarmNode | ChangeSwarmNode
) -> Objection | None:
    """A manager can drain any node."""
    if change.is_forced:
        return None
    node_id = change.node.id if isinstance(change, SetSwarmNode) else change.node_id
    nodes = host.engine.swarm_nodes()
    name = next((node.name for node in nodes if node.id == node_id), "")
    view = ClusterView(local_data=observe_quorums_and_data.swarm_local_data(spec, host, nodes))
    return disruption.objection(view, name, "drain")

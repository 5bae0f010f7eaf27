"""Says which placement constraints a node does not meet, and what it has instead.

There is no fix: only the owner knows whether the constraint, a label or the set of nodes is wrong.
"""

from __future__ import annotations

from collections.abc import Iterator

from nodeagent.agent.features.service_failures.tasks import Swarm
from nodeagent.diagnose.service_failures.failure_types import Obstacle, join_names
from nodeagent.machine.swarm.nodes import (
    ENGINE_LABELS,
    NODE_LABELS,
    Constraint,
    SwarmNode,
    attributes,
    parse_constraints,
)
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.backups import holds
from nodeagent.shared.disruption import local_mounts
from nodeagent.shared.findings import Advice


def unmet_constraints(swarm: Swarm, service: SwarmService, node: SwarmNode) -> Iterator[Obstacle]:
    """Yield an obstacle for each constraint of a service that a node does not meet."""
    for constraint in parse_constraints(service.template):
        if constraint.is_met_by(node):
            continue
        cause = f"no node meets its constraint {constraint.text}"
        if any(constraint.is_met_by(other) for other in swarm.nodes):
            cause = f"no node that meets its constraint {constraint.text} meets the others too"
        notes = tuple(_notes(swarm, service))
        if constraint.text == holds.constraint(service.name):
            cause = "it waits for its volumes to be restored"
            notes = ("nodeagent status on a server says how to restore them, or to start it empty",)
        yield Obstacle(
            kind="constraint",
            cause=cause,
            detail=f"does not meet {constraint.text}: {_describe_value(constraint, node)}",
            advice=Advice(notes=notes),
        )


def _describe_value(constraint: Constraint, node: SwarmNode) -> str:
    values = attributes(node)
    if constraint.key in values:
        return f"its {constraint.key} is {values[constraint.key] or 'empty'}"
    labels = []
    for key, value in values.items():
        is_ours = key.startswith(f"{NODE_LABELS}nodeagent.")
        if key.startswith((NODE_LABELS, ENGINE_LABELS)) and not is_ours:
            labels.append(f"{key}={value}")
    if constraint.is_on_label:
        return (
            f"it has no such label, only {join_names(labels)}" if labels else "it has no such label"
        )
    return (
        f"the Swarm knows no attribute {constraint.key}, "
        f"and a label is written {NODE_LABELS}{constraint.key}"
    )


def _notes(swarm: Swarm, service: SwarmService) -> Iterator[str]:
    yield "to run it, correct the constraint in its stack file, or give it a node that meets it"
    earlier_nodes = [swarm.node_of(task).name for task in swarm.tasks_of(service) if task.node_id]
    if earlier_nodes:
        yield f"its earlier tasks were on {join_names(earlier_nodes)}"
    if local_mounts(service):
        yield "its volumes and bind mounts do not move with it"

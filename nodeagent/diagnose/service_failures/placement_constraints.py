"""Explains which placement constraints a node does not meet, and what would change that."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from dataclasses import replace
from difflib import SequenceMatcher

from nodeagent.agent.features.service_failures.swarm_lookup import Swarm
from nodeagent.diagnose.service_failures.failure_types import on_server
from nodeagent.diagnose.service_failures.scheduling_obstacle import Obstacle
from nodeagent.machine.model import short_hostname
from nodeagent.machine.swarm.constraints import (
    NODE_LABELS,
    Constraint,
    attributes,
    parse_constraints,
)
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.disruption.mounts_that_count_as_data import local_mounts
from nodeagent.shared.findings import Advice

MIN_SIMILARITY = 0.8  # of a misspelt word, by difflib: one wrong letter in five
# What people write, and what nodes report.
SYNONYMS = {"master": "manager", "server": "manager", "amd64": "x86_64", "arm64": "aarch64"}


def unmet_constraints(swarm: Swarm, service: SwarmService, node: SwarmNode) -> Iterator[Obstacle]:
    """Yield an obstacle for each constraint of a service that a node does not meet."""
    for constraint in parse_constraints(service.template):
        if constraint.is_met_by(node):
            continue
        cause = f"no node meets its constraint {constraint.text}"
        if any(constraint.is_met_by(other) for other in swarm.nodes):
            cause = f"no node that meets its constraint {constraint.text} meets the others too"
        detail = f"does not meet {constraint.text}: {_describe_value(constraint, node)}"
        obstacle = Obstacle(kind="constraint", cause=cause, detail=detail)
        yield _with_fix(obstacle, constraint, swarm, service, node)


def _describe_value(constraint: Constraint, node: SwarmNode) -> str:
    actual = attributes(node).get(constraint.key)
    if actual is not None:
        return f"its {constraint.key} is {actual or 'empty'}"
    if constraint.is_on_label:
        return "it has no such label"
    return f"the Swarm knows no attribute {constraint.key}"


def _with_fix(
    obstacle: Obstacle, constraint: Constraint, swarm: Swarm, service: SwarmService, node: SwarmNode
) -> Obstacle:
    """Add what lets the service run on this node, unless only its owner can decide that."""
    remove = ("--constraint-rm", constraint.text)
    has_data = bool(local_mounts(service))
    intended = _intended_constraint(constraint, node, has_data=has_data)
    if intended:
        return replace(
            obstacle,
            advice=Advice(notes=(f"{node.name} would meet {intended}",)),
            flags=(*remove, "--constraint-add", intended),
            is_misspelling=True,
        )
    is_label_missing = constraint.key not in attributes(node) and constraint.wants_equal
    needs_label = constraint.key.startswith(NODE_LABELS) and is_label_missing
    has_run_only_here = {task.node_id for task in swarm.tasks_of(service) if task.node_id} == {
        node.id
    }
    if has_data and not (needs_label and has_run_only_here):
        note = "choose its node yourself: its volumes and bind mounts do not move with it"
        return replace(obstacle, advice=Advice(notes=(note,)))
    if needs_label:
        label = f"{constraint.key.removeprefix(NODE_LABELS)}={constraint.value}"
        command = ["docker", "node", "update", "--label-add", label, node.hostname]
        note = f"the fix gives the label to {node.name}; name another node if that is meant"
        advice = Advice(fix=(on_server(shlex.join(command)),), notes=(note,))
        return replace(obstacle, advice=advice)
    return replace(obstacle, advice=Advice(notes=("the fix removes the constraint",)), flags=remove)


def _intended_constraint(constraint: Constraint, node: SwarmNode, *, has_data: bool) -> str:
    """Return a constraint that the node meets and that this one is a misspelling of; or ""."""
    if not constraint.wants_equal:
        return ""
    wanted = constraint.value.lower()
    for key, value in attributes(node).items():
        is_same_value = value.lower() in (wanted, SYNONYMS.get(wanted))
        if key != constraint.key:
            names = key.rpartition(".")[2], constraint.key.rpartition(".")[2]
            is_meant = is_same_value and _is_similar(*names)
        elif key == "node.hostname" and short_hostname(wanted) == node.name:
            is_meant = True
        else:  # a similar name may be that of another node, which has the data
            is_meant = is_same_value or (not has_data and _is_similar(value, wanted))
        if is_meant:
            return f"{key}=={value}"
    return ""


def _is_similar(one: str, other: str) -> bool:
    """Whether two words differ as by a typing error. `worker1` and `worker2` do not."""
    if re.findall(r"\d+", one) != re.findall(r"\d+", other):
        return False
    return SequenceMatcher(None, one.lower(), other.lower()).ratio() >= MIN_SIMILARITY

"""Evaluates placement constraints as swarmkit's manager/constraint/constraint.go does.

tests/campaigns/versions/test_placement.py holds this to a real Swarm.
"""

from __future__ import annotations

import ipaddress
import re

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.task_template import TaskTemplate

NODE_LABELS = "node.labels."
ENGINE_LABELS = "engine.labels."


@frozen_dataclass
class Constraint:
    """A constraint such as `node.role == manager`."""

    text: str  # as the spec has it, which is what `--constraint-rm` wants
    key: str  # in lower case, but for a label's name
    wants_equal: bool
    value: str

    @property
    def is_on_label(self) -> bool:
        return self.key.startswith((NODE_LABELS, ENGINE_LABELS))

    def is_met_by(self, node: SwarmNode) -> bool:
        actual = attributes(node).get(self.key, "" if self.is_on_label else None)
        if actual is None:
            return False
        if self.key != "node.ip":
            return (actual.lower() == self.value.lower()) == self.wants_equal
        try:
            network = ipaddress.ip_network(self.value, strict=False)
            return (ipaddress.ip_address(actual) in network) == self.wants_equal
        except ValueError:
            return False


def parse_constraints(template: TaskTemplate) -> list[Constraint]:
    """Return the constraints in a task's spec."""
    constraints = []
    for text in template.constraints:
        key, operator, value = text.partition("==" if "==" in text else "!=")
        prefix, label = re.findall(r"(?is)^(\w+\.labels\.|.*)(.*)", key.strip())[0]
        constraints.append(
            Constraint(text, prefix.lower() + label, operator == "==", value.strip())
        )
    return constraints


def meets_constraints(template: TaskTemplate, node: SwarmNode) -> bool:
    return all(constraint.is_met_by(node) for constraint in parse_constraints(template))


def attributes(node: SwarmNode) -> dict[str, str]:
    """Return a node's value for each key that a constraint can have."""
    description = node.description
    return {
        "node.id": node.id,
        "node.hostname": node.hostname,
        "node.role": node.role,
        **{NODE_LABELS + name: value for name, value in node.labels.items()},
        "node.ip": node.seen_address,
        "node.platform.os": description.platform.os,
        "node.platform.arch": description.platform.architecture,
        **{ENGINE_LABELS + name: value for name, value in description.engine_labels.items()},
    }

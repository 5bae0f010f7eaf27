"""The nodes of a native Swarm, as a manager reports them, and placement constraints."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Mapping
from dataclasses import field

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.json_records import JsonView, attribute, mapping, text, views
from nodeagent.core.json_text import nested_object
from nodeagent.machine.docker.timestamps import read_time
from nodeagent.machine.model import JsonObject, short_hostname
from nodeagent.machine.swarm.services import Platform, Resources, TaskTemplate

# A manager sets it to its own id: see agent/steps/manager_copy.py.
DAMAGED_COPY_LABEL = "nodeagent.damaged-copy"


class Plugin(JsonView):
    kind = text("Type")  # Log | Network | Volume
    name = text("Name")


class NodeDescription(JsonView):
    """The description that a node's Engine reports."""

    hostname = text("Hostname")
    platform = attribute("Platform", Platform)
    resources = attribute("Resources", Resources)
    engine_version = text("Engine.EngineVersion")
    engine_labels = mapping("Engine.Labels")
    plugins = views("Engine.Plugins", Plugin)


@frozen_dataclass
class SwarmNode:
    """One entry of `GET /nodes`.

    A node that has left stays listed as down until it is removed. If it joins again it is listed a
    second time, with the same name and a different id.
    """

    id: str
    name: str  # its host name, without a domain and in lower case
    role: str  # manager | worker: the desired role, which it may not have yet
    state: str  # ready | down | unknown | disconnected
    availability: str = "active"  # active | pause | drain
    address: str = ""  # that a manager advertises; else `seen_address`
    is_reachable: bool = False  # a manager that takes part in their quorum
    is_leader: bool = False
    labels: Mapping[str, str] = field(default_factory=dict)  # `docker node update --label-add`
    # From which it connects to a manager; the leader's own can be 0.0.0.0 or 127.0.0.1.
    seen_address: str = field(default="", compare=False)
    description: NodeDescription = field(default_factory=NodeDescription, compare=False)
    is_raft_member: bool = field(default=False, compare=False)  # reachable or not
    updated_at: float = field(default=0.0, compare=False)  # in s since 1970, by a manager's clock
    has_namesake: bool = field(default=False, compare=False)  # set by `SwarmListing`

    @classmethod
    def from_api(cls, entry: JsonObject) -> SwarmNode:
        """Parse an entry; an empty one gives a node without a name that is down."""
        spec, status = nested_object(entry, "Spec"), nested_object(entry, "Status")
        manager = nested_object(entry, "ManagerStatus")
        description = NodeDescription(entry.get("Description"))
        seen_address = status.get("Addr") or ""
        return cls(
            id=entry.get("ID") or "",
            name=short_hostname(description.hostname),
            role=spec.get("Role") or "",
            state=status.get("State") or "down",
            availability=spec.get("Availability") or "active",
            address=str(manager.get("Addr") or "").rpartition(":")[0] or seen_address,
            is_reachable=manager.get("Reachability") == "reachable",
            is_leader=bool(manager.get("Leader")),
            labels=spec.get("Labels") or {},
            seen_address=seen_address,
            description=description,
            is_raft_member=bool(manager),
            updated_at=read_time(entry.get("UpdatedAt")),
        )

    @property
    def hostname(self) -> str:
        """Its full host name, as constraints and `docker node` expect it."""
        return self.description.hostname or self.name

    @property
    def reference(self) -> str:
        """The word for it in a `docker node` command, which refuses an ambiguous name."""
        return self.id if self.has_namesake else self.hostname

    @property
    def has_damaged_copy(self) -> bool:
        """Whether it is a manager that has found its copy of the Swarm's state damaged."""
        return self.role == "manager" and self.labels.get(DAMAGED_COPY_LABEL) == self.id

    @property
    def is_available(self) -> bool:
        """Whether it can get new tasks."""
        return self.state == "ready" and self.availability == "active"


# -- Placement constraints
#
# They are evaluated as in swarmkit's manager/constraint/constraint.go.
# tests/campaigns/drains/test_placement.py compares the results with a real Swarm.

NODE_LABELS = "node.labels."
ENGINE_LABELS = "engine.labels."


@frozen_dataclass
class Constraint:
    """A constraint such as `node.role == manager`."""

    text: str  # as written in the spec, which `--constraint-rm` requires
    key: str  # in lower case, except for a label's name
    wants_equal: bool
    value: str

    @property
    def is_on_label(self) -> bool:
        return self.key.startswith((NODE_LABELS, ENGINE_LABELS))

    def is_met_by(self, node: SwarmNode) -> bool:
        actual: str | None
        if self.key.startswith(NODE_LABELS):  # a node has a label for each of its volumes
            actual = node.labels.get(self.key.removeprefix(NODE_LABELS), "")
        else:
            actual = _described(node).get(self.key, "" if self.is_on_label else None)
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
    for written in template.constraints:
        key, operator, value = written.partition("==" if "==" in written else "!=")
        prefix, label = re.findall(r"(?is)^(\w+\.labels\.|.*)(.*)", key.strip())[0]
        constraints.append(
            Constraint(written, prefix.lower() + label, operator == "==", value.strip())
        )
    return constraints


def meets_constraints(template: TaskTemplate, node: SwarmNode) -> bool:
    return all(constraint.is_met_by(node) for constraint in parse_constraints(template))


def attributes(node: SwarmNode) -> dict[str, str]:
    """Return a node's value for each key that a constraint can have."""
    return _described(node) | {NODE_LABELS + name: value for name, value in node.labels.items()}


def _described(node: SwarmNode) -> dict[str, str]:
    description = node.description
    return {
        "node.id": node.id,
        "node.hostname": node.hostname,
        "node.role": node.role,
        "node.ip": node.seen_address,
        "node.platform.os": description.platform.os,
        "node.platform.arch": description.platform.architecture,
        **{ENGINE_LABELS + name: value for name, value in description.engine_labels.items()},
    }

"""Queries on a native Swarm's list of nodes: which entry belongs to a machine, and who votes.

A machine that leaves a Swarm and joins again gets a new id, and its old entry stays until it is
removed. So one machine can have several entries under one name. Each node registers its current id
in Consul's catalogue.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping

from nodeagent.machine.model import Service
from nodeagent.machine.swarm.nodes import SwarmNode

# A node's state according to the Swarm's leader (`docker node ls`, STATUS). The fourth state is
# `disconnected`.
READY = "ready"
DOWN = "down"
UNKNOWN = "unknown"  # it has not reported yet to a leader that was elected a moment ago

# Each node's own registration in Consul's catalogue (its NODE_SERVICE), by node name.
Registrations = Mapping[str, Service]


def managers(nodes: Iterable[SwarmNode]) -> list[SwarmNode]:
    """Return the nodes with a vote in the Swarm; a dead one keeps its vote until it is demoted."""
    return [node for node in nodes if node.role == "manager"]


def by_id(nodes: Iterable[SwarmNode], node_id: str) -> SwarmNode | None:
    for node in nodes:
        if node.id == node_id:
            return node
    return None


def by_name(nodes: Iterable[SwarmNode], name: str) -> list[SwarmNode]:
    """Return every entry under a machine's name, old ones included."""
    return [node for node in nodes if node.name.lower() == name]


def is_id(text: str) -> bool:
    """Whether a text is a valid Swarm node id; root on a worker may write anything."""
    return re.fullmatch(r"[0-9a-z-]{1,50}", text) is not None


def registered_id(service: Service) -> str:
    """Return the Swarm node id that a node has registered in Consul; "" while it has none."""
    id_ = service.meta.get("swarm_node", "")
    return id_ if is_id(id_) else ""


def ids_in_use(registered: Registrations) -> set[str]:
    """Return the Swarm node ids that nodes have registered in Consul."""
    return {registered_id(service) for service in registered.values()}


def former_entries(
    nodes: Iterable[SwarmNode], name: str, in_use: Collection[str]
) -> list[SwarmNode]:
    """Return the unused entries that a machine had in the Swarm before it joined again."""
    former = []
    for node in by_name(nodes, name):
        is_used = node.id in in_use or node.state == READY
        if not is_used:
            former.append(node)
    return former


def is_missing(state: str) -> bool:
    """Whether a node in this state is down. A node that a new leader does not know yet is not."""
    return state not in (READY, UNKNOWN)

"""The nodes of a native Swarm, as its managers list them: whose entry is whose, and the quorum.

Who leaves a Swarm and joins again gets a new id there, and its old entry stays until somebody
removes it. So one machine can have several entries under one name. Which of them is in use, each
node says itself: it registers its id in Consul's catalogue.

The steps `swarm` and `members`, `nodeagent leave` and `diagnose` judge the same list by what stands
here.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping

from nodeagent.machine.model import Service, SwarmNode

# What a manager's leader says of a node (`docker node ls`, STATUS). The fourth state is
# `disconnected`.
READY = "ready"
DOWN = "down"
UNKNOWN = "unknown"  # it has not reported yet to a leader that was elected a moment ago

# What each node registers of itself in Consul's catalogue (its NODE_SERVICE), by its name.
Registrations = Mapping[str, Service]


def managers(nodes: Iterable[SwarmNode]) -> list[SwarmNode]:
    """Those with a vote in the Swarm, dead ones included: a vote lasts until it is taken away."""
    return [node for node in nodes if node.role == "manager"]


def by_id(nodes: Iterable[SwarmNode], node_id: str) -> SwarmNode | None:
    for node in nodes:
        if node.id == node_id:
            return node
    return None


def entries_of(nodes: Iterable[SwarmNode], name: str) -> list[SwarmNode]:
    """Every entry under a machine's name, old ones included."""
    return [node for node in nodes if node.name.lower() == name]


def is_id(text: str) -> bool:
    """Whether a text can be a node's id in a Swarm: a worker's root may write any other."""
    return re.fullmatch(r"[0-9a-z-]{1,50}", text) is not None


def registered_id(service: Service) -> str:
    """The id under which a node is in the Swarm by its own word; "" while it is in none."""
    id_ = service.meta.get("swarm_node", "")
    return id_ if is_id(id_) else ""


def ids_in_use(registered: Registrations) -> set[str]:
    """The ids under which nodes are in the Swarm by their own word."""
    return {registered_id(service) for service in registered.values()}


def former_entries(
    nodes: Iterable[SwarmNode], name: str, in_use: Collection[str]
) -> list[SwarmNode]:
    """What a machine was in the Swarm before it joined again."""
    former = []
    for node in entries_of(nodes, name):
        is_used = node.id in in_use or node.state == READY
        if not is_used:
            former.append(node)
    return former


def is_missing(state: str) -> bool:
    """Whether a node in this state is away; one that a new leader does not know yet is not."""
    return state not in (READY, UNKNOWN)

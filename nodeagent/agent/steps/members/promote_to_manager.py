"""Promotes a worker that has become a server to a manager of the Swarm."""

from __future__ import annotations

from collections.abc import Iterator

from nodeagent.agent.converge.changes import Change
from nodeagent.agent.converge.swarm_changes import ChangeSwarmNode
from nodeagent.agent.steps.members.members_state import (
    MembersState,
)
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.shared import swarm_nodes
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec.spec import NodeSpec


def promote_server(spec: NodeSpec, state: MembersState) -> Iterator[Change]:
    """Promote a worker that has become a server to manager.

    One at a time, and only while every ready manager is reachable: each promotion enlarges the
    quorum.
    """
    ready_nodes = [node for node in state.swarm if node.state == swarm_nodes.READY]
    ready_managers = swarm_nodes.managers(ready_nodes)
    if not all(manager.is_reachable for manager in ready_managers):
        return
    ready_workers = [node for node in ready_nodes if node.role == "worker"]
    for worker in ready_workers:
        if _is_new_server(spec, state, worker):
            reason = f"promote {worker.name.lower()}: it is a server now"
            yield ChangeSwarmNode(worker.id, reason, role="manager")
            return


def _is_new_server(spec: NodeSpec, state: MembersState, entry: SwarmNode) -> bool:
    """Whether this worker's entry belongs to a server of the cluster that is not about to leave.

    Keys that only servers can write decide, not what root on a worker can register.
    """
    name = entry.name.lower()
    keys = KvKeys(spec.key_prefix)
    if name not in state.voters or name not in state.alive:
        return False
    if spec.is_secured and keys.server(name) not in state.entries:
        return False
    if keys.leaving(name) in state.entries:
        return False
    claimed = state.entry(keys.server_swarm_id(name))
    return claimed.value == entry.id and state.is_at_node_address(name, entry)

"""Reports workers that are still in the Swarm, but whose tokens Consul has lost.

A server whose Consul is empty continues as on a new machine: it records the Swarm that it is in,
and creates the tokens that derive from the cluster's secrets. Only a worker knows its own token,
and it does not request another by itself, because servers delete tokens to keep nodes out. So an
operator has to trigger that, and each server shows a notice until then.

This cannot be detected in a classic Swarm, where only Consul knows the nodes.
"""

from __future__ import annotations

import re

from nodeagent.agent.steps.members.members_state import MembersState
from nodeagent.core import paths
from nodeagent.shared import swarm_nodes
from nodeagent.spec.value_types import NODE_NAME_PATTERN

NEW_TOKEN_COMMAND = (
    f"rm {paths.NODE_TOKEN}"  # on such a worker; its agent then requests a new token
)
MAX_NAMES = 5  # in one message


def notice(state: MembersState) -> str:
    """Return a message that names the workers without a token, and the fix; "" for none."""
    workers = _workers_without_token(state)
    if not workers:
        return ""
    names = ", ".join(workers[:MAX_NAMES])
    if len(workers) > MAX_NAMES:
        names += f" and {len(workers) - MAX_NAMES} more"
    return (
        f"Consul has lost its data, or these workers' tokens: {names}; restore its snapshot, or on "
        f"each of them: {NEW_TOKEN_COMMAND}"
    )


def _workers_without_token(state: MembersState) -> list[str]:
    """Return the workers without a token that are alive in gossip and Swarm, at one address.

    A new worker has its token before it joins the Swarm. A server needs none, even if it is a
    worker in the Swarm while its role changes.
    """
    if state.token_holders is None:
        return []
    servers = {member.name for member in state.members if member.server}
    workers = []
    for entry in state.swarm:
        name = entry.name.lower()
        is_ready_worker = entry.role == "worker" and entry.state == swarm_nodes.READY
        has_name = re.fullmatch(NODE_NAME_PATTERN, name) is not None
        has_token = name in state.token_holders or name in servers
        if is_ready_worker and has_name and not has_token and state.is_at_node_address(name, entry):
            workers.append(name)
    return sorted(workers)

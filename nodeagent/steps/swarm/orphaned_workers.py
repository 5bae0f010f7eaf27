"""Workers that Consul has forgotten, though they are still in the Swarm.

A server whose Consul is empty goes on as on a new machine: it records the Swarm that it is in, and
makes the tokens that derive from the cluster's secrets. Only a worker knows its own token, and it
does not ask for another by itself, because servers delete tokens to keep nodes out. So somebody has
to tell it, and each server says so until then.

In a classic Swarm nothing but Consul knows the nodes.
"""

from __future__ import annotations

import re

from nodeagent import paths
from nodeagent.steps.node.identity import NODE_NAME
from nodeagent.steps.swarm import swarm_nodes
from nodeagent.steps.swarm.members_state import MembersState

ASK_AGAIN = f"rm {paths.NODE_TOKEN}"  # on such a worker; its agent then asks for a new token
MAX_NAMES = 5  # in one sentence


def notice(state: MembersState) -> str:
    """Say which workers Consul has forgotten, and what brings them back; "" for none."""
    workers = _forgotten_workers(state)
    if not workers:
        return ""
    names = ", ".join(workers[:MAX_NAMES])
    if len(workers) > MAX_NAMES:
        names += f" and {len(workers) - MAX_NAMES} more"
    return (
        f"Consul has lost its data, or these workers' tokens: {names}; restore its snapshot, or on "
        f"each of them: {ASK_AGAIN}"
    )


def _forgotten_workers(state: MembersState) -> list[str]:
    """Return who is alive in gossip and in the Swarm, at one address, without a token in Consul.

    A new worker has its token before it joins the Swarm.
    """
    if state.token_holders is None:
        return []
    workers = []
    for entry in state.swarm:
        name = entry.name.lower()
        is_ready_worker = entry.role == "worker" and entry.state == swarm_nodes.READY
        has_name = re.fullmatch(NODE_NAME, name) is not None
        has_token = name in state.token_holders
        if is_ready_worker and has_name and not has_token and state.is_at(name, entry):
            workers.append(name)
    return sorted(workers)

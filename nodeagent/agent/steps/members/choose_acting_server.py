"""Chooses the one server that acts for the cluster, and observes the nodes from it.

The acting server is the first by name of those that have a vote and whose own check passes.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from nodeagent.agent.steps.members.members_state import (
    MembersState,
)
from nodeagent.agent.steps.swarm import native_or_classic
from nodeagent.machine.model import NODE_SERVICE
from nodeagent.machine.protocols import Host
from nodeagent.shared.records.drain_records import supports_drains
from nodeagent.spec.spec import NodeSpec


def observe_nodes(
    spec: NodeSpec, host: Host, state: MembersState, *, is_classic: bool
) -> MembersState:
    """Add what the nodes have registered, the cluster's record and the Swarm's list of nodes."""
    return replace(
        state,
        registered=host.consul.registrations(NODE_SERVICE),
        entries=host.consul.get(spec.key_prefix),
        swarm=() if is_classic else host.engine.swarm_nodes(),
    )


def observe_on_drain_server(spec: NodeSpec, host: Host) -> MembersState | None:
    """Return the cluster's state on the server that handles drains and labels; else None.

    That server is chosen like the acting one, but among those whose release supports both. A
    classic Swarm has none.
    """
    if not spec.is_server:
        return None
    registered = host.consul.registrations(NODE_SERVICE)
    unsupported = {node for node, service in registered.items() if not supports_drains(service)}
    # Root on a worker can register anything. Then several servers act, which does no harm.
    unsupported.discard(host.network.hostname())
    state = observe_servers(host, excluded=unsupported)
    if (
        state.acting != state.node
        or native_or_classic.decide(spec, host, host.engine.info()).is_classic
    ):
        return None
    return observe_nodes(spec, host, state, is_classic=False)


def observe_servers(host: Host, excluded: Collection[str] = ()) -> MembersState:
    """Return a state with Consul's members and voters, and the acting server chosen among them."""
    node = host.network.hostname()
    passing = host.consul.passing_nodes(NODE_SERVICE)
    voters = host.consul.voters()  # names by node ids
    state = MembersState(
        node,
        acting="",
        members=host.consul.members(),
        voters=tuple(voters.values()),
        passing=passing,
    )
    own_members = [member for member in state.members if member.name == node]
    has_vote = any(member.node_id in voters for member in own_members)
    candidates = state.alive.intersection(state.voters).difference(excluded)
    if candidates & passing:  # else they may all be waiting for this very step
        candidates &= passing
    acting = min(candidates, default="")
    return replace(state, acting=acting, has_vote=has_vote)

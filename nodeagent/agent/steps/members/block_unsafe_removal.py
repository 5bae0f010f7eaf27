"""Says why a node cannot be removed, or a manager demoted, now."""

from __future__ import annotations

from collections.abc import Sequence

from nodeagent.agent.steps.members.members_state import MembersState
from nodeagent.machine.consul.responses import majority
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.shared import swarm_nodes


def removal_obstacle(state: MembersState, node: str) -> str:
    """Return why a node cannot be removed now, or "".

    The other managers and the other voters that answer have to be a majority of all there are now.
    Then they are a majority of those that remain, too.
    """
    objection = demotion_obstacle(state, state.swarm_entries(node))
    if objection or node not in state.voters:
        return objection
    other_voters = [voter for voter in state.voters if voter != node]
    answering = [voter for voter in other_voters if voter in state.alive]
    remaining = len(answering)
    voters = len(state.voters)
    if remaining >= majority(voters):
        return ""
    return f"only {remaining} of {voters} Consul servers answer without it"


def demotion_obstacle(state: MembersState, entries: Sequence[SwarmNode]) -> str:
    """Return why these entries cannot be demoted now, or ""; workers among them do not matter."""
    managers = swarm_nodes.managers(state.swarm)
    if not any(entry in managers for entry in entries):
        return ""
    other_managers = [manager for manager in managers if manager not in entries]
    answering = [manager for manager in other_managers if manager.is_reachable]
    remaining = len(answering)
    if remaining >= majority(len(managers)):
        return ""
    return f"only {remaining} of {len(managers)} Swarm managers answer without it"

"""Nodes that the Swarm lists as down although their Engines are in it, or under wrong names.

When an Engine returns some 15 s after it went, its manager can take the end of the old session for
one of the new session (swarmkit manager/dispatcher, `register`): the node gets no tasks any more,
until it registers again. It does that when its connection breaks, so each manager cuts those that
such a node has to it. Nothing else is disturbed, and the Engine connects again at once. The
same gives a manager its name back that the leader has taken for another node (`misnamed`).
"""

from __future__ import annotations

from collections.abc import Iterator

from nodeagent import paths
from nodeagent.converge.changes import Change, CutConnections, WriteFile
from nodeagent.converge.grace_period import noted_s
from nodeagent.steps.swarm import swarm_nodes
from nodeagent.steps.swarm.members_state import MembersState

UNHEARD_S = 60.0  # a node that has just started is listed as down for some seconds, too


def reconnect(state: MembersState) -> Iterator[Change]:
    """Yield what has such nodes register again, after UNHEARD_S and then as often."""
    reasons = dict(sorted(_unheard(state)))
    names = " ".join(reasons)
    since_s = noted_s(state.unheard) or 0.0
    noted_names = (state.unheard or "").partition(" ")[2]
    if names == noted_names:
        if not names or state.monotonic_s - since_s < UNHEARD_S:
            return
        for address, reason in reasons.items():
            yield CutConnections(address, paths.SWARM_MANAGER_PORT, reason)
    yield WriteFile(paths.STALE_NODE_STATUS, f"{state.monotonic_s:.0f} {names}", 0o600)


def _unheard(state: MembersState) -> Iterator[tuple[str, str]]:
    """Yield the addresses of nodes that are well, each with what the Swarm wrongly says of it."""
    for node, service in state.registered.items():
        entry = swarm_nodes.by_id(state.swarm, swarm_nodes.registered_id(service))
        if entry is None or node not in state.passing or not state.is_at(node, entry):
            continue
        # Another entry that is not down is that of a node which has just joined anew.
        is_down = all(each.state == swarm_nodes.DOWN for each in state.in_swarm(node))
        is_ready_manager = entry.role == "manager" and entry.state == swarm_nodes.READY
        if entry.name == node and is_down:
            yield entry.address, "the Swarm calls it down"
        elif entry.name != node and is_ready_manager:
            yield entry.address, f"the Swarm calls it {entry.name}"

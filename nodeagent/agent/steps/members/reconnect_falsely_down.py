"""Makes nodes register again that the Swarm wrongly lists as down, or under a wrong name.

When an Engine returns about 15 s after it went away, its manager can mistake the end of the old
session for that of the new one (swarmkit manager/dispatcher, `register`). The node then gets no
tasks until it registers again. It does that when its connection breaks, so each manager cuts its
connections from such a node. Nothing else is disturbed, and the Engine reconnects at once. This
also corrects a manager that the leader has mistaken for another node
(`restart_on_wrong_hostname.py`).
"""

from __future__ import annotations

from collections.abc import Iterator

from nodeagent.agent.converge.changes import Change, CutConnections
from nodeagent.agent.steps.members.members_state import MembersState
from nodeagent.core import port_numbers
from nodeagent.shared import swarm_nodes

GRACE_PERIOD_S = 60.0  # a node that has just started is listed as down for some seconds, too


def reconnect(state: MembersState) -> Iterator[Change]:
    """Yield the changes that make such nodes register again, once in each grace period."""
    reasons = dict(sorted(_wrongly_listed_nodes(state)))
    addresses = " ".join(reasons)
    grace_period = state.stale_status
    if addresses == grace_period.fault:
        elapsed_s = grace_period.elapsed_s(addresses)
        if not addresses or (elapsed_s is not None and elapsed_s < GRACE_PERIOD_S):
            return
        for address, reason in reasons.items():
            yield CutConnections(address, port_numbers.SWARM_MANAGER_PORT, reason)
    yield grace_period.start(addresses)


def _wrongly_listed_nodes(state: MembersState) -> Iterator[tuple[str, str]]:
    """Yield the address of each healthy node that the Swarm lists wrongly, and what is wrong."""
    for node, service in state.registered.items():
        entry = swarm_nodes.by_id(state.swarm, swarm_nodes.registered_id(service))
        if entry is None or node not in state.passing or not state.is_at_node_address(node, entry):
            continue
        # If another entry is not down, the node has just joined again.
        is_down = all(each.state == swarm_nodes.DOWN for each in state.swarm_entries(node))
        is_ready_manager = entry.role == "manager" and entry.state == swarm_nodes.READY
        if entry.name == node and is_down:
            yield entry.address, "the Swarm calls it down"
        elif entry.name != node and is_ready_manager:
            yield entry.address, f"the Swarm calls it {entry.name}"

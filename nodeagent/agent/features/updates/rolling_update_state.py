"""The state of a rolling update, and what both the choice of a node and its slot ask of it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import field

from nodeagent.agent.converge.changes import Change
from nodeagent.agent.converge.consul_changes import UpdateRecord
from nodeagent.agent.steps.members.members_state import MembersState
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import ABSENT, Entry
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.shared import disruption as shared_disruption
from nodeagent.shared import swarm_nodes
from nodeagent.shared.disruption import LocalData
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.update_records import FORCED_SUFFIX, UpdateReport, UpdateSlot
from nodeagent.spec.spec import NodeSpec


@frozen_dataclass
class RollingUpdateState:
    """The cluster as the acting server sees it."""

    cluster: MembersState
    now: float  # in s since 1970
    slot: UpdateSlot
    slot_index: int  # of its entry, for compare-and-set
    reports: Mapping[str, UpdateReport] = field(default_factory=dict)  # by node
    restart_lock: Entry = ABSENT
    tasks: int = 0  # left on the node that has the slot
    missing_tasks: int = 0  # of all the Swarm's services
    local_data: tuple[LocalData, ...] = ()  # only while a node has the slot, or could get it

    @property
    def slot_node_entry(self) -> SwarmNode | None:
        """The Swarm's entry of the node that has the slot; None in a classic Swarm."""
        return self.swarm_entry(self.slot.node)

    def swarm_entry(self, node: str) -> SwarmNode | None:
        """Return the Swarm's entry with the id that a node has registered; None for none."""
        service = self.cluster.registered.get(node)
        if service is None:
            return None
        own_id = swarm_nodes.registered_id(service)
        return swarm_nodes.by_id(self.cluster.swarm_entries(node), own_id)


def write_slot(spec: NodeSpec, state: RollingUpdateState, slot: UpdateSlot, reason: str) -> Change:
    key = KvKeys(spec.key_prefix).update_slot
    return UpdateRecord(key, slot.dump(), state.slot_index, reason)


def open_requests(state: RollingUpdateState, node: str) -> list[str]:
    """Return the requests for this node's updates, made on the node or on a server."""
    slot = state.slot
    requesters = [each for each in slot.requesting_nodes if each in (node, *state.cluster.voters)]
    return [slot.requests.get(requester, "") for requester in requesters]


def is_forced(state: RollingUpdateState, node: str) -> bool:
    return any(request.endswith(FORCED_SUFFIX) for request in open_requests(state, node))


def disruption_of_update(*, stops_containers: bool) -> shared_disruption.Disruption:
    """Return the most that a node's updates can do to it."""
    return "reboot" if stops_containers else "restart-consul"


def objection_to_update(
    spec: NodeSpec, state: RollingUpdateState, node: str
) -> shared_disruption.Objection | None:
    """Return why this node must not be updated now; None if it may."""
    cluster = state.cluster
    view = shared_disruption.ClusterView(
        consul_servers={name: name in cluster.alive for name in cluster.voters},
        managers=shared_disruption.reachable_managers(cluster.swarm),
        local_data=state.local_data,
        servers=spec.servers,
    )
    disruption = disruption_of_update(stops_containers=state.reports[node].stops_containers)
    return shared_disruption.objection(view, node, disruption, is_forced=is_forced(state, node))

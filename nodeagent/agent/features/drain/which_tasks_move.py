"""Decides for one drain which services move first and where to, and whether tasks may stay."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property

from nodeagent.agent.features.drain.service_with_tasks import Workload
from nodeagent.agent.features.earlier_releases import legacy_moves
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.shared import disruption, swarm_nodes
from nodeagent.shared.disruption import LocalData
from nodeagent.shared.records import drain_records
from nodeagent.shared.records.drain_records import CORDON_LABEL, Cordon, DrainRequest

# Stored in `Cordon.unmovable`, and compared by servers of all releases: it must not be reworded.
NO_SUITABLE_NODE = "no other node suits it"


@frozen_dataclass
class Drain:
    """A node that is to be drained, or has been."""

    node: SwarmNode
    request: DrainRequest | None  # None: the drain has ended, so the cordon is to be removed
    swarm: Sequence[SwarmNode]
    workloads: Sequence[Workload]  # all of the Swarm
    now: float  # in s since 1970
    has_attachments: bool  # a standalone container on it is on an overlay network
    local_data: Sequence[LocalData]  # of this node

    @cached_property
    def cordon(self) -> Cordon | None:
        """The node's cordon, if it is for this request; None before the node is paused."""
        cordon = Cordon.from_node(self.node)
        is_ours = cordon is not None and self.request is not None and cordon.id == self.request.id
        return cordon if is_ours else None

    @property
    def is_forced(self) -> bool:
        return self.request is not None and self.request.is_forced

    @property
    def objection(self) -> disruption.Objection | None:
        """Why the node must not be drained now; None if it may, or is drained already."""
        if self.node.availability == "drain":
            return None
        view = disruption.ClusterView(local_data=self.local_data)
        return disruption.objection(view, self.node.name, "drain", is_forced=self.is_forced)

    @property
    def cause(self) -> str:
        """The text that identifies this drain in a `MoveRecord`."""
        return f"{self.node.id}/{self.request.id if self.request else ''}"

    @property
    def is_within_timeout(self) -> bool:
        if self.cordon is None or self.request is None:
            return False
        return abs(self.now - self.cordon.since) < self.request.timeout_s

    @property
    def is_stopped(self) -> bool:
        """Whether the drain is abandoned, because it would degrade a service."""
        return self.cordon is not None and bool(self.cordon.problem) and not self.is_forced

    @property
    def is_paused(self) -> bool:
        return (
            self.cordon is not None
            and self.cordon.availability == self.node.availability == "pause"
        )

    @cached_property
    def target_nodes(self) -> list[SwarmNode]:
        """The other nodes that can get new tasks."""
        return [node for node in self.swarm if is_usable(node) and node.id != self.node.id]

    @cached_property
    def services_to_move(self) -> list[Workload]:
        """The start-first services that would be degraded if the node were drained now."""
        if self.cordon is None or not self.is_paused:
            return []
        keeping_tasks = {node.id for node in self.swarm if _keeps_its_tasks(node)}
        found = []
        for workload in self.workloads:
            running = workload.running_by_node
            has_gap = self.node.id in running and keeping_tasks.isdisjoint(running)
            has_gap = has_gap or self._would_lose_a_replica(workload)
            is_unmovable = workload.name in self.cordon.unmovable
            is_given_up = is_unmovable or self._stays_with_its_data(workload)
            if has_gap and is_start_first(workload) and not is_given_up:
                found.append(workload)
        return found

    @property
    def awaited_services(self) -> list[Workload]:
        """The services that have to move, or whose tasks are being replaced for this drain."""
        names = {workload.name for workload in self.services_to_move}
        for workload in self.workloads:
            if legacy_moves.is_moving_off(workload, self.node.id) or self._is_moving(workload):
                names.add(workload.name)
        return [workload for workload in self.workloads if workload.name in names]

    @property
    def final_availability(self) -> str:
        """The availability that the node is to have when the moves are over.

        For a reboot it is not drained if its tasks had better wait for it, or if it has network
        attachments: the Swarm creates none on a drained node, and the Engine tries only once to
        start such a container at boot.
        """
        assert self.cordon is not None
        if self.is_stopped:
            return self.cordon.original_availability
        if self.cordon.reason != drain_records.REBOOT:
            return "drain"
        if self.has_attachments:
            return self.cordon.original_availability
        keeps_tasks = self.local_data or not self.target_nodes
        return self.cordon.original_availability if keeps_tasks else "drain"

    def has_moved(self, workload: Workload) -> bool:
        """Whether the service was updated for this drain."""
        return workload.record is not None and self.cause in workload.record.causes

    def _is_moving(self, workload: Workload) -> bool:
        """Whether an update for this drain is running, even if the owner has made another since."""
        if self.cordon is None or not self.is_paused or not self.is_within_timeout:
            return False
        if not self.has_moved(workload) or workload.name in self.cordon.unmovable:
            return False
        is_stuck = workload.service.is_paused or workload.has_no_suitable_node
        return not (is_stuck or workload.is_converged)

    def _would_lose_a_replica(self, workload: Workload) -> bool:
        """Whether an update by the owner has failed before the move has reached all replicas.

        Docker's own drain would have started them all elsewhere before that update.
        """
        if not self.has_moved(workload) or workload.valid_record or not workload.service.is_paused:
            return False
        running = workload.running_tasks
        moved = {task.slot for task in running if task.node_id != self.node.id}
        return any(task.slot not in moved for task in running)

    def _stays_with_its_data(self, workload: Workload) -> bool:
        """Whether the node is only rebooted, and the service would start elsewhere without data."""
        if self.cordon is None or self.cordon.reason != drain_records.REBOOT:
            return False
        return any(each.service == workload.name for each in self.local_data)


def is_usable(node: SwarmNode) -> bool:
    """Whether the Swarm can schedule new tasks on a node."""
    return (node.state, node.availability) == (swarm_nodes.READY, "active")


def _keeps_its_tasks(node: SwarmNode) -> bool:
    """Whether a node's tasks will stay: it is usable, or was paused by hand."""
    if node.availability == "pause":
        return CORDON_LABEL not in node.labels
    return is_usable(node)


def is_start_first(workload: Workload) -> bool:
    """Whether it has `order: start-first`, so that a replica may run twice for a while.

    A task that the Swarm would not restart is a job: it must not be repeated, and does not
    count.
    """
    service = workload.as_owner_wrote
    if service.template.restart_condition == "none":
        return False
    return service.is_replicated and service.update_order == "start-first"

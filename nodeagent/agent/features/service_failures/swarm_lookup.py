"""Looks up the tasks of a service or a node, and the service and node of a task."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from nodeagent.agent.features.service_failures.explanation_input import SwarmState
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import ON_NODE_STATES, SwarmService, SwarmTask

_REMOVED_NODE = SwarmNode("", "a node that was removed", role="", state="down")
_REMOVED_SERVICE = SwarmService.with_spec({"Name": "that was removed"})


class Swarm:
    """All services with their tasks, and the nodes by name."""

    def __init__(self, state: SwarmState) -> None:
        self.state = state
        self.now = state.now
        self.services = {service.id: service for service in map(SwarmService, state.services)}
        nodes = [
            replace(node, name=node.name or node.id)
            for node in map(SwarmNode.from_api, state.nodes)
        ]
        self.nodes = sorted(nodes, key=lambda node: (node.name, node.id))
        self._nodes_by_id = {node.id: node for node in nodes}
        self._tasks_by_service: dict[str, list[SwarmTask]] = {}
        self._tasks_by_node: dict[str, list[SwarmTask]] = {}
        for task in {task.id: task for task in map(SwarmTask, state.tasks)}.values():
            self._tasks_by_service.setdefault(task.service_id, []).append(task)
            if task.state in ON_NODE_STATES:
                self._tasks_by_node.setdefault(task.node_id, []).append(task)

    def node(self, node_id: str) -> SwarmNode:
        return self._nodes_by_id.get(node_id, _REMOVED_NODE)

    def node_of(self, task: SwarmTask) -> SwarmNode:
        return self.node(task.node_id)

    def service_of(self, task: SwarmTask) -> SwarmService:
        return self.services.get(task.service_id, _REMOVED_SERVICE)

    def tasks_of(self, service: SwarmService) -> list[SwarmTask]:
        """Return a service's tasks, the oldest first; of a job, those of its last run."""
        tasks = self._tasks_by_service.get(service.id, ())
        of_last_run = [task for task in tasks if task.job_iteration == service.job_iteration]
        return sorted(of_last_run, key=lambda task: task.created_at)

    def slots_of(self, service: SwarmService) -> list[list[SwarmTask]]:
        """Return its tasks by replica, or by node if it is global; in each the oldest first."""
        slots: dict[object, list[SwarmTask]] = {}
        for task in self.tasks_of(service):
            slots.setdefault(task.node_id if service.is_global else task.slot, []).append(task)
        return list(slots.values())

    def tasks_on(self, node: SwarmNode) -> Sequence[SwarmTask]:
        """Return the tasks that hold ports and reservations on a node."""
        return self._tasks_by_node.get(node.id, ())

    def is_running(self, task: SwarmTask) -> bool:
        """The last state of a task stays `running` when its node goes down."""
        return task.is_running and self.node_of(task).state != "down"

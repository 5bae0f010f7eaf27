"""The Swarm's services, tasks and nodes as a manager lists them, with their indexes."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import cached_property
from itertools import pairwise

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import JsonObject, SwarmObjects
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import ON_NODE_STATES, SwarmService, SwarmTask

_REMOVED_NODE = SwarmNode("", "a node that was removed", role="", state="down")
_REMOVED_SERVICE = SwarmService.with_spec({"Name": "that was removed"})


@frozen_dataclass
class SwarmListing:
    """One listing. The tasks include those that have ended, and those of removed services."""

    services: Sequence[SwarmService]
    tasks: Sequence[SwarmTask]
    nodes: Sequence[SwarmNode]
    networks: Sequence[JsonObject] = ()  # `read` leaves them out
    releases: Sequence[JsonObject] = ()  # the stacks' stored ones; likewise

    def __post_init__(self) -> None:
        """Mark the nodes that share a name, as a rebuilt machine does with its former entry."""
        counts = Counter(node.name for node in self.nodes)
        if len(counts) < len(self.nodes):
            marked = [replace(node, has_namesake=counts[node.name] > 1) for node in self.nodes]
            object.__setattr__(self, "nodes", marked)

    @classmethod
    def read(cls, host: Host) -> SwarmListing:
        """List the Swarm on a manager; raises HostError."""
        engine = host.engine
        return cls(engine.swarm_services(), engine.swarm_service_tasks(), engine.swarm_nodes())

    @classmethod
    def of(cls, objects: SwarmObjects) -> SwarmListing:
        services, tasks = map(SwarmService, objects.services), map(SwarmTask, objects.tasks)
        return cls(list(services), list(tasks), list(map(SwarmNode.from_api, objects.nodes)))

    @cached_property
    def by_name(self) -> dict[str, SwarmService]:
        return {service.name: service for service in self.services}

    @cached_property
    def ready_ids(self) -> frozenset[str]:
        """The ids of the nodes that are ready."""
        return frozenset(node.id for node in self.nodes if node.state == "ready")

    def ready_node(self, name: str) -> SwarmNode | None:
        return next(
            (each for each in self.nodes if (each.name, each.state) == (name, "ready")), None
        )

    def node(self, node_id: str) -> SwarmNode:
        """Return a node; a placeholder that is down if it has been removed."""
        return self._nodes_by_id.get(node_id, _REMOVED_NODE)

    def node_of(self, task: SwarmTask) -> SwarmNode:
        return self.node(task.node_id)

    def service_of(self, task: SwarmTask) -> SwarmService:
        return self._services_by_id.get(task.service_id, _REMOVED_SERVICE)

    def is_running(self, task: SwarmTask) -> bool:
        """Whether a task is running. Its state alone stays `running` when its node goes down."""
        return task.is_running and self.node_of(task).state != "down"

    def tasks_on(self, node: SwarmNode) -> list[SwarmTask]:
        """Return the tasks that hold ports and reservations on a node."""
        return [task for task in self._tasks_by_node[node.id] if task.state in ON_NODE_STATES]

    def tasks_of(self, service: SwarmService) -> list[SwarmTask]:
        """Return a service's tasks, the oldest first; of a job, those of its last run."""
        tasks = self.all_tasks_of(service)
        of_last_run = list(filter(service.is_of_last_run, tasks))
        as_written = sorted(of_last_run, key=lambda task: (task.version, task.updated_at))
        if any(first.updated_at > second.updated_at for first, second in pairwise(as_written)):
            return sorted(as_written, key=lambda task: task.is_active)  # the clock was set back
        return sorted(of_last_run, key=lambda task: task.created_at)

    def slots_of(self, service: SwarmService) -> list[list[SwarmTask]]:
        """Return a service's tasks, grouped by replica (by node if global), the oldest first."""
        tasks = self.tasks_of(service)
        slots = _grouped(tasks, lambda task: task.node_id if service.is_global else str(task.slot))
        return list(slots.values())

    def all_tasks_of(self, service: SwarmService) -> list[SwarmTask]:
        return self._tasks_by_service[service.id]

    def assigned_tasks(self, service: SwarmService) -> list[SwarmTask]:
        """Return the service's tasks that have a node and are still meant to run."""
        return [task for task in self.all_tasks_of(service) if task.is_wanted and task.node_id]

    def running_tasks(self, service: SwarmService) -> list[SwarmTask]:
        return [task for task in self.assigned_tasks(service) if task.is_running]

    def nodes_of(self, service: SwarmService) -> list[SwarmNode]:
        """Return the ready nodes that have a task of the service."""
        ids = {task.node_id for task in self.assigned_tasks(service)}
        return [node for node in self.nodes if node.id in ids and node.state == "ready"]

    @cached_property
    def _nodes_by_id(self) -> dict[str, SwarmNode]:
        return {node.id: node for node in self.nodes}

    @cached_property
    def _services_by_id(self) -> dict[str, SwarmService]:
        return {service.id: service for service in self.services}

    @cached_property
    def _tasks_by_service(self) -> defaultdict[str, list[SwarmTask]]:
        return _grouped(self.tasks, lambda task: task.service_id)

    @cached_property
    def _tasks_by_node(self) -> defaultdict[str, list[SwarmTask]]:
        return _grouped(self.tasks, lambda task: task.node_id)


def _grouped(
    tasks: Iterable[SwarmTask], key: Callable[[SwarmTask], str]
) -> defaultdict[str, list[SwarmTask]]:
    groups = defaultdict(list)
    for task in tasks:
        groups[key(task)].append(task)
    return groups

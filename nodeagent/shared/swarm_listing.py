"""The Swarm's services, tasks and nodes as a manager lists them, with their indexes."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property
from typing import TYPE_CHECKING

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService, SwarmTask

if TYPE_CHECKING:
    from nodeagent.shared.records.volume_records import VolumeRestore


@frozen_dataclass
class SwarmListing:
    """One listing. The tasks include those that have ended, and those of removed services."""

    services: Sequence[SwarmService]
    tasks: Sequence[SwarmTask]
    nodes: Sequence[SwarmNode]

    @classmethod
    def read(cls, host: Host) -> SwarmListing:
        """List the Swarm on a manager; raises HostError."""
        engine = host.engine
        return cls(engine.swarm_services(), engine.swarm_service_tasks(), engine.swarm_nodes())

    @cached_property
    def by_name(self) -> dict[str, SwarmService]:
        return {service.name: service for service in self.services}

    def services_of(self, restore: VolumeRestore) -> list[SwarmService]:
        """Return the services that a restore blocks, except jobs, which an update would rerun."""
        return [each for each in self.services if each.name in restore.services and not each.is_job]

    def ready_node(self, name: str) -> SwarmNode | None:
        return next(
            (each for each in self.nodes if (each.name, each.state) == (name, "ready")), None
        )

    def all_tasks_of(self, service: SwarmService) -> list[SwarmTask]:
        return self._tasks_by_service.get(service.id, [])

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
    def _tasks_by_service(self) -> dict[str, list[SwarmTask]]:
        tasks: dict[str, list[SwarmTask]] = {}
        for task in self.tasks:
            tasks.setdefault(task.service_id, []).append(task)
        return tasks

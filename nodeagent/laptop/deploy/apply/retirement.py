"""Retires a stack's jobs, as shared/jobs.py describes, so that the Swarm cannot run them again."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field

from nodeagent.laptop.deploy.apply.locked_changes import LockedChanges
from nodeagent.laptop.deploy.on_node import ServiceRequest
from nodeagent.laptop.deploy.target import DeployTarget
from nodeagent.machine.swarm.services import SwarmService, SwarmTask
from nodeagent.shared import jobs
from nodeagent.shared.swarm_listing import SwarmListing


@dataclass
class Retirement:
    """An error of the Swarm is ignored: an agent has retired that service, or soon will."""

    names: Collection[str]  # of the services that `deploy` has sent, now or in a stored release
    target: DeployTarget
    changes: LockedChanges
    logs: dict[str, str] = field(default_factory=dict)  # that it has read, by the task's id

    def retire_idle(self, swarm: SwarmListing) -> None:
        """Retire what has ended, and the jobs that wait for a node and might start at any time."""
        for service in self.idle(swarm):
            self.retire(swarm, service)

    def idle(self, swarm: SwarmListing) -> list[SwarmService]:
        own = [each for each in swarm.services if each.name in self.names]
        return [e for e in own if jobs.can_be_retired(swarm, e) or _waits_for_a_node(swarm, e)]

    def retire(self, swarm: SwarmListing, service: SwarmService, error: str = "") -> None:
        spec = jobs.retired_spec(swarm, service, self._read_log, error)
        request = ServiceRequest(service.name, spec, id=service.id, expected=service.spec)
        if service.is_swarm_job or service.is_global:
            self.changes.remove_services([service])
            request = ServiceRequest(service.name, spec)
        self.changes.send([], [request])

    def _read_log(self, task: SwarmTask) -> str:
        self.logs[task.id] = self.target.read_log(task.id)
        return self.logs[task.id]


def _waits_for_a_node(swarm: SwarmListing, service: SwarmService) -> bool:
    active = [task for task in swarm.tasks_of(service) if task.is_active]
    return service.is_job and bool(active) and all(task.state == "pending" for task in active)

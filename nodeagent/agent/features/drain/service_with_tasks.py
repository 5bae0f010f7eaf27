"""A service together with its tasks, and what follows from them for moving it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from nodeagent.agent.features.drain.move_record import MoveRecord
from nodeagent.agent.features.earlier_releases import legacy_move_label
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import ABSENT, Entries, Entry, JsonObject
from nodeagent.machine.swarm.nodes import SwarmNode, meets_constraints
from nodeagent.machine.swarm.services import SwarmService, SwarmTask, TaskTemplate
from nodeagent.shared.records.kv_keys import KvKeys

_MAX_ERROR_LENGTH = 160


@frozen_dataclass
class Workload:
    """A service with its tasks."""

    service: SwarmService
    tasks: tuple[SwarmTask, ...]
    entry: Entry = ABSENT  # the KV entry that holds `record`
    record: MoveRecord | None = None  # the owner may have updated the service since
    refusal: str = ""  # why the Swarm has refused to update the service as it is now

    @property
    def name(self) -> str:
        return self.service.name

    @property
    def valid_record(self) -> MoveRecord | None:
        """The record of the last move, unless the owner has updated the service since."""
        is_valid = self.record is not None and self.record.is_valid_for(self.service)
        return self.record if is_valid else None

    @property
    def previous_spec(self) -> JsonObject | None:
        """The spec that the owner expects `docker service rollback` to restore."""
        record = self.valid_record
        return record.previous if record else legacy_move_label.previous_spec(self.service)

    @property
    def as_owner_wrote(self) -> SwarmService:
        """The service's spec, without what release 0.2.0 has changed in it for a move."""
        return SwarmService.with_spec(legacy_move_label.owners_spec(self.service.spec))

    @property
    def wanted_tasks(self) -> list[SwarmTask]:
        """Without those of a job, which are never moved."""
        return [task for task in self.tasks if task.is_wanted and not task.is_wanted_by_job]

    @property
    def running_tasks(self) -> list[SwarmTask]:
        return [task for task in self.wanted_tasks if task.is_running]

    @property
    def running_by_node(self) -> Counter[str]:
        """How many of its tasks run, by the node's id."""
        return Counter(task.node_id for task in self.running_tasks)

    @property
    def is_all_running(self) -> bool:
        return all(task.is_running for task in self.wanted_tasks)

    @property
    def has_surplus_tasks(self) -> bool:
        """Whether a replica has two tasks, as it has during a start-first update."""
        return len({task.slot for task in self.wanted_tasks}) < len(self.wanted_tasks)

    @property
    def is_being_deployed(self) -> bool:
        """Whether it has tasks of two versions, or of another one than its spec."""
        version = _task_version(self.as_owner_wrote.template)
        return any(_task_version(task.template) != version for task in self.wanted_tasks)

    @property
    def is_converged(self) -> bool:
        """Whether each replica is one running task of its spec."""
        return self.is_all_running and not (self.has_surplus_tasks or self.is_being_deployed)

    @property
    def may_be_updated(self) -> bool:
        """Whether an update would do no more than replace tasks that run.

        Otherwise it would resume a paused deployment, or end the monitoring of one. And the Swarm
        never again schedules a task that had no node when its service was updated (swarmkit
        scheduler.go, `noSuitableNode`).
        """
        if (
            self.refusal
            or self.service.is_updating
            or legacy_move_label.has_label(self.service.spec)
        ):
            return False
        return self.is_converged

    @property
    def has_no_suitable_node(self) -> bool:
        """Whether the Swarm finds no node for one of its tasks."""
        return any(
            "no suitable node" in task.error for task in self.wanted_tasks if not task.node_id
        )

    @property
    def has_move_failed(self) -> bool:
        """Whether a task of the recorded update has failed."""
        record = self.record
        if record is None:
            return False
        for task in self.tasks:
            if task.has_ended and task.template.force_update == record.force:
                return True
        # The Swarm may keep no history of tasks.
        is_paused = self.service.is_paused and self.service.template.force_update == record.force
        return is_paused or record.is_rolled_back_by_swarm(self.service)

    def may_run_on(self, node: SwarmNode) -> bool:
        """Whether the node meets its constraints; the Swarm judges all else."""
        return meets_constraints(self.as_owner_wrote.template, node)


def collect(
    services: Iterable[SwarmService], tasks: Iterable[SwarmTask], keys: KvKeys, entries: Entries
) -> list[Workload]:
    """Return the services sorted by name, each with its tasks and its records in Consul."""
    by_service: dict[str, list[SwarmTask]] = {}
    for task in tasks:
        by_service.setdefault(task.service_id, []).append(task)
    workloads = []
    for service in sorted(services, key=lambda service: service.name):
        entry = entries.get(keys.move_record(service.id), ABSENT)
        refused = entries.get(keys.refused_update(service.id), ABSENT)
        version, _, refusal = refused.value.partition(" ")
        workload = Workload(
            service,
            tasks=tuple(by_service.get(service.id, ())),
            entry=entry,
            record=MoveRecord.parse(entry.value),
            refusal=refusal[:_MAX_ERROR_LENGTH] if version == str(service.version) else "",
        )
        workloads.append(workload)
    return workloads


def _task_version(template: TaskTemplate) -> tuple[object, object]:
    """Return the parts of a task's spec that differ between two versions of a service."""
    return template.container, template.force_update

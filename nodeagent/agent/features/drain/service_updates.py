"""The service updates by which a server moves tasks, and its records of them (decision 0026).

Tasks move as with `docker service update --force`: the Swarm replaces them in the configured order,
and only the counter `ForceUpdate` changes in the service's spec. All other updates here follow from
that one. Each update is recorded before it is made.

Restores and moves of volumes change a service's placement, and keep the same record.

Release 0.2.0 moved tasks differently, with a label and a constraint. Its label can still be in a
service's previous spec or in a backup, so this module reads and removes it.
"""

from __future__ import annotations

import copy
import hashlib
import itertools
import json
from collections import Counter
from collections.abc import Iterable
from dataclasses import field, replace

from nodeagent.agent.converge.changes import Change
from nodeagent.agent.converge.cluster_changes import UpdateRecord, UpdateService
from nodeagent.core import json_records, json_text
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import ABSENT, Entries, Entry, JsonObject, Op
from nodeagent.machine.swarm.nodes import SwarmNode, meets_constraints
from nodeagent.machine.swarm.services import (
    SwarmService,
    SwarmTask,
    TaskTemplate,
    with_force_update,
)
from nodeagent.shared.records.drain_records import MOVE_TIMEOUT_S
from nodeagent.shared.records.kv_keys import KvKeys

_MAX_ERROR_LENGTH = 160


# The causes of an update, other than a node's drain.
BALANCE = "balance"
PORTS = "ports"  # releases up to 0.7.0 replaced tasks that lacked their service's ports
VOLUMES = "volumes"  # a restore or a move has changed its placement


@frozen_dataclass
class MoveRecord:
    """The last update that a server has made to a service, or was about to make.

    Every update overwrites the Swarm's `PreviousSpec`, so the record keeps the owner's previous
    spec for `docker service rollback`. It is valid until the owner next updates the service.
    """

    causes: tuple[str, ...]  # BALANCE, PORTS, VOLUMES, or the `Drain.cause` of each node
    since: json_records.Seconds  # since 1970
    force: int  # the `ForceUpdate` of the new tasks
    digest: str  # of the spec without `ForceUpdate`
    version: int  # of the service, just before the update
    counters: tuple[int, int]  # `ForceUpdate` in `Spec` and in `PreviousSpec`, just after it
    previous: JsonObject | None = field(repr=False)  # the owner's; may contain passwords
    # For VOLUMES: digests of the new spec, of the spec that it replaces, and of the one before.
    chain: tuple[str, ...] = ()

    def dump(self) -> str:
        return json_records.dump(self)

    @classmethod
    def parse(cls, text: str) -> MoveRecord | None:
        """Read what `dump` returned; None for anything else."""
        record = json_records.parse(cls, text)
        is_valid = record and len(record.counters) == 2 and len(record.chain) in (0, 3)
        return record if is_valid else None

    @property
    def is_repeated(self) -> bool:
        """Whether the last update wrote the same spec again."""
        return self.counters[0] == self.counters[1]

    def is_valid_for(self, service: SwarmService) -> bool:
        """Whether the service has had no update since, except for rollbacks."""
        if self.chain:  # the update may not have been made yet, or the Swarm has rolled it back
            spec, previous = _exact_digest(service.spec), _exact_digest(service.previous)
            if service.previous is None:
                return spec in self.chain[:2]
            return {spec, previous} in map(set, itertools.pairwise(self.chain))
        if service.version == self.version or self.is_rolled_back_by_swarm(service):
            return True
        return self._force_update_counters(service) in (self.counters, self.counters[::-1])

    def is_rolled_back_by_owner(self, service: SwarmService) -> bool:
        """Whether `docker service rollback` has swapped the two specs that the update left."""
        is_exchanged = self._force_update_counters(service) == self.counters[::-1]
        if self.chain:
            exchanged = (_exact_digest(service.previous), _exact_digest(service.spec))
            is_exchanged = bool(service.previous) and exchanged in itertools.pairwise(self.chain)
        return is_exchanged and service.is_rolled_back and service.version != self.version

    def is_rolled_back_by_swarm(self, service: SwarmService) -> bool:
        """Whether the update has failed under `failure_action: rollback`.

        The Swarm has no `PreviousSpec` then (swarmkit update/updater.go, `rollbackUpdate`).
        """
        if service.previous is not None or service.version == self.version or self.is_repeated:
            return False
        is_earlier_spec = service.template.force_update == self.counters[1]
        return is_earlier_spec and _spec_digest(service.spec) == self.digest

    def _force_update_counters(self, service: SwarmService) -> tuple[int, int] | None:
        """Return the two values of `ForceUpdate`; None if anything else has changed."""
        if service.previous is None:
            return None
        if {_spec_digest(service.spec), _spec_digest(service.previous)} != {self.digest}:
            return None
        return service.template.force_update, service.previous_template.force_update


@frozen_dataclass
class Workload:
    """A service with its tasks, and the servers' records about moving it."""

    service: SwarmService
    tasks: tuple[SwarmTask, ...]
    entry: Entry = ABSENT  # the KV entry that holds `record`
    record: MoveRecord | None = None  # the owner may have updated the service since
    refusal: str = ""  # why the Swarm has refused to update the service as it is now
    must_run_once: bool = False  # two of its tasks could write to one volume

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
        return record.previous if record else _previous_spec(self.service)

    @property
    def as_owner_wrote(self) -> SwarmService:
        """The service's spec, without the changes that release 0.2.0 made for a move."""
        return SwarmService.with_spec(_owners_spec(self.service.spec))

    @property
    def wanted_tasks(self) -> list[SwarmTask]:
        """The tasks that should be running, except those of a job, which are never moved."""
        return [] if self.service.is_job else [task for task in self.tasks if task.is_wanted]

    @property
    def running_tasks(self) -> list[SwarmTask]:
        return [task for task in self.wanted_tasks if task.is_running]

    @property
    def running_by_node(self) -> Counter[str]:
        """The number of running tasks, by node id."""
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
        """Whether any of its tasks has a different version than the service's spec."""
        version = _task_version(self.as_owner_wrote.template)
        return any(_task_version(task.template) != version for task in self.wanted_tasks)

    @property
    def is_converged(self) -> bool:
        """Whether each replica is one running task of its spec."""
        return self.is_all_running and not (self.has_surplus_tasks or self.is_being_deployed)

    @property
    def may_be_updated(self) -> bool:
        """Whether an update would only replace running tasks.

        Otherwise it would resume a paused deployment, or end the monitoring of a deployment. Also,
        the Swarm never schedules a task that had no node when its service was updated (swarmkit
        scheduler.go, `noSuitableNode`).
        """
        if self.refusal or self.service.is_updating or has_legacy_label(self.service.spec):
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
        """Whether the node meets the service's constraints. All else is left to the Swarm."""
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


# -- Updates


def replace_tasks(
    keys: KvKeys, workload: Workload, causes: Iterable[str], now: float, reason: str
) -> list[Change]:
    """Return the changes that make the Swarm replace all tasks of a service."""
    service = workload.service
    used = [service.template.force_update, service.previous_template.force_update]
    used += [task.template.force_update for task in workload.tasks]
    force = max(used) + 1  # so that the new tasks differ from all earlier ones
    record = MoveRecord(
        causes=tuple(causes),
        since=now,
        force=force,
        digest=_spec_digest(service.spec),
        version=service.version,
        counters=(force, service.template.force_update),
        previous=workload.previous_spec,
    )
    spec = with_force_update(service.spec, force)
    return [_write_record(keys, workload, record), _update_service(keys, workload, spec, reason)]


def change_placement(
    keys: KvKeys,
    workload: Workload,
    spec: JsonObject,
    previous: JsonObject | None,
    now: float,
    reason: str,
) -> Change:
    """Return the update to a spec with another placement; a rollback then restores `previous`."""
    service = workload.service
    force = service.template.force_update
    record = MoveRecord(
        causes=(VOLUMES,),
        since=now,
        force=force,
        digest=_spec_digest(spec),
        version=service.version,
        counters=(force, force),
        previous=previous,
        chain=tuple(map(_exact_digest, (spec, service.spec, service.previous))),
    )
    write = Op("cas", keys.move_record(service.id), record.dump(), index=workload.entry.index)
    return UpdateService(service, spec, reason, keys.refused_update(service.id), write)


def complete_rollback(keys: KvKeys, workload: Workload) -> list[Change]:
    """Return the update to the owner's previous spec, if the owner has asked for a rollback."""
    record = workload.valid_record
    if not (record and record.previous and record.is_rolled_back_by_owner(workload.service)):
        return []
    spec = with_force_update(record.previous, record.counters[0])  # the running tasks' counter
    return [_update_service(keys, workload, spec, f"roll {workload.name} back, as its owner asks")]


def follow_up(keys: KvKeys, workload: Workload, *, is_move_wanted: bool) -> list[Change]:
    """Return the update, if any, that a service needs after one of the updates above."""
    service, record = workload.service, workload.valid_record
    if record is None or workload.refusal:
        return []
    if record.chain or record.is_rolled_back_by_owner(service):
        return complete_rollback(keys, workload)
    force = service.template.force_update
    if not is_move_wanted and _has_only_old_tasks_running(workload, record):
        # Only a rollback restores the exact spec of the old tasks: an Engine adds its defaults to
        # one that is written again, and then replaces them all.
        counters = (service.previous_template.force_update, force)
        undone = replace(record, version=service.version, counters=counters)
        reason = f"end the new tasks of {workload.name}; its old ones stay"
        return [
            _write_record(keys, workload, undone),
            _update_service(keys, workload, None, reason),
        ]
    reason = _reason_to_repeat_update(workload, record)
    if not reason:
        return []
    repeated = replace(record, version=service.version, counters=(force, force))
    return [
        _write_record(keys, workload, repeated),
        _update_service(keys, workload, service.spec, reason),
    ]


def _update_service(
    keys: KvKeys, workload: Workload, spec: JsonObject | None, reason: str
) -> Change:
    """Return the change that updates a service to `spec`, or rolls it back if `spec` is None."""
    return UpdateService(workload.service, spec, reason, keys.refused_update(workload.service.id))


def _has_only_old_tasks_running(workload: Workload, record: MoveRecord) -> bool:
    """Whether the recorded update is in progress, and undoing it would stop no running task."""
    if workload.service.template.force_update != record.force or record.is_repeated:
        return False
    running = {task.template.force_update for task in workload.running_tasks}
    return running == {workload.service.previous_template.force_update}


def _reason_to_repeat_update(workload: Workload, record: MoveRecord) -> str:
    """Return why the service has to be updated with its current spec; "" if it need not be."""
    service = workload.service
    if service.is_updating or not workload.is_all_running:
        return ""
    if service.previous is None and record.previous and workload.is_converged:
        return f"let the owner of {workload.name} roll it back again"
    # A new task has failed and its replacement is running, but the paused update also keeps the old
    # task.
    is_resumed = record.is_repeated and record.version != service.version
    if service.update_state and workload.has_surplus_tasks and not is_resumed:
        return f"resume the update of {workload.name}"
    return ""


def _write_record(keys: KvKeys, workload: Workload, record: MoveRecord) -> Change:
    reason = f"record the update of {workload.name}"
    return UpdateRecord(
        keys.move_record(workload.service.id), record.dump(), workload.entry.index, reason
    )


def _spec_digest(spec: JsonObject) -> str:
    """Return a digest of a service's spec that ignores `ForceUpdate`."""
    text = json.dumps(with_force_update(spec, 0), sort_keys=True)
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def _exact_digest(spec: JsonObject | None) -> str:
    """Return a digest of a spec that ignores only the empty placement, which the Engine omits."""
    template = SwarmService.with_spec(spec).template.data
    placement = json_text.nested_object(template, "Placement")
    template = {**template, "Placement": {key: value for key, value in placement.items() if value}}
    text = json.dumps({**(spec or {}), "TaskTemplate": template}, sort_keys=True)
    return hashlib.sha256(text.encode()).hexdigest()[:16]


# -- The legacy label

# To move a service, release 0.2.0 added a constraint `node.id != X`, changed `UpdateConfig`, and
# stored the owner's values and previous spec in this label. Afterwards the label remains in the
# Swarm's `PreviousSpec`. Later releases only read it.
MOVE_LABEL = "nodeagent.move"

_NO_PLATFORM = [{"Architecture": "none", "OS": "none"}]  # kept new tasks from being scheduled
_OVERRIDDEN = {"Order": "start-first", "FailureAction": "pause"}  # in `UpdateConfig`


def remove_legacy_label(keys: KvKeys, workload: Workload, now: float) -> list[Change]:
    """Return the update that restores the owner's spec; nothing while it would cause harm."""
    service = workload.service
    if workload.refusal or not has_legacy_label(service.spec):
        return []
    spec = _owners_spec(service.spec)
    if service.is_rolled_back and service.previous == spec and workload.previous_spec:
        reason = f"roll {workload.name} back, as its owner asks"
        return [_update_service(keys, workload, workload.previous_spec, reason)]
    if workload.is_being_deployed:  # any update would resume that deployment
        return []
    running_slots = {task.slot for task in workload.running_tasks}
    for task in workload.wanted_tasks:
        if task.slot not in running_slots and not task.node_id:  # see `Workload.may_be_updated`
            return []
        # If two tasks match the spec, the Swarm may keep the one that is not running yet.
        is_starting = task.slot in running_slots and bool(task.node_id) and not task.is_running
        if is_starting and _move_age_s(_read_legacy_label(service.spec), now) < MOVE_TIMEOUT_S:
            return []
    return [_update_service(keys, workload, spec, f"give {workload.name} its own spec back")]


def _move_age_s(label: JsonObject, now: float) -> float:
    """Return how long ago the move in a label began; the move's timeout if that is unknown."""
    try:
        return abs(now - json_text.valid_seconds(label.get("since")))
    except (ValueError, TypeError):
        return MOVE_TIMEOUT_S


def has_legacy_label(spec: JsonObject | None) -> bool:
    return MOVE_LABEL in json_text.nested_object(spec or {}, "Labels")


def _read_legacy_label(spec: JsonObject | None) -> JsonObject:
    """Return the label's JSON; an empty object if the label is missing or damaged."""
    try:
        label = json_text.parse(json_text.nested_object(spec or {}, "Labels").get(MOVE_LABEL, ""))
    except ValueError:
        return {}
    return label if isinstance(label, dict) else {}


def _owners_spec(spec: JsonObject) -> JsonObject:
    """Return a spec without the label, and without the changes that the label describes."""
    if not has_legacy_label(spec):
        return spec
    label = _read_legacy_label(spec)
    spec = copy.deepcopy(spec)
    del spec["Labels"][MOVE_LABEL]
    if label.get("phase") not in ("moving", "stopping"):
        return spec
    placement = json_text.nested_object(spec, "TaskTemplate", "Placement")
    added = label.get("constraints", ())
    constraints = [each for each in placement.get("Constraints", ()) if each not in added]
    _set_or_remove(placement, "Constraints", constraints or None)
    if placement.get("Platforms") == _NO_PLATFORM:
        _set_or_remove(
            placement, "Platforms", json_text.nested_object(label, "placement").get("Platforms")
        )
    if not placement and "placement" not in label:
        spec["TaskTemplate"].pop("Placement", None)
    if _OVERRIDDEN.items() <= json_text.nested_object(spec, "UpdateConfig").items():
        _set_or_remove(spec, "UpdateConfig", label.get("update"))
    return spec


def _previous_spec(service: SwarmService) -> JsonObject | None:
    """Return the spec that the owner wrote before the current one; None if there is none."""
    if service.previous is None:
        return None
    previous = _owners_spec(service.previous)
    if previous != _owners_spec(service.spec):
        return previous
    for spec in (service.spec, service.previous):
        if has_legacy_label(spec):
            return json_text.nested_object(_read_legacy_label(spec), "previous") or None
    return previous


def _set_or_remove(values: JsonObject, key: str, value: object) -> None:
    values[key] = value
    if value is None:
        del values[key]

"""The updates that a server makes to a service (decision 0026).

Tasks move as by `docker service update --force`: the Swarm replaces them in the configured order,
and nothing but the counter `ForceUpdate` changes in the spec. All other updates here follow from
that one. Each is recorded before it is made.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from nodeagent.agent.converge.changes import Change
from nodeagent.agent.converge.consul_changes import UpdateRecord
from nodeagent.agent.converge.service_and_node_updates import UpdateService
from nodeagent.agent.features.drain.move_record import MoveRecord, spec_digest
from nodeagent.agent.features.drain.service_with_tasks import Workload
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.services import with_force_update
from nodeagent.shared.records.kv_keys import KvKeys


def replace_tasks(
    keys: KvKeys, workload: Workload, causes: Iterable[str], now: float, reason: str
) -> list[Change]:
    """Have the Swarm replace all tasks of a service."""
    service = workload.service
    used = [service.template.force_update, service.previous_template.force_update]
    used += [task.template.force_update for task in workload.tasks]
    force = max(used) + 1  # so that the new tasks differ from all earlier ones
    record = MoveRecord(
        causes=tuple(causes),
        since=now,
        force=force,
        digest=spec_digest(service.spec),
        version=service.version,
        counters=(force, service.template.force_update),
        previous=workload.previous_spec,
    )
    spec = with_force_update(service.spec, force)
    return [_write_record(keys, workload, record), update(keys, workload, spec, reason)]


def follow_up(keys: KvKeys, workload: Workload, *, is_move_wanted: bool) -> list[Change]:
    """Return the update that a service needs after its tasks were to be replaced, if any."""
    service, record = workload.service, workload.valid_record
    if record is None or workload.refusal:
        return []
    if record.is_rolled_back_by_owner(service):
        if record.previous is None:
            return []
        spec = with_force_update(record.previous, record.counters[0])  # that of the running tasks
        return [update(keys, workload, spec, f"roll {workload.name} back, as its owner asks")]
    force = service.template.force_update
    if not is_move_wanted and _has_only_old_tasks_running(workload, record):
        # Only a rollback restores the exact spec of the old tasks: an Engine adds its defaults to
        # one that is written again, and then replaces them all.
        counters = (service.previous_template.force_update, force)
        undone = replace(record, version=service.version, counters=counters)
        reason = f"end the new tasks of {workload.name}; its old ones stay"
        return [_write_record(keys, workload, undone), update(keys, workload, None, reason)]
    reason = _reason_to_repeat_update(workload, record)
    if not reason:
        return []
    repeated = replace(record, version=service.version, counters=(force, force))
    return [_write_record(keys, workload, repeated), update(keys, workload, service.spec, reason)]


def update(keys: KvKeys, workload: Workload, spec: JsonObject | None, reason: str) -> Change:
    """Give a service a spec, or with None roll it back."""
    return UpdateService(workload.service, spec, reason, keys.refused_update(workload.service.id))


def _has_only_old_tasks_running(workload: Workload, record: MoveRecord) -> bool:
    """Whether the recorded update is under way, and undoing it would end no task that runs."""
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
    # A new task has failed, and the one after it runs: a paused update keeps the old one, too.
    is_resumed = record.is_repeated and record.version != service.version
    if service.update_state and workload.has_surplus_tasks and not is_resumed:
        return f"resume the update of {workload.name}"
    return ""


def _write_record(keys: KvKeys, workload: Workload, record: MoveRecord) -> Change:
    reason = f"record the update of {workload.name}"
    return UpdateRecord(
        keys.move_record(workload.service.id), record.dump(), workload.entry.index, reason
    )

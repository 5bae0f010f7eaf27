"""Selects the services to update now, for all drains together, and the records to delete."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from nodeagent.agent.converge.changes import Change
from nodeagent.agent.converge.consul_changes import DeleteKeys
from nodeagent.agent.features.drain import force_update_and_rollback, move_record
from nodeagent.agent.features.drain.service_with_tasks import Workload
from nodeagent.agent.features.drain.which_tasks_move import NO_SUITABLE_NODE, Drain
from nodeagent.agent.features.earlier_releases import legacy_moves
from nodeagent.machine.model import Entries
from nodeagent.shared.records.drain_records import MOVE_TIMEOUT_S
from nodeagent.shared.records.kv_keys import KvKeys


def plan(keys: KvKeys, workload: Workload, drains: Sequence[Drain], now: float) -> list[Change]:
    """Return the next update of one service, if it needs any."""
    is_move_wanted = _is_move_wanted(workload, drains, now)
    return (
        force_update_and_rollback.follow_up(keys, workload, is_move_wanted=is_move_wanted)
        or legacy_moves.plan(keys, workload, now)
        or _move_off_drained_nodes(keys, workload, drains, now)
    )


def is_moving(workload: Workload, now: float) -> bool:
    """Whether a recent update has tasks that may yet fail; the server checks often meanwhile."""
    record = workload.valid_record
    if record is None or workload.refusal or abs(now - record.since) > MOVE_TIMEOUT_S:
        return False
    return workload.has_surplus_tasks or workload.service.is_updating


def delete_outdated_records(
    keys: KvKeys, entries: Entries, workloads: Sequence[Workload], drains: Sequence[Drain]
) -> Iterator[Change]:
    outdated = {key for key in entries if key.startswith(keys.moves)}
    for workload in workloads:
        if workload.valid_record or any(drain.has_moved(workload) for drain in drains):
            outdated.discard(keys.move_record(workload.service.id))
        if workload.refusal:
            outdated.discard(keys.refused_update(workload.service.id))
    if outdated:
        reason = "delete the records of services that their owner has updated or removed"
        yield DeleteKeys(tuple(sorted(outdated)), reason)


def _move_off_drained_nodes(
    keys: KvKeys, workload: Workload, drains: Sequence[Drain], now: float
) -> list[Change]:
    """Return the update that moves a service off the nodes being drained, if it can move now."""
    leaving = []
    for drain in drains:
        if drain.node.availability == "drain" and drain.node.id in workload.running_by_node:
            return []  # the Swarm is about to start these tasks elsewhere
        if not drain.is_stopped and any(each is workload for each in drain.services_to_move):
            leaving.append(drain)
    if not leaving or not workload.may_be_updated:
        return []
    if not any(map(workload.may_run_on, leaving[0].target_nodes)):
        return []
    names = ", ".join(sorted(drain.node.name for drain in leaving))
    causes = [drain.cause for drain in leaving]
    reason = f"move the tasks of {workload.name} off {names}"
    return force_update_and_rollback.replace_tasks(keys, workload, causes, now, reason)


def _is_move_wanted(workload: Workload, drains: Sequence[Drain], now: float) -> bool:
    """Whether the recorded update is to continue.

    On a node that is drained by force, a new task that is merely slow is not cancelled.
    """
    record = workload.record
    if record is None or move_record.PORTS in record.causes:
        return True  # it is the owner's update, and ends as they have configured
    if workload.has_move_failed:
        return False
    if move_record.BALANCE in record.causes:
        return not workload.has_no_suitable_node and abs(now - record.since) < MOVE_TIMEOUT_S
    for drain in drains:
        if drain.cordon is None or drain.is_stopped or not drain.has_moved(workload):
            continue
        if drain.cordon.unmovable.get(workload.name) != NO_SUITABLE_NODE:
            return True
    return False

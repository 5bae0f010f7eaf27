"""Cleans up services and tasks that release 0.2.0 has moved (see `legacy_move_label.py`).

A move that it began is ended, and `docker service rollback` still restores the version in its
label. A task that it moved keeps the constraint `node.id != X` for as long as it runs, and the
Swarm does not replace such a task when only the service's ports change (swarmkit
orchestrator/task.go, `IsTaskDirty`). So that is done here.
"""

from __future__ import annotations

from collections.abc import Iterable

from nodeagent.agent.converge.changes import Change
from nodeagent.agent.features.drain import force_update_and_rollback
from nodeagent.agent.features.drain.move_record import PORTS
from nodeagent.agent.features.drain.service_with_tasks import Workload
from nodeagent.agent.features.earlier_releases import legacy_move_label
from nodeagent.core import json_text
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.services import Port, SwarmTask
from nodeagent.shared.records.drain_records import MOVE_TIMEOUT_S
from nodeagent.shared.records.kv_keys import KvKeys


def plan(keys: KvKeys, workload: Workload, now: float) -> list[Change]:
    """Return the update that a service needs because of such a move, if any."""
    if workload.refusal:
        return []
    if legacy_move_label.has_label(workload.service.spec):
        return _remove_label(keys, workload, now)
    record = workload.valid_record
    is_tried = record is not None and PORTS in record.causes
    if is_tried or not workload.may_be_updated or not _has_outdated_ports(workload):
        return []
    reason = f"replace the tasks of {workload.name}, which have the ports of an earlier version"
    return force_update_and_rollback.replace_tasks(keys, workload, [PORTS], now, reason)


def is_moving_off(workload: Workload, node_id: str) -> bool:
    """Whether the service has a constraint against the node, and is about to lose it."""
    label = legacy_move_label.read(workload.service.spec)
    is_constrained = f"node.id != {node_id}" in label.get("constraints", ())
    return is_constrained and not (workload.is_being_deployed or workload.refusal)


def moved_tasks(workload: Workload) -> list[SwarmTask]:
    """Return the tasks that have a constraint `node.id != X` which their service lacks."""
    moved = []
    for task in workload.wanted_tasks:
        added = set(task.template.constraints) - set(workload.as_owner_wrote.template.constraints)
        if any(constraint.startswith("node.id != ") for constraint in added):
            moved.append(task)
    return moved


def _remove_label(keys: KvKeys, workload: Workload, now: float) -> list[Change]:
    """Return the update that restores the owner's spec; nothing while that would do harm."""
    service = workload.service
    spec = legacy_move_label.owners_spec(service.spec)
    if service.is_rolled_back and service.previous == spec and workload.previous_spec:
        reason = f"roll {workload.name} back, as its owner asks"
        return [force_update_and_rollback.update(keys, workload, workload.previous_spec, reason)]
    if workload.is_being_deployed:  # any update would resume that deployment
        return []
    running_slots = {task.slot for task in workload.running_tasks}
    for task in workload.wanted_tasks:
        if task.slot not in running_slots and not task.node_id:  # see `Workload.may_be_updated`
            return []
        # Of two tasks that suit the spec, the Swarm may keep the one that does not run yet.
        is_starting = task.slot in running_slots and bool(task.node_id) and not task.is_running
        if is_starting and _move_age_s(legacy_move_label.read(service.spec), now) < MOVE_TIMEOUT_S:
            return []
    return [
        force_update_and_rollback.update(
            keys, workload, spec, f"give {workload.name} its own spec back"
        )
    ]


def _move_age_s(label: JsonObject, now: float) -> float:
    """Return how long ago the move in a label began; the move's timeout if that is unknown."""
    try:
        return abs(now - json_text.valid_seconds(label.get("since")))
    except (ValueError, TypeError):
        return MOVE_TIMEOUT_S


def _has_outdated_ports(workload: Workload) -> bool:
    """Whether moved tasks have the ports of an earlier version of their service.

    The API shows a task's ports only in host mode; otherwise this follows from the last update.
    """
    service, tasks = workload.service, moved_tasks(workload)
    if not tasks:
        return False
    if service.has_new_endpoint:
        return True
    host_ports = [port for port in service.ports if port.mode == "host"]
    return not all(_are_same_ports(host_ports, task.ports) for task in tasks)


def _are_same_ports(wanted: Iterable[Port], published: Iterable[Port]) -> bool:
    """Compare a spec's ports with a task's; the Engine chooses those that the spec leaves open."""
    wanted_keys = {_port_key(port) for port in wanted}
    published_keys = set()
    for protocol, target, number in map(_port_key, published):
        is_named = (protocol, target, number) in wanted_keys
        published_keys.add((protocol, target, number if is_named else 0))
    return published_keys == wanted_keys


def _port_key(port: Port) -> tuple[str, int, int]:
    """Return a port's protocol, target port and published port."""
    return port.protocol, port.target, port.published

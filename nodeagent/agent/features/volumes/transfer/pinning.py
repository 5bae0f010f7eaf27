"""Pins a service to the volumes that a restore or a move has put on a node.

Every update that a restore makes to a service goes through `update`, so that `docker service
rollback` still restores the owner's previous spec.
"""

from __future__ import annotations

from collections.abc import Collection

from nodeagent.agent.converge.changes import Change
from nodeagent.agent.features.drain import service_updates
from nodeagent.agent.features.volumes.cluster_records import ClusterRecords
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.nodes import NODE_LABELS, parse_constraints
from nodeagent.machine.swarm.services import SwarmService, with_constraints
from nodeagent.shared.backups import backup_volumes, holds
from nodeagent.shared.records.volume_records import (
    LOCATION_PREFIX,
    VolumeRestore,
    location_constraint,
)
from nodeagent.shared.volumes.pins import is_among, lacks_limit

_KEYS_OF_ONE_NODE = ("node.hostname", "node.id")


def single_node_constraints(service: SwarmService) -> list[str]:
    constraints = parse_constraints(service.template)
    return [each.text for each in constraints if each.key in _KEYS_OF_ONE_NODE and each.wants_equal]


def pin_of(service: SwarmService, restore: VolumeRestore) -> str:
    """Return the pin that a service has or needs; "" if each of its nodes has its own copy."""
    own = [name for name in backup_volumes.single_volumes(service) if name in restore.names]
    is_follower = service.name in restore.services and backup_volumes.is_single(service)
    if is_follower and not backup_volumes.named_volumes(service):
        own = restore.names  # it only reads the files of the others, or shares a socket with them
    pins = list(map(location_constraint, own))
    present = [pin for pin in pins if is_among(pin, service.template.constraints)]
    return next(iter(present or pins), "")


def pinned(service: SwarmService, restore: VolumeRestore) -> JsonObject:
    """Return a service's spec with its volume's constraint in place of any that names a node."""
    return with_pin(service, pin_of(service, restore), single_node_constraints(service))


def with_pin(service: SwarmService, pin: str, replaced: Collection[str] = ()) -> JsonObject:
    """Return a service's spec with a pin in place of these constraints; unchanged if it is "".

    A pinned writer also gets `max_replicas_per_node: 1`, so that scaling it up cannot start a
    second task on its volume.
    """
    if not pin:
        return service.spec
    constraints = [each for each in service.template.constraints if each not in replaced]
    if not is_among(pin, constraints):
        constraints.append(pin)
    needs_limit = lacks_limit(service) and service.replicas <= 1
    return with_constraints(service, constraints, limit=int(needs_limit))


def refusal_of(records: ClusterRecords, service: SwarmService) -> str:
    """Return why the Swarm has refused to update this version of a service; "" if it has not."""
    return _workload(records, service).refusal


def update(
    records: ClusterRecords, service: SwarmService, spec: JsonObject, now: float, reason: str
) -> list[Change]:
    """Return the change that gives a service another placement, after any pending rollback."""
    keys, workload = records.keys, _workload(records, service)
    if rollback := service_updates.complete_rollback(keys, workload):
        return rollback
    previous = workload.previous_spec
    if previous is not None:
        previous = _with_pins_of(SwarmService.with_spec(spec), SwarmService.with_spec(previous))
    return [service_updates.change_placement(keys, workload, spec, previous, now, reason)]


def _workload(records: ClusterRecords, service: SwarmService) -> service_updates.Workload:
    return service_updates.collect([service], (), records.keys, records.entries)[0]


def _with_pins_of(service: SwarmService, earlier: SwarmService) -> JsonObject:
    """Return an earlier spec without a hold, and pinned as the service is, for a rollback."""
    kept = [each for each in earlier.template.constraints if each != holds.constraint(service.name)]
    earlier = SwarmService.with_spec(with_constraints(earlier, kept))
    present = service.template.constraints
    pins = list(map(location_constraint, backup_volumes.named_volumes(earlier)))
    if not backup_volumes.named_volumes(service):  # it follows another service's volume
        pins += [each for each in present if each.startswith(f"{NODE_LABELS}{LOCATION_PREFIX}")]
    for pin in pins:
        if is_among(pin, present):
            replaced = [each for each in single_node_constraints(earlier) if each not in present]
            return with_pin(earlier, pin, replaced)
    return earlier.spec

"""Pins a service to the volumes that a restore or a move has put on a node."""

from __future__ import annotations

from collections.abc import Collection

from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.nodes import parse_constraints
from nodeagent.machine.swarm.services import SwarmService, with_constraints
from nodeagent.shared.backups import backup_volumes
from nodeagent.shared.records.volume_records import VolumeRestore, location_constraint
from nodeagent.shared.volumes.pins import lacks_limit

_KEYS_OF_ONE_NODE = ("node.hostname", "node.id")


def single_node_constraints(service: SwarmService) -> list[str]:
    constraints = parse_constraints(service.template)
    return [each.text for each in constraints if each.key in _KEYS_OF_ONE_NODE and each.wants_equal]


def pin_of(service: SwarmService, restore: VolumeRestore) -> str:
    """Return the pin that a service has or needs; "" if each of its nodes has its own copy."""
    own = [name for name in backup_volumes.single_volumes(service) if name in restore.names]
    pins = list(map(location_constraint, own))
    present = [each.replace(" ", "") for each in service.template.constraints]
    return next((pin for pin in pins if pin in present), "".join(pins[:1]))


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
    if pin not in [each.replace(" ", "") for each in constraints]:
        constraints.append(pin)
    spec = with_constraints(service, constraints)
    if lacks_limit(service) and service.replicas <= 1:
        spec["TaskTemplate"]["Placement"]["MaxReplicas"] = 1
    return spec

"""Finds the services that have to change nodes together. It has no side effects."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.backups.backup_volumes import is_single
from nodeagent.shared.volumes.locations import Locations
from nodeagent.shared.volumes.pins import has_pin
from nodeagent.shared.volumes.sharing import sharing_groups


def with_companions(
    locations: Locations, services: Sequence[SwarmService], volumes: Collection[str] = ()
) -> list[SwarmService]:
    """Return these services, and all that are tied to them or to these volumes, sorted by name.

    Services are tied if they share files on one node, or if one has the pin of the other's volume.
    """
    found = {each.name: each for each in services}
    movable = [each for each in locations.swarm.services if is_single(each)]
    while True:
        names = {
            *volumes,
            *(name for each in found.values() for name in locations.volumes_of(each)),
        }
        tied = [each for each in movable if any(has_pin(each, name) for name in names)]
        for service in found.values():
            tied += _pinned_to(locations, service, movable)
        homes = {id_ for each in found.values() for id_ in _node_ids(locations, each)}
        nearby = {each.name: each for each in movable if homes & _node_ids(locations, each)}
        for group in sharing_groups(list((nearby | found).values()), locations.shared):
            if any(each.name in found for each in group.services):
                tied += group.services
        added = {each.name: each for each in tied if each.name not in found}
        if not added:
            return [found[name] for name in sorted(found)]
        found |= added


def _pinned_to(
    locations: Locations, service: SwarmService, others: Sequence[SwarmService]
) -> list[SwarmService]:
    """Return the services for whose volumes this service has a pin."""
    return [
        other
        for other in others
        if any(has_pin(service, name) for name in locations.volumes_of(other))
    ]


def _node_ids(locations: Locations, service: SwarmService) -> set[str]:
    """Return the nodes of a service's data, or else those on which it runs or last ran."""
    if location := locations.location_of_service(service):
        return {location.swarm_id}
    placed = [task for task in locations.swarm.tasks_of(service) if task.node_id]
    return {task.node_id for task in locations.swarm.assigned_tasks(service) or placed[-1:]}

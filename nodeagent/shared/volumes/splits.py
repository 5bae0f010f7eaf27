"""Finds the tasks that are meant to share files, but run on different nodes with a copy each.

Only the owner can merge such copies, so they stay as they are. This module has no side effects.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from itertools import combinations

from nodeagent.core.control_characters import one_line
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.findings import join_first
from nodeagent.shared.volumes.locations import Locations, wants_copy_per_node
from nodeagent.shared.volumes.mounts import is_concurrent, is_log, local_mounts
from nodeagent.shared.volumes.pins import MAX_CHOICES
from nodeagent.shared.volumes.problems import DataProblem
from nodeagent.shared.volumes.sharing import node_places, sharing_groups

_NOTES = (
    "to give them the same files, merge the copies on one node, and constrain them to that node",
    "if each is meant to have its own, set `max_replicas_per_node: 1` for replicas, or constrain "
    "the services to different nodes",
)


def find_splits(locations: Locations, reported: Collection[str] = ()) -> list[DataProblem]:
    """Return a warning for each split volume, path or socket, except for those in `reported`."""
    services = [each for each in locations.swarm.services if not wants_copy_per_node(each)]
    services = [each for each in services if not each.is_job]
    services.sort(key=lambda each: each.name)
    found: dict[str, DataProblem] = {}
    for source, users in (*_of_services(locations, services), *_of_replicas(locations, services)):
        is_deliberate = len(locations.nodes_of(source)) > 1
        if not (source in reported or is_deliberate or is_log(source)):
            found.setdefault(source, _describe(locations, source, users))
    return list(found.values())


def _of_replicas(
    locations: Locations, services: Sequence[SwarmService]
) -> Iterator[tuple[str, Sequence[SwarmService]]]:
    for service in filter(is_concurrent, services):
        if len(_nodes_of(locations, service)) > 1:
            for place, mount in node_places(service, locations.shared):
                if mount in local_mounts(service, locations.shared) and not mount.is_read_only:
                    yield place, [service]


def _of_services(
    locations: Locations, services: Sequence[SwarmService]
) -> Iterator[tuple[str, Sequence[SwarmService]]]:
    for stack in sorted({each.stack for each in services} - {""}):
        of_stack = [each for each in services if each.stack == stack]
        for group in sharing_groups(of_stack, locations.shared):
            for pair in combinations(sorted(group.services, key=lambda each: each.name), 2):
                if _are_split(locations, *pair):
                    sources = sharing_groups(pair, locations.shared)[0].sources
                    yield from ((source, pair) for source in sources)


def _are_split(locations: Locations, first: SwarmService, second: SwarmService) -> bool:
    """Whether two services run on different nodes, although the owner allows them a common one."""
    first_nodes, second_nodes = _nodes_of(locations, first), _nodes_of(locations, second)
    may_meet = locations.allowed_ids(first) & locations.allowed_ids(second)
    return bool(first_nodes and second_nodes and may_meet) and first_nodes != second_nodes


def _nodes_of(locations: Locations, service: SwarmService) -> set[str]:
    swarm = locations.swarm
    running = filter(swarm.is_running, swarm.all_tasks_of(service))
    return {swarm.node_of(task).name for task in running}


def _describe(locations: Locations, source: str, users: Sequence[SwarmService]) -> DataProblem:
    names = " and ".join(each.name for each in users)
    subject = f"services {names}" if users[1:] else f"the replicas of service {names}"
    nodes = sorted({name for each in users for name in _nodes_of(locations, each)})
    message = f"{subject} do not share {source}: each of their nodes has its own copy"
    message += f" ({join_first(nodes, MAX_CHOICES)})"
    return DataProblem("split", users[0].name, (source,), one_line(message), notes=_NOTES)

"""Finds the services that have data on a node, and that the Swarm could start on another one.

A task that ends, by a drain or with its Engine, is scheduled anew on any node that suits it. It
finds an empty volume there, and nothing reports that as an error.
"""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from nodeagent.core.control_characters import one_line
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.swarm.nodes import SwarmNode, meets_constraints
from nodeagent.machine.swarm.services import SwarmService, SwarmTask
from nodeagent.shared.disruption.mounts_that_count_as_data import (
    NOTHING_SHARED,
    SharedStorage,
    local_mounts,
)
from nodeagent.shared.records.worker_records import Name


@frozen_dataclass
class Pinning:
    """How to hold a service's tasks to the nodes that they are on; it restarts none of them."""

    commands: tuple[str, ...]  # for a server
    stack_line: str  # for the service's `deploy`, or the next deployment would undo it


@frozen_dataclass
class LocalData:
    """A service that could start away from its data. Workers read this, so it has only names."""

    service: Name
    node: Name  # which has data of it
    hostnames: tuple[Name, ...]  # of the node of each of its tasks, as a constraint has to write it

    @property
    def pinning(self) -> Pinning | None:
        """None if its nodes have different numbers of tasks, which no placement can express."""
        tasks_by_node = Counter(self.hostnames)
        if len(set(tasks_by_node.values())) != 1:
            return None
        update = ("docker", "service", "update", "--detach", "--constraint-add")
        if len(tasks_by_node) == 1:
            constraint = f"node.hostname=={self.hostnames[0]}"
            return Pinning((_command(*update, constraint, self.service),), _placement(constraint))
        label, limit = f"{self.service}.data", tasks_by_node[self.hostnames[0]]
        commands = [
            _command("docker", "node", "update", "--label-add", f"{label}=true", hostname)
            for hostname in tasks_by_node
        ]
        constraint = f"node.labels.{label}==true"
        commands.append(
            _command(*update, constraint, f"--replicas-max-per-node={limit}", self.service)
        )
        return Pinning(tuple(commands), _placement(constraint, f", max_replicas_per_node: {limit}"))


def _command(*words: str) -> str:
    """Root on a worker chooses its host name, so each word is quoted."""
    return one_line(shlex.join(words))


def _placement(constraint: str, more_keys: str = "") -> str:
    return one_line(f"placement: {{constraints: [{constraint}]{more_keys}}}")


def may_leave_data(service: SwarmService, nodes: Sequence[SwarmNode]) -> bool:
    """Whether `find` can name this service; if it can name none, no tasks have to be listed."""
    has_data = service.is_replicated and bool(local_mounts(service))
    return has_data and len(_suitable(service, nodes)) > 1


def find(
    services: Iterable[SwarmService],
    tasks: Iterable[SwarmTask],
    nodes: Sequence[SwarmNode],
    shared_by_node: Mapping[str, SharedStorage],
) -> tuple[LocalData, ...]:
    """Return an entry for each node and service whose task there could start on another node."""
    nodes_by_id = {node.id: node for node in nodes}
    task_nodes: dict[str, list[SwarmNode]] = {}  # by the service's id
    started = set()  # services' ids and nodes' names; a task that is only assigned has no data yet
    for task in tasks:
        node = nodes_by_id.get(task.node_id)
        if task.is_wanted and node is not None:
            task_nodes.setdefault(task.service_id, []).append(node)
            if task.state in ("starting", "running"):
                started.add((task.service_id, node.name))
    found = []
    for service in sorted(services, key=lambda service: service.name):
        if not may_leave_data(service, nodes):
            continue
        own_nodes = task_nodes.get(service.id, [])
        tasks_by_name = Counter(node.name for node in own_nodes)
        limit = service.template.max_replicas_per_node
        with_room = {
            name for name in _suitable(service, nodes) if not limit or tasks_by_name[name] < limit
        }
        hostnames = tuple(sorted(node.hostname for node in own_nodes))
        for name in sorted(tasks_by_name):
            shared = shared_by_node.get(name, NOTHING_SHARED)
            could_move = (service.id, name) in started and with_room - {name}
            if could_move and local_mounts(service, shared):
                found.append(LocalData(service.name, name, hostnames))
    return tuple(found)


def _suitable(service: SwarmService, nodes: Sequence[SwarmNode]) -> set[str]:
    """Return the names of the nodes that meet a service's constraints.

    Those that are down, drained or full count too, since that can change at any moment.
    """
    return {node.name for node in nodes if meets_constraints(service.template, node)}

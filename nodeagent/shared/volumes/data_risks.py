"""Finds the services whose data is at risk, or has been left behind. It has no side effects.

`status` and `diagnose` both use it. Whether a service could start on a node without its data is
decided in shared/disruption.py.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from typing import Literal

from nodeagent.core.control_characters import one_line
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.swarm.nodes import SwarmNode, meets_constraints
from nodeagent.machine.swarm.services import Mount, SwarmService, SwarmTask
from nodeagent.shared.backups import backup_volumes
from nodeagent.shared.records.volume_records import location_label
from nodeagent.shared.volumes.mounts import (
    SharedStorage,
    is_concurrent,
    is_per_replica,
    local_mounts,
    tasks_per_node,
)


@frozen_dataclass
class DataRisk:
    """A setting in a service's spec that could lose or mix up its data."""

    kind: Literal["start-first", "replicas", "ambiguous-name"]
    service: str
    subject: str  # a mount, as `describe_mount` formats it; or the ambiguous name
    services: tuple[str, ...] = ()  # the services that share that name

    @property
    def message(self) -> str:
        if self.kind == "ambiguous-name":
            others = " and ".join(self.services)
            return one_line(f"service {self.service} uses the name {self.subject} of {others}")
        return self.describe_writers(f"two tasks of service {self.service}")

    def describe_writers(self, tasks: str = "two tasks") -> str:
        when = "in an update" if self.kind == "start-first" else "on one node"
        return one_line(f"{tasks} can write to {self.subject} {when}")


def find_risks(services: Sequence[SwarmService], shared: SharedStorage) -> list[DataRisk]:
    """Return the risks, sorted by service. `shared` is the union of all nodes' shared storage."""
    found = [*_ambiguous_names(services)]
    for service in services:
        found += _two_writers(service, shared)
    return sorted(found, key=lambda risk: risk.service)


def describe_mount(mount: Mount) -> str:
    return f"{'volume' if mount.kind == 'volume' else 'mount'} {mount.source}"


# -- Concurrent writers

_PER_TASK = re.compile(r"{{[^}]*\.Task\.(ID|Name)\b")  # in the template of a mount's source


def _two_writers(service: SwarmService, shared: SharedStorage) -> list[DataRisk]:
    """Return the risk, if any, that two tasks of a service write to the same local volume."""
    if tasks_per_node(service) == 1 or service.is_job or is_concurrent(service):
        return []
    for mount in local_mounts(service, shared):
        if mount.is_read_only or _PER_TASK.search(mount.source):
            continue
        if service.replicas > 1 and not is_per_replica(mount):
            return [DataRisk("replicas", service.name, describe_mount(mount))]
        if service.update_order == "start-first":
            return [DataRisk("start-first", service.name, describe_mount(mount))]
    return []


# -- Ambiguous names

_WORD = re.compile(r"[\w.-]+")


def _ambiguous_names(services: Sequence[SwarmService]) -> Iterator[DataRisk]:
    """Yield the names that a service uses, and that two stacks define in its networks.

    An alias that two services of the same stack share is assumed to be intentional.
    """
    holders: dict[str, list[tuple[str, SwarmService]]] = {}  # networks' ids and services, by alias
    for service in services:
        for network in service.networks:
            for alias in network.aliases:
                holders.setdefault(alias.lower(), []).append((network.network_id, service))
    repeated = {alias for alias, held in holders.items() if len(held) > 1}
    for service in services if repeated else ():
        own_networks = {network.network_id for network in service.networks}
        for alias in sorted(repeated & _words_in_settings(service)):
            stacks = {each.name: each.stack for id_, each in holders[alias] if id_ in own_networks}
            if len(set(stacks.values())) > 1 and service.name not in stacks:
                yield DataRisk("ambiguous-name", service.name, alias, tuple(sorted(stacks)))


def _words_in_settings(service: SwarmService) -> set[str]:
    values = [variable.partition("=")[2] for variable in service.template.environment]
    words = _WORD.findall(" ".join((*values, *service.template.arguments)).lower())
    return {word.removeprefix("tasks.") for word in words}


# -- Data left behind


@frozen_dataclass
class LeftData:
    """A running task whose predecessors ran longest on another node, where its data still is."""

    task: SwarmTask
    node: SwarmNode  # of the task
    home: SwarmNode  # of the data
    home_s: float  # how long they have run there


def find_left_data(
    service: SwarmService, tasks: Sequence[SwarmTask], nodes: Collection[SwarmNode]
) -> LeftData | None:
    """Return the first task of a service that has left its data behind; `tasks` is its history.

    This applies to replicas, and to bind mounts that have no record of their location. Otherwise
    that record is used instead.
    """
    for name in backup_volumes.single_volumes(service):
        if not name.startswith("/") or any(location_label(name) in each.labels for each in nodes):
            return None
    nodes_by_id = {node.id: node for node in nodes}
    own = [task for task in tasks if task.service_id == service.id]
    own.sort(key=lambda task: task.created_at)
    used = {task.node_id for task in own if task.is_wanted}
    for task in {task.slot: task for task in own}.values():
        lifetimes: Counter[str] = Counter()
        for earlier in own:
            has_run = earlier.slot == task.slot and earlier is not task and earlier.container_id
            if has_run and earlier.template.mounts == task.template.mounts:
                lifetimes[earlier.node_id] += round(earlier.lifetime_s)
        node = nodes_by_id.get(task.node_id)
        if not (lifetimes and task.is_running and node and node.state != "down"):
            continue
        home_id, home_s = lifetimes.most_common(1)[0]
        home = nodes_by_id.get(home_id)
        # If a constraint excludes that node, the owner has moved the task on purpose.
        if home and home_id not in used and meets_constraints(service.template, home):
            return LeftData(task, node, home, home_s)
    return None

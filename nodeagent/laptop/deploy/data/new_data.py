"""Chooses the nodes for a stack's new data: as few as possible, and those that have its other data.

A stack that is on one node depends on one machine, and its volumes are backed up at the same time.
Different stacks are spread over the nodes. This module has no side effects.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import is_disk_full, is_disk_nearly_full
from nodeagent.laptop.deploy.complete.images import Image
from nodeagent.laptop.deploy.data.directories import Directories
from nodeagent.machine.swarm.nodes import SwarmNode, meets_constraints
from nodeagent.machine.swarm.services import Resources, SwarmService
from nodeagent.machine.volumes.listings import ListedContainer
from nodeagent.shared.records.volume_records import LOCATION_PREFIX
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes import pins

Preference = tuple[bool, int, bool, str]  # of a node; the lowest is the best
_NEARLY_FULL, _FULL = 1, 2


@frozen_dataclass
class NewData:
    """Services that have to run together, and none of whose volumes exists yet."""

    services: Sequence[SwarmService]
    volumes: Sequence[str]
    nodes: Sequence[SwarmNode]  # that their constraints allow, and that have what they mount


@dataclass
class _Load:
    """What some tasks take from a node."""

    reserved: Counter[str] = field(default_factory=Counter)
    ports: dict[str, str] = field(default_factory=dict)  # the service that has each in host mode

    def add(self, service: SwarmService, tasks: int) -> None:
        for resource, amount in _amounts(service.template.reservations).items():
            self.reserved[resource] += amount * tasks
        for port in service.ports if tasks else ():
            if port.mode == "host" and port.published:
                self.ports[f"{port.published}/{port.protocol}"] = service.name

    def take(self, data: NewData) -> _Load:
        """A service that is scaled to 0 will need its room later."""
        for service in data.services:
            self.add(service, 1 if service.is_global else max(service.replicas, 1))
        return self


@frozen_dataclass
class NodeChoice:
    """The choice for one stack."""

    new: Sequence[NewData]
    homes: Mapping[str, int]  # how many of the stack's other volumes each node has, by its id
    services: Sequence[SwarmService]  # in the file
    allowed: Mapping[str, Sequence[SwarmNode]]  # the nodes of the file's other services
    swarm: SwarmListing
    directories: Directories
    images: Mapping[str, Image]
    preferences: Mapping[str, Preference]  # by the node's id
    removed: Collection[str]  # the services that the deployment removes

    def choose(self) -> Iterator[tuple[NewData, SwarmNode, str]]:
        """Yield each with its node, and with a note if that splits the stack's data."""
        left = sorted(self.new, key=lambda data: len(data.nodes))
        used = Counter(self.homes)
        main = next((self.swarm.node(id_) for id_, _ in used.most_common(1)), None)
        while left:
            node, taken = self._next_node(left, used)
            main = main or node
            for data in taken:
                self._loads[node.id].take(data)
                used[node.id] += len(data.volumes)
                is_apart = node != main and node.id not in self.homes
                yield data, node, self._note(data, main) if is_apart else ""
            placed = set(map(id, taken))
            left = [data for data in left if id(data) not in placed]

    def _next_node(
        self, left: Sequence[NewData], used: Counter[str]
    ) -> tuple[SwarmNode, list[NewData]]:
        """Return the best node, and the data that goes there. What fits nowhere comes last."""
        forced = {data.nodes[0].id for data in left if len(data.nodes) == 1}
        for tolerance in (0, _NEARLY_FULL, _FULL, None):
            offers = [(node, self._fitting(left, node, tolerance)) for node in self.swarm.nodes]
            if offers := [(node, taken) for node, taken in offers if taken]:
                break

        def rank(offer: tuple[SwarmNode, list[NewData]]) -> tuple[int, bool, int, Preference]:
            node, taken = offer
            is_needed = node.id in forced
            return -used[node.id], not is_needed, -len(taken), self.preferences[node.id]

        return min(offers, key=rank)

    def _fitting(
        self, left: Sequence[NewData], node: SwarmNode, tolerance: int | None
    ) -> list[NewData]:
        """Return what a node can take. With the `tolerance` None, that is all that may run there.

        Otherwise the node's disk may be fuller than the best one by that many degrees.
        """
        present = self._loads[node.id]
        load, taken = _Load(present.reserved.copy(), dict(present.ports)), []
        for data in (each for each in left if node in each.nodes):
            excess = self._fullness(data, node) - self._least_fullness[data.volumes[0]]
            if tolerance is None or (excess <= tolerance and not self._obstacle(data, node, load)):
                load.take(data)
                taken.append(data)
        return taken

    def _note(self, data: NewData, main: SwarmNode) -> str:
        subject = f"{data.volumes[0]} is not on {main.name} with the stack's other data"
        return f"{subject}, because {self._why_not(data, main)}."

    def _why_not(self, data: NewData, node: SwarmNode) -> str:
        for service in data.services:
            for constraint in pins.unmet_constraints(service, node):
                return f"{service.name} has the constraint {constraint.text}"
        if not node.is_available:
            return "that node takes no new tasks"
        if node not in data.nodes:
            return "that node may lack the image, or a mounted path"
        obstacle = self._obstacle(data, node, self._loads[node.id])
        return obstacle or "that node's disk is nearly full"

    def _obstacle(self, data: NewData, node: SwarmNode, load: _Load) -> str:
        """Return why one of the services would stay pending on a node; "" if none would."""
        for service in data.services:
            if service.name in self.images and not self.images[service.name].runs_on(node):
                return f"the image of {service.name} is not built for that node"
        wanted, offered = _Load().take(data), _amounts(node.description.resources)
        for port in sorted(wanted.ports.keys() & load.ports.keys()):
            return f"{load.ports[port]} has the port {port} there"
        for resource, amount in wanted.reserved.items():
            if amount and amount + load.reserved[resource] > offered[resource]:
                return f"that node has too little unreserved {resource}"
        return ""

    def _fullness(self, data: NewData, node: SwarmNode) -> int:
        """A node that has not answered is assumed to have room."""
        listed = self.directories.listings.get(node.name)
        sources = [self.directories.paths.get(name, name) for name in data.volumes]
        disks = [listed.disks[each] for each in sources if listed and each in listed.disks]
        if any(is_disk_full(disk.free_bytes, disk.size_bytes) for disk in disks):
            return _FULL
        is_tight = any(is_disk_nearly_full(disk.free_bytes, disk.size_bytes) for disk in disks)
        return _NEARLY_FULL if is_tight else 0

    @cached_property
    def _least_fullness(self) -> dict[str, int]:
        """Of the nodes that may have some new data, by its first volume."""
        return {
            data.volumes[0]: min(self._fullness(data, node) for node in data.nodes)
            for data in self.new
        }

    @cached_property
    def _loads(self) -> dict[str, _Load]:
        """By the node's id. The listing lacks the tasks of other stacks, so containers count."""
        services = self.swarm.by_name | {each.name: each for each in self.services}
        for name in (*self.removed, *(each.name for data in self.new for each in data.services)):
            del services[name]
        running = {node.id: self._running_on(node) for node in self.swarm.nodes}
        loads = {node.id: _Load() for node in self.swarm.nodes}
        for name, service in services.items():
            nodes = self.allowed.get(name)
            if nodes is None:
                nodes = [n for n in self.swarm.nodes if meets_constraints(service.template, n)]
            is_idle = service.is_job and name not in self.allowed
            bound = {} if is_idle else _bound_tasks(service, nodes)
            for node_id, load in loads.items():
                load.add(service, bound.get(node_id, running[node_id][name]))
        return loads

    def _running_on(self, node: SwarmNode) -> Counter[str]:
        listed = self.directories.listings.get(node.name)
        containers = map(ListedContainer, listed.containers if listed else ())
        return Counter(each.service for each in containers if each.state == "running")


def preference(node: SwarmNode, unlisted: Collection[SwarmNode]) -> Preference:
    """Spread the stacks, and keep the load off the servers if possible."""
    volumes = sum(label.startswith(LOCATION_PREFIX) for label in node.labels)
    return node in unlisted, volumes, node.role != "worker", node.name


def _bound_tasks(service: SwarmService, nodes: Sequence[SwarmNode]) -> dict[str, int]:
    """Return the numbers of tasks that can only run on a certain node, by its id."""
    if service.is_global:
        return {node.id: 1 for node in nodes}
    return {nodes[0].id: service.replicas} if len(nodes) == 1 else {}


def _amounts(resources: Resources) -> Counter[str]:
    return Counter(
        {"memory": resources.memory_bytes, "CPU": resources.nano_cpus, **resources.generic}
    )

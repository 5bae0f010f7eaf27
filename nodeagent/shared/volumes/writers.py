"""Finds what writes to a volume or a bind mount, and which writers may do so together.

Two database servers on one directory both acknowledge writes, and lose them. Their lock files do
not help, because neither container sees the other's processes. This module has no side effects.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import field

from nodeagent.core.control_characters import one_line
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.swarm.nodes import SwarmNode, meets_constraints
from nodeagent.machine.swarm.services import Mount, SwarmService, SwarmTask, data_name
from nodeagent.shared.backups import holds
from nodeagent.shared.records.volume_records import PlainContainer
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes.mounts import (
    SharedStorage,
    classify_path,
    device_of,
    is_concurrent,
    is_per_replica,
    local_mounts,
    shared_mounts,
)

#: A label that `deploy` gives to each service that writes data. Its value lists the other services
#: of the same stack file that write to the same volumes, separated by commas.
PARTNERS_LABEL = "nodeagent.writes-with"

_PER_SERVICE = re.compile(r"{{[^}]*\.(Service\.|Task\.(ID|Name)\b)")  # in a mount's source
# How long Docker's client may take from one service of a file to the next. It asks the registry
# about each image, so this is short only if nothing else distinguishes the two services.
_SAME_DEPLOYMENT_S = 120.0
_SAME_DEPLOYMENT_OF_COPIES_S = 3.0


@frozen_dataclass
class Directories:
    """What one mount's source is on each node."""

    as_spelled: str  # see `directory_of`
    by_node: Mapping[str, str] = field(default_factory=dict)  # by the id, where it is another

    @property
    def names(self) -> list[str]:
        return list(dict.fromkeys([self.as_spelled, *self.by_node.values()]))

    def on(self, node_id: str) -> str:
        return self.by_node.get(node_id, self.as_spelled)


@frozen_dataclass
class ServiceWriter:
    """A service that has tasks which write to a volume, or that wants such tasks."""

    service: SwarmService
    mount: Mount
    tasks: tuple[SwarmTask, ...]  # that have a node, and are running or about to
    allowed_ids: frozenset[str]  # the nodes that meet its constraints
    is_on_shared_storage: bool
    directories: Directories = Directories("")

    def __str__(self) -> str:
        return one_line(f"service {self.service.name}")

    @property
    def running_ids(self) -> frozenset[str]:
        return frozenset(task.node_id for task in self.tasks)

    @property
    def node_ids(self) -> frozenset[str]:
        """The nodes on which it writes; without a task, those on which it may begin to."""
        return self.running_ids or self.allowed_ids


@frozen_dataclass
class ContainerWriter:
    """A container outside the Swarm, from `docker run` or Compose."""

    container: PlainContainer
    node: SwarmNode
    directories: Directories

    def __str__(self) -> str:
        return one_line(f"container {self.container.name}")

    @property
    def running_ids(self) -> frozenset[str]:
        return frozenset([self.node.id])

    @property
    def node_ids(self) -> frozenset[str]:
        return self.running_ids


Writer = ServiceWriter | ContainerWriter


@frozen_dataclass
class Conflict:
    """Two writers that are not meant to share their volume; they are the same for two replicas."""

    writer: ServiceWriter  # the one that was created later, or that is about to be deployed
    other: Writer
    node_ids: frozenset[str]  # on which they meet


def directory_of(source: str, options: Mapping[str, str], devices: Mapping[str, str]) -> str:
    """Return a mount's path or its volume's name, as far as that is known without its node.

    `devices` are those of the existing volumes, which keep their options whatever a spec says.
    """
    path = devices.get(source) or device_of(options) or source
    return data_name(path) or path


def is_data(directory: str) -> bool:
    """Whether a result of `directory_of` can hold one program's data that others could reach."""
    is_of_machine = directory.startswith("/") and classify_path(directory) != "data"
    return not is_of_machine and not _PER_SERVICE.search(directory)


def written_mounts(service: SwarmService, shared: SharedStorage) -> Iterator[tuple[Mount, bool]]:
    """Yield the mounts to which a service writes data, and whether each is on shared storage."""
    for mount in local_mounts(service, shared):
        if not mount.is_read_only:
            yield mount, False
    for mount in shared_mounts(service, shared):
        if not mount.is_read_only:
            yield mount, True


def service_writers(
    services: Iterable[SwarmService], swarm: SwarmListing, shared: SharedStorage
) -> Iterator[ServiceWriter]:
    """Yield a writer for each such mount of these services, which may only be planned."""
    down = {node.id for node in swarm.nodes if node.state == "down"}
    for service in services:
        mounts = list(written_mounts(service, shared))
        tasks = swarm.all_tasks_of(service)
        if not mounts or not _wants_tasks(service, tasks):
            continue
        active = tuple(t for t in tasks if t.is_active and t.node_id and t.node_id not in down)
        template = holds.without_hold(service).template
        allowed = frozenset(node.id for node in swarm.nodes if meets_constraints(template, node))
        for mount, is_shared in mounts:
            yield ServiceWriter(service, mount, active, allowed, is_shared)


def _wants_tasks(service: SwarmService, tasks: Sequence[SwarmTask]) -> bool:
    """Whether a service will write again: it is not scaled to 0, and has not finished its work."""
    if not (service.is_global or service.replicas):
        return False
    if not tasks or any(task.is_active for task in tasks):
        return True
    last = max(tasks, key=lambda task: task.created_at)
    condition = service.template.restart_condition
    if last.state == "complete":
        return condition == "any" and not service.is_job
    return condition != "none"


# -- Conflicts


def running_conflicts(writers: Sequence[Writer]) -> list[Conflict]:
    """Return the conflicts among the writers of one volume that have tasks now."""
    services = [each for each in writers if isinstance(each, ServiceWriter)]
    services.sort(key=lambda each: (each.service.created_at, each.service.name))
    containers = [each for each in writers if isinstance(each, ContainerWriter)]
    conflicts = []
    for position, writer in enumerate(services):
        if crowded := _nodes_with_two_tasks(writer):
            conflicts.append(Conflict(writer, writer, crowded))
        earlier: list[Writer] = [*services[:position], *containers]
        for other in earlier:
            node_ids = _meeting_nodes(writer, writer.running_ids, other, other.running_ids)
            if node_ids and not _may_share(writer, other) and not _are_of_one_file(writer, other):
                conflicts.append(Conflict(writer, other, node_ids))
    return conflicts


def added_conflicts(
    planned: Sequence[ServiceWriter], replaced: Sequence[ServiceWriter], others: Sequence[Writer]
) -> list[Conflict]:
    """Return the conflicts that the services of one file would add to a volume.

    `replaced` are the present writers that `planned` updates, and `others` stay as they are.
    """
    conflicts = []
    for writer in planned:
        present = [each for each in replaced if each.service.name == writer.service.name]
        for other in others:
            node_ids = _meeting_nodes(writer, writer.allowed_ids, other, other.node_ids)
            is_present = any(
                _meeting_nodes(each, each.allowed_ids | each.running_ids, other, other.node_ids)
                for each in present
            )
            if node_ids and not is_present and not _may_share(writer, other):
                conflicts.append(Conflict(writer, other, node_ids))
    return conflicts


def _meeting_nodes(
    writer: ServiceWriter, own_ids: frozenset[str], other: Writer, other_ids: frozenset[str]
) -> frozenset[str]:
    """Return the other writer's nodes that have the same data as one of this writer's nodes."""
    common = other_ids if writer.is_on_shared_storage and own_ids else own_ids & other_ids
    same = [id_ for id_ in common if writer.directories.on(id_) == other.directories.on(id_)]
    return frozenset(id_ for id_ in same if is_data(writer.directories.on(id_)))


def _nodes_with_two_tasks(writer: ServiceWriter) -> frozenset[str]:
    service = writer.service
    is_exempt = service.is_job or is_concurrent(service) or writer.is_on_shared_storage
    if is_exempt or is_per_replica(writer.mount):
        return frozenset()
    node_ids = [task.node_id for task in writer.tasks if task.desired_state == "running"]
    return frozenset(node_id for node_id in node_ids if node_ids.count(node_id) > 1)


def _may_share(writer: ServiceWriter, other: Writer) -> bool:
    """Whether two writers may share their data, even if they are not from the same file.

    Shared storage is meant for that, except for the same program under two names in one stack.
    """
    if isinstance(other, ContainerWriter):
        return is_concurrent(writer.service) or writer.is_on_shared_storage
    if writer.service.name == other.service.name:  # it mounts the volume twice
        return True
    if is_concurrent(writer.service) or is_concurrent(other.service):
        return True
    if writer.is_on_shared_storage:
        return not (is_same_stack(writer, other) and _is_same_program(writer, other))
    return False


def _are_of_one_file(newer: ServiceWriter, older: Writer) -> bool:
    """Whether two services were deployed together, so that they are meant to share a volume.

    Docker's client and release 0.5.0 do not record that. But they update every service of a file,
    so a service that was renamed has not been updated since its successor was created.
    """
    if not isinstance(older, ServiceWriter) or not is_same_stack(newer, older):
        return False
    first, second = older.service, newer.service
    if PARTNERS_LABEL in first.labels or PARTNERS_LABEL in second.labels:
        return first.name in partners_of(second) or second.name in partners_of(first)
    is_copy = sorted(first.template.environment) == sorted(second.template.environment)
    margin_s = _SAME_DEPLOYMENT_OF_COPIES_S if is_copy else _SAME_DEPLOYMENT_S
    is_left_over = second.created_at - first.updated_at > margin_s
    return not (is_left_over and _is_same_program(newer, older))


def is_same_stack(writer: ServiceWriter, other: Writer) -> bool:
    stack = writer.service.stack
    return isinstance(other, ServiceWriter) and bool(stack) and other.service.stack == stack


def partners_of(service: SwarmService) -> list[str]:
    return str(service.labels.get(PARTNERS_LABEL, "")).split(",")


def _is_same_program(first: ServiceWriter, second: ServiceWriter) -> bool:
    """Whether both run the same image, in any version, with the same command and mount target."""
    return _program(first) == _program(second)


def _program(writer: ServiceWriter) -> tuple[object, ...]:
    template = writer.service.template
    repository = re.sub(r"(:[^/@]*)?(@.*)?$", "", template.image)
    return repository, template.container.get("Command"), template.arguments, writer.mount.target

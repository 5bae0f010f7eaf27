"""Keeps the services of a restored cluster from starting before their volumes are back.

The Swarm starts with one more constraint in each such service, which only the nodes of the backup
meet that had its tasks. A new machine gets the label for it when it has restored the volumes of the
node that it replaces. Once the tasks run, the constraint and the labels are removed.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from nodeagent.agent.converge.changes import Change
from nodeagent.agent.converge.service_and_node_updates import SetSwarmNode, UpdateService
from nodeagent.agent.features.volumes.cluster_records import ClusterRecords
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.raft_store import SwarmStore
from nodeagent.machine.swarm.services import SwarmService, SwarmTask, without_constraint
from nodeagent.shared.backups.mounts_to_back_up import backed_up_mounts, is_source_of
from nodeagent.shared.records.backup_records import FormerNode
from nodeagent.shared.records.volume_records import RestoreOrder

LABEL_PREFIX = "nodeagent.volumes."  # followed by the service's name
LABEL_VALUE = "restored"


@frozen_dataclass
class Swarm:
    """What a manager lists."""

    services: Sequence[SwarmService]
    tasks: Sequence[SwarmTask]
    nodes: Sequence[SwarmNode]

    @classmethod
    def read(cls, host: Host) -> Swarm:
        engine = host.engine
        return cls(engine.swarm_services(), engine.swarm_service_tasks(), engine.swarm_nodes())


def constraint(service: str) -> str:
    return f"node.labels.{LABEL_PREFIX}{service}=={LABEL_VALUE}"


def is_held(service: SwarmService) -> bool:
    return constraint(service.name) in service.template.constraints


def services_with_data(swarm: Swarm, node_id: str) -> tuple[str, ...]:
    """Return the services whose data is on this node, as far as their tasks show.

    Earlier tasks count only for a service that has none on a node now, as when its node is down.
    """
    names = []
    for service in swarm.services:
        if service.is_job or not backed_up_mounts(service):
            continue
        tasks = [task for task in swarm.tasks if task.service_id == service.id and task.node_id]
        wanted = [task for task in tasks if task.is_wanted]
        if any(task.node_id == node_id for task in wanted or tasks):
            names.append(service.name)
    return tuple(sorted(names))


def with_holds(
    store: SwarmStore, services: Iterable[SwarmService], nodes: Sequence[FormerNode]
) -> SwarmStore:
    """Return the store that a restored Swarm starts with, so that no task comes before a hold."""
    for service in services:
        with_data = [node for node in nodes if service.name in node.services_with_data]
        if with_data and not is_held(service):
            store = store.with_constraint(service.id, constraint(service.name))
        for node in with_data:
            label = f"{LABEL_PREFIX}{service.name}"
            store = store.with_node_label(node.swarm_node_id, label, LABEL_VALUE)
    return store


def changes(records: ClusterRecords, swarm: Swarm) -> Iterator[Change]:
    """Yield the changes that label the nodes that have their volumes, and end the holds."""
    held = [service for service in swarm.services if is_held(service)]
    for node in swarm.nodes:
        labels = {
            name: value
            for name, value in node.labels.items()
            if not name.startswith(LABEL_PREFIX)
            or any(name == f"{LABEL_PREFIX}{service.name}" for service in held)
        }
        for service in held:
            # The replicas of a service would all go to the first node that has the label.
            may_start = service.is_global or not _is_awaited(service, records)
            if may_start and node.state == "ready" and _has_volumes(node.name, service, records):
                labels[f"{LABEL_PREFIX}{service.name}"] = LABEL_VALUE
        if labels != node.labels:
            reason = f"record in the labels of {node.name} whose volumes it has restored"
            yield SetSwarmNode(node, node.availability, labels, reason)
    for service in swarm.services:
        text = constraint(service.name)
        if is_held(service):
            is_due = not _is_awaited(service, records) and _has_started(service, records, swarm)
        else:  # a second update, or a rollback would bring the constraint back
            is_due = text in service.previous_template.constraints and not service.is_updating
        if is_due:
            reason = f"remove the constraint by which {service.name} has waited for its volumes"
            refusal_key = records.keys.refused_update(service.id)
            yield UpdateService(service, without_constraint(service, text), reason, refusal_key)


def _orders(service: SwarmService, records: ClusterRecords) -> list[RestoreOrder]:
    """Return the orders for a service, without those from before the cluster's last restore."""
    since = records.restored.at if records.restored else 0.0
    return [each for each in records.orders if service.name in each.services and each.at >= since]


def _is_awaited(service: SwarmService, records: ClusterRecords) -> bool:
    """Whether a lost node with its data has no replacement yet, or that is still restoring."""
    unassigned = records.restored.unassigned if records.restored else ()
    if any(service.name in node.services_with_data for node in unassigned):
        return True
    return any(order.state == "pending" for order in _orders(service, records))


def _has_volumes(node: str, service: SwarmService, records: ClusterRecords) -> bool:
    done = [each for each in _orders(service, records) if (each.node, each.state) == (node, "done")]
    return bool(done) and all(
        any(not order.volume or is_source_of(mount.source, order.volume) for order in done)
        for mount in backed_up_mounts(service)
    )


def _has_started(service: SwarmService, records: ClusterRecords, swarm: Swarm) -> bool:
    """A task keeps the constraint that it was created with, and needs the label until it runs.

    Tasks on lost nodes count as running until those nodes are down.
    """
    ready = {node.id: node.name for node in swarm.nodes if node.state == "ready"}
    tasks = [task for task in swarm.tasks if task.service_id == service.id and task.is_running]
    running_on = [ready[task.node_id] for task in tasks if task.node_id in ready]
    if service.is_global:
        restored = {name for name in ready.values() if _has_volumes(name, service, records)}
        return restored.issubset(running_on)
    return len(running_on) >= service.replicas

"""A server's part: gives each node its grant, and records what the nodes report."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from dataclasses import replace

from nodeagent.agent.converge.changes import Change
from nodeagent.agent.converge.consul_changes import UpdateRecord
from nodeagent.agent.features.volumes import hold_services
from nodeagent.agent.features.volumes.cluster_records import ClusterRecords
from nodeagent.agent.features.volumes.hold_services import Swarm
from nodeagent.agent.features.volumes.repository_names_and_passwords import password
from nodeagent.core import json_records
from nodeagent.machine.model import ABSENT, JsonObject
from nodeagent.shared.backups.mounts_to_back_up import backed_up_mounts, backup_labels, is_source_of
from nodeagent.shared.records.volume_records import (
    Grant,
    GrantedOrder,
    RestoreOrder,
    RestoreResult,
)
from nodeagent.spec.cluster_secrets import ServerSecrets

MAX_MESSAGE_CHARACTERS = 4000  # of a node's result


def changes(records: ClusterRecords, swarm: Swarm, secrets: ServerSecrets) -> Iterator[Change]:
    """Yield the writes to Consul. Every server makes the same ones, by compare-and-set."""
    keys = records.keys
    for repository in records.repositories:
        reason = f"record which volumes of {repository.node} are backed up"
        text = json_records.dump(repository)
        yield from _write(records, keys.repository(repository.name), text, reason)
    pending = [order for order in records.orders if order.state == "pending"]
    for order in pending:
        text = json_records.dump(_with_result(order, records, swarm))
        reason = f"record the result of a restore of volumes on {order.node}"
        yield from _write(records, keys.restore_order(order.id), text, reason)
    for name, node in records.nodes.items():
        orders = [each for each in pending if (each.node, each.consul_id) == (name, node.consul_id)]
        grant = Grant(
            node.repository,
            password(secrets, node.repository),
            records.credentials,
            _service_labels(name, swarm),
            records.requested_at,
            tuple(_granted(order, swarm, secrets) for order in orders),
        )
        reason = f"give {name} what it needs to back up its volumes"
        yield from _write(records, keys.volume_grant(name), json_records.dump(grant), reason)
    # Workers watch none of their own keys, and would find their grants only in their next round.
    news = repr((records.requested_at, sorted(order.id for order in pending))).encode()
    reason = "wake the workers for a backup or a restore of volumes"
    yield from _write(records, keys.volumes_news, hashlib.sha256(news).hexdigest()[:16], reason)


def _write(records: ClusterRecords, key: str, text: str, reason: str) -> Iterator[Change]:
    entry = records.entries.get(key, ABSENT)
    if entry.value != text:
        yield UpdateRecord(key, text, entry.index, reason)


def _with_result(order: RestoreOrder, records: ClusterRecords, swarm: Swarm) -> RestoreOrder:
    node = records.nodes.get(order.node)
    if node is None or node.consul_id != order.consul_id:
        return order
    result = node.report.restores.get(order.id, RestoreResult())
    is_retried = result.state == "failed" and _is_retried(order, swarm)
    state = "pending" if is_retried else result.state
    return replace(order, state=state, message=result.message[:MAX_MESSAGE_CHARACTERS])


def _is_retried(order: RestoreOrder, swarm: Swarm) -> bool:
    """The owner waits for the result of a single volume, and can ask for it again."""
    held = {service.name for service in swarm.services if hold_services.is_held(service)}
    return not order.volume and not held.isdisjoint(order.services)


def _service_labels(node: str, swarm: Swarm) -> dict[str, dict[str, str]]:
    """A dump's command may have a password, so only the nodes of its tasks get it."""
    node_ids = {each.id for each in swarm.nodes if each.name == node}
    service_ids = {task.service_id for task in swarm.tasks if task.node_id in node_ids}
    labels = {
        service.name: backup_labels(service.labels)
        for service in swarm.services
        if service.id in service_ids
    }
    return {name: labels[name] for name in sorted(labels) if labels[name]}


def _granted(order: RestoreOrder, swarm: Swarm, secrets: ServerSecrets) -> GrantedOrder:
    """The mounts come from the services, since root on the lost node has written its repository."""
    mounts: list[JsonObject] = []
    for service in sorted(swarm.services, key=lambda each: each.name):
        for mount in backed_up_mounts(service):
            if order.volume:
                is_ordered = is_source_of(mount.source, order.volume)
            else:  # also of services without a task there, but their options are not for this node
                is_plain_volume = mount.kind == "volume" and not mount.driver_options
                is_ordered = service.name in order.services or is_plain_volume
            if is_ordered:
                mounts.append(mount.data)
    is_retried = _is_retried(order, swarm)
    return GrantedOrder(order, password(secrets, order.repository), tuple(mounts), is_retried)

"""A server's part: gives each node its grant, and records what the nodes report."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator

from nodeagent.agent.converge.changes import Change
from nodeagent.agent.features.volumes.cluster_records import ClusterRecords
from nodeagent.agent.features.volumes.hold_services import Swarm
from nodeagent.core import json_records
from nodeagent.shared.backups import holds
from nodeagent.shared.backups.backup_names import password
from nodeagent.shared.backups.backup_volumes import backup_labels
from nodeagent.shared.records.volume_records import Grant, GrantedRestore, VolumeRestore
from nodeagent.spec.cluster_secrets import ServerSecrets


def changes(records: ClusterRecords, swarm: Swarm, secrets: ServerSecrets) -> Iterator[Change]:
    """Yield the writes to Consul. Every server makes the same ones, by compare-and-set."""
    keys = records.keys
    for repository in records.repositories:
        reason = f"record which volumes of {repository.node} are backed up"
        yield from records.write(
            keys.repository(repository.name), json_records.dump(repository), reason
        )
    running = [each for each in records.restores if each.state in ("downloading", "exchanging")]
    news: list[object] = [records.requested_at]
    for name, node in sorted(records.nodes.items()):
        own = [each for each in running if (each.node, each.consul_id) == (name, node.consul_id)]
        grant = Grant(
            node.repository,
            password(secrets, node.repository),
            records.credentials,
            _service_labels(name, swarm),
            records.requested_at,
            restores=tuple(_granted(restore, swarm, secrets) for restore in own),
        )
        news += [(each.id, each.may_exchange) for each in grant.restores]
        reason = f"give {name} what it needs to back up its volumes"
        yield from records.write(keys.volume_grant(name), json_records.dump(grant), reason)
    # Workers watch none of their own keys, and would find their grants only in their next round.
    digest = hashlib.sha256(repr(news).encode()).hexdigest()[:16]
    reason = "wake the workers for a backup or a restore of volumes"
    yield from records.write(keys.volumes_news, digest, reason)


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


def _granted(restore: VolumeRestore, swarm: Swarm, secrets: ServerSecrets) -> GrantedRestore:
    repository = next(each.backup.repository for each in restore.volumes if each.backup)
    are_held = all(map(holds.is_held, swarm.services_of(restore)))
    return GrantedRestore(
        restore.id,
        restore.volumes,
        password(secrets, repository),
        restore.keeps_existing,
        is_retried=restore.is_automatic,
        may_exchange=restore.state == "exchanging" and are_held,
    )

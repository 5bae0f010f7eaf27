"""A server's view of all nodes' volumes: the records in Consul, and the Swarm's services.

Workers can read neither.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from functools import cached_property

from nodeagent.agent.converge.changes import Change
from nodeagent.agent.converge.cluster_changes import UpdateRecord
from nodeagent.core import json_records
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import ABSENT, Entries
from nodeagent.machine.protocols import Host
from nodeagent.shared.backups.backup_names import lineage_id, repository_name
from nodeagent.shared.backups.backup_volumes import backed_up_mounts, is_single
from nodeagent.shared.backups.holds import is_held
from nodeagent.shared.records.backup_records import RestoreRecord
from nodeagent.shared.records.kv_keys import KvKeys, records_below
from nodeagent.shared.records.volume_records import (
    FORMAT,
    Credentials,
    LocalVolumes,
    NodeVolumes,
    RepositoryMaintenance,
    RepositoryRecord,
    VolumeReport,
    VolumeRestore,
    VolumeState,
)
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes.locations import Locations
from nodeagent.shared.volumes.mounts import NOTHING_SHARED, SharedStorage
from nodeagent.spec.spec import NodeSpec

MAX_REPORT_CHARACTERS = 200_000  # a worker writes the report, and the servers store a copy


# -- Consul


@frozen_dataclass
class LiveNode:
    """A live member of the cluster that has asked for a repository."""

    consul_id: str
    repository: str
    report: VolumeReport
    blocked: tuple[str, ...] = ()  # the awaited volumes that no container can mount there
    is_server: bool = False
    format: int = FORMAT  # the record format of its release
    free_gib: int | None = None


@frozen_dataclass
class ClusterRecords:
    """The volume records in Consul, as read at one moment."""

    keys: KvKeys
    entries: Entries
    nodes: Mapping[str, LiveNode]  # by name

    @classmethod
    def read(cls, spec: NodeSpec, host: Host) -> ClusterRecords:
        keys = KvKeys(spec.key_prefix)
        entries = host.consul.get(keys.prefix)
        nodes = {}
        for member in host.consul.members():
            published = _published(keys, entries, member.name)
            if member.alive and published and published.consul_id in ("", member.node_id):
                nodes[member.name] = LiveNode(
                    member.node_id,
                    repository_name(member.name, published.secret),
                    published.report,
                    published.blocked,
                    is_server=member.server and keys.server(member.name) in entries,
                    format=published.format,
                    free_gib=published.free_gib,
                )
        return cls(keys, entries, nodes)

    def value(self, key: str) -> str:
        return self.entries.get(key, ABSENT).value

    def write(self, key: str, text: str, reason: str) -> Iterator[Change]:
        """Yield a compare-and-set that writes this value, unless the key already has it."""
        entry = self.entries.get(key, ABSENT)
        if entry.value != text:
            yield UpdateRecord(key, text, entry.index, reason)

    def write_restore(self, restore: VolumeRestore, reason: str) -> Iterator[Change]:
        return self.write(self.keys.volume_restore(restore.id), json_records.dump(restore), reason)

    @property
    def credentials(self) -> Mapping[str, str]:
        stored = json_records.parse(Credentials, self.value(self.keys.volume_credentials))
        return stored.files if stored else {}

    @property
    def requested_at(self) -> float:
        text = self.value(self.keys.volumes_requested)
        return float(text) if text.isdecimal() else 0.0

    @property
    def maintenance(self) -> RepositoryMaintenance:
        """The maintenance record of the repository that holds the cluster backups."""
        text = self.value(self.keys.storage_maintenance)
        return json_records.parse(RepositoryMaintenance, text) or RepositoryMaintenance()

    @property
    def image_maintenance(self) -> RepositoryMaintenance:
        """The same for the repository that holds their images."""
        text = self.value(self.keys.image_maintenance)
        return json_records.parse(RepositoryMaintenance, text) or RepositoryMaintenance()

    @property
    def restored(self) -> RestoreRecord | None:
        return RestoreRecord.parse(self.value(self.keys.restored))

    @property
    def restored_at(self) -> float:
        """When this cluster was restored; 0 if it was created."""
        return self.restored.at if self.restored else 0.0

    def lineage(self, host: Host) -> str:
        info = host.engine.info()
        return lineage_id(info.swarm.cluster_id if info else "", self.restored_at)

    @cached_property
    def restores(self) -> list[VolumeRestore]:
        """All volume restores, oldest first."""
        found = records_below(self.entries, self.keys.volume_restore(""), VolumeRestore)
        return sorted(found, key=lambda restore: (restore.at, restore.id))

    @property
    def unchosen(self) -> list[VolumeRestore]:
        """The restores of a restored cluster for which a server has yet to choose snapshots."""
        return [each for each in self.restores if each.is_automatic and each.state == "waiting"]

    @cached_property
    def repositories(self) -> list[RepositoryRecord]:
        """All repositories that contain volumes. For live nodes, their current reports are used."""
        found = records_below(self.entries, self.keys.repository(""), RepositoryRecord)
        stored = {each.name: each for each in found}
        for name, node in self.nodes.items():
            if node.report.volumes:
                stored[node.repository] = RepositoryRecord(
                    node.repository, name, node.report.volumes
                )
        return [stored[name] for name in sorted(stored)]

    @property
    def repository_names(self) -> set[str]:
        """The repositories of this cluster's machines, including those from before a restore."""
        names = {repository.name for repository in self.repositories}
        names |= {restore.repository for restore in self.restores if restore.is_awaited}
        return (names | {node.repository for node in self.nodes.values()}) - {""}

    def outdated(self, *names: str, needed: int = FORMAT) -> list[str]:
        """Return the servers, and any of the named nodes, whose records have an older format."""
        concerned = {name: n for name, n in self.nodes.items() if n.is_server or name in names}
        return [name for name, node in concerned.items() if node.format < needed]

    def locations(self, swarm: SwarmListing) -> Locations:
        return Locations(swarm, self.keys, self.entries)

    def report_of(self, node: str, consul_id: str) -> VolumeReport | None:
        """Return a machine's report; None if it is down, or another machine has taken its name."""
        live = self.nodes.get(node)
        return live.report if live and live.consul_id == consul_id else None

    def repository_of(self, node: str) -> str:
        """Return the name of a node's repository, even if the node is down; "" if it has none."""
        published = _published(self.keys, self.entries, node)
        return repository_name(node, published.secret) if published else ""

    def shared_storage(self, node: str) -> SharedStorage:
        text = self.value(self.keys.shared_storage(node))
        return json_records.parse(SharedStorage, text) or NOTHING_SHARED

    def aliases_on(self, node: str) -> Mapping[str, str]:
        report = json_records.parse(LocalVolumes, self.value(self.keys.local_volumes(node)))
        return report.aliases if report else {}

    def is_live(self, repository: str) -> bool:
        return any(node.repository == repository for node in self.nodes.values())

    def lost_volumes(self) -> Iterator[tuple[RepositoryRecord, VolumeState]]:
        """Yield the backed-up volumes whose machines are gone, unless a restore replaces them.

        A machine that took a backup after such a restore was only temporarily away.
        """
        replaced_at = {
            (repository, name): restore.at
            for restore in self.restores
            for repository in restore.replaces
            for name in (*(volume.stored_name for volume in restore.volumes), *restore.abandons)
        }
        for repository in self.repositories:
            for volume in () if self.is_live(repository.name) else repository.volumes:
                is_open = volume.taken_at > replaced_at.get((repository.name, volume.name), 0.0)
                is_lost = is_open and not self._is_on_renamed_node(repository, volume)
                if volume.is_active and is_lost and not volume.is_stray:
                    yield repository, volume

    def _is_on_renamed_node(self, repository: RepositoryRecord, volume: VolumeState) -> bool:
        """A machine keeps the end of its repository's name when its host name changes."""
        digest = repository.name.removeprefix(repository.node)
        same = [node for name, node in self.nodes.items() if node.repository == f"{name}{digest}"]
        return any(each.name == volume.name for node in same for each in node.report.volumes)


def _published(keys: KvKeys, entries: Entries, node: str) -> NodeVolumes | None:
    text = entries.get(keys.node_volumes(node), ABSENT).value
    return json_records.parse(NodeVolumes, text[:MAX_REPORT_CHARACTERS])


def read_if_possible(spec: NodeSpec, host: Host) -> ClusterRecords:
    """Return the records. They are empty on a worker, without storage, or without Consul."""
    if spec.is_server and spec.backups.volumes.repository:
        with contextlib.suppress(HostError):
            return ClusterRecords.read(spec, host)
    return ClusterRecords(KvKeys(spec.key_prefix), {}, {})


def backed_up_volumes(records: ClusterRecords) -> list[str]:
    """Return the names of the volumes that have a backup."""
    return [
        each.name for stored in records.repositories for each in stored.volumes if each.taken_at
    ]


# -- The Swarm


def services_with_data(swarm: SwarmListing, locations: Locations, node_id: str) -> tuple[str, ...]:
    """Return the services whose data is on this node, by the location record or by their tasks.

    Earlier tasks count only if a service currently has no task on any node, as when its node is
    down. The earlier tasks of a held service may have failed on nodes that lack its data.
    """
    names = []
    for service in swarm.services:
        if not backed_up_mounts(service):
            continue
        if location := locations.location_of_service(service):
            names += [service.name] if location.swarm_id == node_id else []
            continue
        if service.is_job:  # its volumes may have moved since it ran
            continue
        tasks = [task for task in swarm.tasks if task.service_id == service.id and task.node_id]
        earlier = [task for task in tasks if task.has_run or not is_held(service)]
        if is_single(service):
            earlier = sorted(earlier, key=lambda task: task.created_at)[-1:]
        if any(task.node_id == node_id for task in swarm.assigned_tasks(service) or earlier):
            names.append(service.name)
    return tuple(sorted(names))

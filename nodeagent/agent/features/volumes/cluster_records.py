"""Reads what Consul has about all nodes' volumes. Only servers can."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from nodeagent.agent.features.volumes.repository_names_and_passwords import repository_name
from nodeagent.core import json_records
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.json_records import Record
from nodeagent.machine.model import ABSENT, Entries
from nodeagent.machine.protocols import Host
from nodeagent.shared.records.backup_records import RestoreRecord
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.volume_records import (
    Credentials,
    NodeVolumes,
    Repository,
    RestoreOrder,
    VolumeReport,
    VolumeState,
)
from nodeagent.spec.spec import NodeSpec

MAX_REPORT_CHARACTERS = 200_000  # root on a worker writes it, and the servers store a copy


@frozen_dataclass
class LiveNode:
    """A live member of the cluster that has asked for a repository."""

    consul_id: str
    repository: str
    report: VolumeReport


@frozen_dataclass
class ClusterRecords:
    """The records as one read has found them."""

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
            if member.alive and published is not None:
                name = repository_name(member.name, published.secret)
                nodes[member.name] = LiveNode(member.node_id, name, published.report)
        return cls(keys, entries, nodes)

    def value(self, key: str) -> str:
        return self.entries.get(key, ABSENT).value

    @property
    def credentials(self) -> Mapping[str, str]:
        stored = json_records.parse(Credentials, self.value(self.keys.volume_credentials))
        return stored.files if stored else {}

    @property
    def requested_at(self) -> float:
        text = self.value(self.keys.volumes_requested)
        return float(text) if text.isdecimal() else 0.0

    @property
    def restored(self) -> RestoreRecord | None:
        return RestoreRecord.parse(self.value(self.keys.restored))

    @property
    def orders(self) -> list[RestoreOrder]:
        return list(self._below(self.keys.restore_order(""), RestoreOrder))

    @property
    def repositories(self) -> list[Repository]:
        """All that have volumes. Those of live nodes are as the nodes report them now."""
        stored = {each.name: each for each in self._below(self.keys.repository(""), Repository)}
        for name, node in self.nodes.items():
            if node.report.volumes:
                stored[node.repository] = Repository(node.repository, name, node.report.volumes)
        return [stored[name] for name in sorted(stored)]

    def repository_of(self, node: str) -> str:
        """Return the name of a node's repository, also while it is down; "" if it has none."""
        published = _published(self.keys, self.entries, node)
        return repository_name(node, published.secret) if published else ""

    def is_live(self, repository: Repository) -> bool:
        node = self.nodes.get(repository.node)
        return node is not None and node.repository == repository.name

    def volumes(self) -> Iterator[tuple[Repository, VolumeState]]:
        """Yield each volume, but for those of lost machines that were restored on another one."""
        restored = {(each.repository, each.volume) for each in self.orders if each.state == "done"}
        for repository in self.repositories:
            for volume in repository.volumes:
                is_restored = restored & {(repository.name, ""), (repository.name, volume.name)}
                if self.is_live(repository) or not is_restored:
                    yield repository, volume

    def _below(self, prefix: str, record_type: type[Record]) -> Iterator[Record]:
        for key, entry in self.entries.items():
            record = (
                json_records.parse(record_type, entry.value) if key.startswith(prefix) else None
            )
            if record is not None:
                yield record


def _published(keys: KvKeys, entries: Entries, node: str) -> NodeVolumes | None:
    text = entries.get(keys.node_volumes(node), ABSENT).value
    return json_records.parse(NodeVolumes, text[:MAX_REPORT_CHARACTERS])


def backed_up_volumes(spec: NodeSpec, host: Host) -> list[str]:
    """Return the names of the volumes that have a backup, as far as this node can tell."""
    if not spec.is_server or not spec.backups.volumes.repository:
        return []
    try:
        records = ClusterRecords.read(spec, host)
    except HostError:
        return []
    return [
        each.name for stored in records.repositories for each in stored.volumes if each.taken_at
    ]

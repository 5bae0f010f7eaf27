"""The contents of a cluster backup, and how to decrypt and parse them.

Every later release must be able to read these parts. Add new parts and fields, but never change
existing ones.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import field, replace
from pathlib import Path

from nodeagent.core import json_records, json_text
from nodeagent.core.errors import RefusedError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.backup.tools import BackupTools
from nodeagent.machine.image_store.references import stored_digests
from nodeagent.machine.model import JsonObject
from nodeagent.machine.protocols import Pki
from nodeagent.machine.swarm.raft_store import SwarmStore
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.backups import old_backups
from nodeagent.shared.records.backup_records import FormerNode
from nodeagent.shared.records.release_records import RELEASE_LABEL, service_specs
from nodeagent.shared.records.volume_records import RepositoryRecord
from nodeagent.shared.volumes.mounts import SharedStorage
from nodeagent.spec.cluster_secrets import Secrets, ServerSecrets

OBJECT_KINDS = ("service", "secret", "config", "network")  # the Swarm objects that have a name


@frozen_dataclass
class BackupManifest:
    """Which cluster a backup is of, when it was taken, and by which node and versions."""

    id: str
    cluster: str
    taken_at: json_records.Seconds  # in s since 1970
    node: str
    nodeagent: str  # the versions on that node
    engine: str
    consul: str
    nodes: tuple[FormerNode, ...] = ()
    swarm_index: int = 0  # the Raft index of a native Swarm
    swarm_term: int = 0
    # For a backup that has none of these, see old_backups.py.
    lineage: str = ""  # see `lineage_id`
    restored_at: json_records.Seconds = 0.0  # when that cluster was restored; 0: it was created
    repositories: tuple[RepositoryRecord, ...] = ()  # all with volumes, including lost machines'
    shared: Mapping[str, SharedStorage] = field(default_factory=dict)  # by the node's name

    @property
    def repository_names(self) -> list[str]:
        of_nodes = [node.repository for node in self.nodes if node.repository]
        return sorted({*of_nodes, *(repository.name for repository in self.repositories)})


@frozen_dataclass
class Backup:
    """A backup that has been decrypted and read into memory."""

    manifest: BackupManifest
    spec: str  # the text of a server's node.yaml
    secrets: str = field(repr=False)  # the same for secrets.json; "" without security
    consul: bytes = field(repr=False)  # Consul's snapshot
    store: SwarmStore | None = field(repr=False)  # None: a classic Swarm, whose state is in Consul
    listed: JsonObject = field(repr=False)  # the Swarm as `BackupTools.swarm_contents` lists it
    files: Sequence[str] = ()  # the names of the files that `backups.before` wrote

    def parts(self) -> dict[str, bytes]:
        """Return the contents by the names that they have in the backup's file."""
        parts = {
            "manifest.json": json_records.dump(self.manifest).encode(),
            "node.yaml": self.spec.encode("utf-8", "surrogateescape"),
            "secrets.json": self.secrets.encode(),
            "consul.snap": self.consul,
        }
        if self.store is not None:
            parts["swarm.pb"] = self.store.dump()
            parts["swarm.json"] = json.dumps(self.listed).encode()
        return parts

    @property
    def services(self) -> dict[str, SwarmService]:
        return {name: SwarmService(each) for name, each in self.objects_by_name("service").items()}

    @property
    def images(self) -> list[str]:
        """The digests of the images and directories that its services and releases need."""
        services = self.services.values()
        specs = [spec for each in services for spec in (each.spec, each.previous or {})]
        for config in self.objects_by_name("config").values():
            if RELEASE_LABEL in (config["Spec"].get("Labels") or {}):
                specs += service_specs(config["Spec"].get("Data", ""))
        return sorted(set().union(*map(stored_digests, specs)))

    def objects_by_name(self, kind: str) -> dict[str, JsonObject]:
        """Return the Swarm objects of one of OBJECT_KINDS, by their names."""
        return index_by_name(self.listed, kind)


def index_by_name(listed: JsonObject, kind: str) -> dict[str, JsonObject]:
    """Return the objects of one kind in a result of `BackupTools.swarm_contents`, by name."""
    return {each.get("Spec", each)["Name"]: each for each in listed.get(kind) or ()}


def encryption_key(secrets: Secrets | None, pki: Pki) -> bytes:
    """Return the key that encrypts backups. Without security, it is a well-known key.

    It is derived from the cluster key, which is never rotated. The owner's first secrets.json
    therefore decrypts all backups.
    """
    if isinstance(secrets, ServerSecrets):
        return pki.derive(secrets.cluster_key, "backups")
    return bytes(32)


def read(tools: BackupTools, path: Path, key: bytes, into: Path | None = None) -> Backup:
    """Decrypt a backup, and unpack the files of `backups.before` to `into` if that is given.

    Raises RefusedError and HostError.
    """
    parts, files = tools.read_backup(path, key, into)
    try:
        manifest = json_records.load(BackupManifest, parts["manifest.json"])
        store = None
        if "swarm.pb" in parts:
            store = SwarmStore.parse(manifest.swarm_index, manifest.swarm_term, parts["swarm.pb"])
        if not manifest.lineage:
            snapshot = parts["consul.snap"]
            values = old_backups.manifest_values(manifest.cluster, manifest.nodes, snapshot, store)
            manifest = replace(manifest, **values)
        return Backup(
            manifest,
            spec=parts["node.yaml"].decode("utf-8", "surrogateescape"),
            secrets=parts["secrets.json"].decode(),
            consul=parts["consul.snap"],
            store=store,
            listed=json_text.parse_response(parts.get("swarm.json", b"{}").decode()),
            files=files,
        )
    except (ValueError, TypeError, KeyError, AttributeError) as error:
        raise RefusedError(f"{path} is an incomplete backup", fix="use another one") from error
